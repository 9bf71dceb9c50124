//! Rules for paths on Windows. They make no system calls, so their tests run on all systems.

/// Returns whether a path starts with a drive, as `C:\notes` and `c:notes` do.
pub(crate) fn has_drive(path: &str) -> bool {
    matches!(path.as_bytes(), [letter, b':', ..] if letter.is_ascii_alphabetic())
}

/// Replaces backslashes, and keeps a drive from counting as the last name of the path.
pub(super) fn with_slashes(path: &str) -> String {
    let path = path.replace('\\', "/");
    if path.ends_with(':') {
        path + "./."
    } else if path.ends_with(":/") {
        path + "."
    } else if has_drive(&path) && !path.contains('/') {
        path.replacen(':', ":./", 1)
    } else {
        path
    }
}

/// Returns whether Windows takes each name in a path of an archive literally: not as several names, a drive, a stream of
/// another file, or a device.
pub(super) fn is_literal(path: &str) -> bool {
    let is_special = |name: &str| {
        name.contains(|c: char| c < ' ' || r#"\:<>"|?*"#.contains(c))
            // Windows removes these, so `.. ` could mean the parent.
            || name.ends_with(['.', ' '])
            || is_device(name)
    };
    !path.split('/').filter(|name| *name != ".").any(is_special)
}

/// Devices exist in every folder, and with every extension.
fn is_device(name: &str) -> bool {
    let stem = name
        .split('.')
        .next()
        .unwrap_or(name)
        .trim_end()
        .to_ascii_uppercase();
    match stem.strip_suffix(|c: char| c.is_ascii_digit() || "¹²³".contains(c)) {
        Some(port) => matches!(port, "COM" | "LPT"),
        None => matches!(&*stem, "CON" | "CONIN$" | "CONOUT$" | "PRN" | "AUX" | "NUL"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::files::split;

    #[test]
    fn names_with_a_special_meaning_are_detected() {
        for name in r"..\x,C:,C:x,x:stream,.. ,x.,x*,nul,NUL .tar.gz,com1,LPT².txt,conout$".split(',') {
            assert!(!is_literal(&format!("a/{name}/b")), "{name}");
        }
        assert!(is_literal("./a b/.git/console/com10/null.txt/größe/"));
    }

    #[test]
    fn drive_is_never_the_last_name() {
        for (path, expected) in [
            (r"C:\a\b\", ("C:/a/", Some("b"))),
            (r"C:\", ("C:/", None)),
            ("C:b", ("C:./", Some("b"))),
            (r"\\host\share\b", ("//host/share/", Some("b"))),
        ] {
            assert_eq!(split(&with_slashes(path)), expected);
        }
        assert_eq!(split(&with_slashes("C:")).1, None);
    }
}
