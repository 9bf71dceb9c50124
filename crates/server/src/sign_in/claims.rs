//! Turns the verified claims of a JWT into a user: name, role and groups.

use std::collections::BTreeSet;

use regent_state::limits::MAX_GROUP_NAME;
use regent_types::auth::Role;
use regent_types::provider::{ProviderSpec, RoleRule};
use regent_types::{ProviderName, UserName};
use serde_json::Value;

/// Maximum size of a subject in bytes. OIDC allows 255; some CI systems send longer ones.
const MAX_SUBJECT_BYTES: usize = 1_024;
/// Maximum length of a user name.
const MAX_NAME_CHARS: usize = 128;
/// Maximum number of groups of a user. Microsoft Entra ID sends up to 200.
const MAX_GROUPS: usize = 256;
/// Claims that say whether `email` is verified. The second is that of Entra ID.
pub(super) const VERIFIED: [&str; 2] = ["email_verified", "xms_edov"];

/// A user as a provider describes it.
pub(crate) struct Account {
    pub(crate) subject: String,
    pub(crate) name: UserName,
    pub(crate) role: Role,
    pub(crate) groups: BTreeSet<String>,
}

/// Returns the account, or the reason why it must not sign in.
pub(super) fn account(
    provider: &ProviderName,
    spec: &ProviderSpec,
    mut claims: Value,
) -> Result<Account, String> {
    let missing = missing(spec, &claims);
    if let Some(name) = missing
        .iter()
        .find(|name| !claims["_claim_names"][name].is_null())
    {
        return Err(format!(
            "the provider has left out the claim {name} because of its size; filter it at the provider"
        ));
    }
    if !is_email_verified(spec, &claims) {
        claims["email"] = Value::Null;
    }
    let matches = |rule: &&RoleRule| {
        let mut wanted = rule.claims.iter();
        wanted.all(|(name, wanted)| {
            texts(Some(wanted)).any(|pattern| texts(claim(&claims, name)).any(|text| fits(&pattern, &text)))
        })
    };
    let rule = spec.rules.iter().find(matches);
    let rule =
        rule.ok_or_else(|| format!("no rule of provider {provider} matches the claims; ask an admin"))?;
    let subject = claims["sub"].as_str();
    let subject = subject.filter(|subject| (1..=MAX_SUBJECT_BYTES).contains(&subject.len()));
    let subject = subject.ok_or("the claim sub is empty or too long")?.to_owned();
    let name = claim(&claims, &spec.user_claim)
        .and_then(Value::as_str)
        .and_then(user_name);
    let name = name.ok_or_else(|| {
        format!(
            "the claim {} is missing, unverified or not a name",
            spec.user_claim
        )
    })?;
    let groups: BTreeSet<_> = (spec.groups_claim.iter())
        .flat_map(|name| texts(claim(&claims, name)))
        .map(|group| format!("{provider}:{group}"))
        // Groups only grant access, so omitting one is safe.
        .filter(|group| group.len() <= MAX_GROUP_NAME && !group.contains(char::is_control))
        .collect();
    if groups.len() > MAX_GROUPS {
        return Err(format!(
            "the user has more than {MAX_GROUPS} groups; filter them at the provider"
        ));
    }
    Ok(Account {
        subject,
        name,
        role: rule.role,
        groups,
    })
}

/// Returns the claims that the settings use, and that are absent or unverified.
pub(crate) fn missing<'a>(spec: &'a ProviderSpec, claims: &Value) -> BTreeSet<&'a str> {
    let of_rules = spec.rules.iter().flat_map(|rule| rule.claims.keys());
    let used = of_rules.chain(&spec.groups_claim).chain([&spec.user_claim]);
    let is_missing = |name: &&str| {
        claim(claims, name).is_none_or(Value::is_null)
            || name.trim_start_matches('/') == "email" && !is_email_verified(spec, claims)
    };
    used.map(String::as_str).filter(is_missing).collect()
}

/// Users can enter any address at some providers.
fn is_email_verified(spec: &ProviderSpec, claims: &Value) -> bool {
    let said = VERIFIED.iter().flat_map(|name| texts(claims.get(name))).next();
    said.map_or(spec.trust_email, |said| {
        said == "1" || said.eq_ignore_ascii_case("true")
    })
}

/// Returns a claim by its name or JSON pointer.
fn claim<'a>(claims: &'a Value, name: &str) -> Option<&'a Value> {
    if name.starts_with('/') {
        claims.pointer(name)
    } else {
        claims.get(name)
    }
}

/// Returns the members of a list, or else the value itself.
pub(crate) fn members(value: &Value) -> &[Value] {
    value
        .as_array()
        .map_or(std::slice::from_ref(value), Vec::as_slice)
}

/// Returns the [`members`] as texts. Providers differ in whether they quote numbers and booleans.
fn texts(value: Option<&Value>) -> impl Iterator<Item = String> {
    value
        .into_iter()
        .flat_map(members)
        .filter_map(|value| match value {
            Value::String(text) => Some(text.clone()),
            Value::Number(_) | Value::Bool(_) => Some(value.to_string()),
            Value::Null | Value::Array(_) | Value::Object(_) => None,
        })
}

/// Returns whether the whole text fits a pattern, in which `*` stands for any characters.
fn fits(pattern: &str, text: &str) -> bool {
    let Some((start, pattern)) = pattern.split_once('*') else {
        return pattern == text;
    };
    let (middle, end) = pattern.rsplit_once('*').unwrap_or(("", pattern));
    let rest = text.strip_prefix(start).and_then(|text| text.strip_suffix(end));
    rest.and_then(|rest| {
        middle
            .split('*')
            .try_fold(rest, |rest, part| Some(rest.split_once(part)?.1))
    })
    .is_some()
}

/// Converts a text such as `system:serviceaccount:ci:deploy` to a user name.
fn user_name(text: &str) -> Option<UserName> {
    let valid = |c: char| {
        if c.is_ascii_alphanumeric() || "._@+".contains(c) {
            c
        } else {
            '-'
        }
    };
    let name: String = text.chars().take(MAX_NAME_CHARS).map(valid).collect();
    UserName::new(name.trim_start_matches(|c: char| !c.is_ascii_alphanumeric())).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_cover_the_whole_text() {
        for (pattern, fitting, others) in [
            ("a.c", "a.c", "abc a.cd"),
            ("refs/tags/*", "refs/tags/v1/rc", "refs/heads/refs/tags/v1"),
            (
                "*@corp.example",
                "ü@corp.example",
                "a@corp.example.org a@my-corp.example",
            ),
            ("ab*ba", "abba", "aba"),
            ("a*b*c*a", "abxca", "acba aba"),
        ] {
            assert!(
                fits(pattern, fitting) && !others.split(' ').any(|text| fits(pattern, text)),
                "{pattern}"
            );
        }
    }
}
