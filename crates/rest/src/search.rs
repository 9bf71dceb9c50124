//! The parameter `search` of lists.

/// Returns true if there is no search, or one of the texts contains it. The case of ASCII letters does not matter, and a space
/// matches an underscore, because pages show `deploy_app` as "deploy app".
pub(crate) fn matches<'a>(search: Option<&str>, texts: impl IntoIterator<Item = &'a str>) -> bool {
    let Some(wanted) = search
        .map(|search| search.trim().as_bytes())
        .filter(|wanted| !wanted.is_empty())
    else {
        return true;
    };
    let fold = |byte: &u8| {
        if *byte == b'_' {
            b' '
        } else {
            byte.to_ascii_lowercase()
        }
    };
    let is_wanted = |part: &[u8]| part.iter().map(fold).eq(wanted.iter().map(fold));
    texts
        .into_iter()
        .any(|text| text.as_bytes().windows(wanted.len()).any(is_wanted))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn search_ignores_case_and_underscores() {
        let texts = ["web-1", "deploy_app", "größe"];
        for found in ["", " ", "WEB", "deploy app", "y_a", " öß "] {
            assert!(matches(Some(found), texts), "{found:?}");
        }
        for missing in ["web 1", "deploy_apps", "1deploy"] {
            assert!(!matches(Some(missing), texts), "{missing:?}");
        }
    }
}
