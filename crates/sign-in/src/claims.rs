//! Turns the verified claims of a JWT into a user: name, role and groups.

use std::collections::BTreeSet;

use regent_node::api::error::Result;
use regent_node::api::validate;
use regent_node::ids::secret_hash;
use regent_state::State;
use regent_state::limits::MAX_GROUP_NAME;
use regent_state::operation::{NameClaim, SignOut, VerifiedAccount};
use regent_state::record::ProviderAccount;
use regent_types::UserName;
use regent_types::provider::ProviderSpec;
use serde_json::{Value, json};

use crate::provider::{Provider, refused, settings};

/// Maximum size of a subject or a claimed name in bytes. OIDC allows 255; some CI systems send longer ones.
pub const MAX_CLAIM_BYTES: usize = 1_024;
/// Maximum length of a display name.
const MAX_NAME_CHARS: usize = 128;
/// Maximum number of groups of a user. Microsoft Entra ID sends up to 200.
const MAX_GROUPS: usize = 256;
/// Claims that say whether `email` is verified. The second is that of Entra ID.
pub(super) const VERIFIED: [&str; 2] = ["email_verified", "xms_edov"];

/// Returns the index of the first rule that matches.
pub fn matching_rule(spec: &ProviderSpec, claims: &Value) -> Option<usize> {
    let missing = missing(spec, claims);
    first_rule(spec, |name, pattern| {
        !missing.contains(name) && has(claims, name, pattern)
    })
}

/// Returns true if the claims that are missing could change neither the rule nor the groups.
pub fn are_conclusive(spec: &ProviderSpec, claims: &Value) -> bool {
    let missing = missing(spec, claims);
    if spec
        .groups_claim
        .as_deref()
        .is_some_and(|name| missing.contains(name))
    {
        return false;
    }
    let possible = first_rule(spec, |name, pattern| {
        missing.contains(name) || has(claims, name, pattern)
    });
    possible == matching_rule(spec, claims)
}

/// Returns the index of the first rule for which `holds` accepts a pattern of each claim.
fn first_rule(spec: &ProviderSpec, holds: impl Fn(&str, &str) -> bool) -> Option<usize> {
    spec.rules.iter().position(|rule| {
        rule.claims
            .iter()
            .all(|(name, wanted)| texts(Some(wanted)).any(|pattern| holds(name, &pattern)))
    })
}

fn has(claims: &Value, name: &str, pattern: &str) -> bool {
    texts(claim(claims, name)).any(|text| fits(pattern, &text))
}

/// Returns the account that verified claims describe, or the reason why it must not sign in.
pub fn account(state: &State, source: &Provider, claims: &Value) -> Result<VerifiedAccount> {
    let provider = &source.name;
    let spec = &source.spec;
    let missing = missing(spec, claims);
    if let Some(name) = missing
        .iter()
        .find(|name| !claims["_claim_names"][name].is_null())
    {
        return Err(refused(format!(
            "the provider has left out the claim {name} because of its size; filter it at the provider"
        )));
    }
    let index = matching_rule(spec, claims).ok_or_else(|| {
        let of_rules = spec.rules.iter().flat_map(|rule| rule.claims.keys());
        let cause = of_rules
            .filter(|name| missing.contains(name.as_str()))
            .find_map(|name| required(spec, claims, name).err());
        let advice = cause.unwrap_or_else(|| "ask an admin".to_owned());
        refused(format!(
            "no rule of provider {provider} matches the claims; {advice}"
        ))
    })?;
    let required = |name| required(spec, claims, name).map_err(refused);
    let groups: BTreeSet<_> = (spec
        .groups_claim
        .iter()
        .filter(|name| !missing.contains(name.as_str())))
    .flat_map(|name| texts(claim(claims, name)))
    .map(|group| format!("{provider}:{group}"))
    // Groups only grant access, so omitting one is safe.
    .filter(|group| group.len() <= MAX_GROUP_NAME && !group.contains(char::is_control))
    .collect();
    if groups.len() > MAX_GROUPS {
        return Err(refused(format!(
            "the user has more than {MAX_GROUPS} groups; filter them at the provider"
        )));
    }
    let rule = &spec.rules[index];
    let name = required(&spec.user_claim)?;
    let quota = rule.quota.map(|quota| validate::quota("", &quota)).transpose()?;
    Ok(VerifiedAccount {
        account: ProviderAccount {
            claimed_name: Some(name.clone()),
            display_name: claims["name"]
                .as_str()
                .and_then(display_name)
                .or_else(|| display_name(&name)),
            quota,
            rules: Some(vec![rule_hash(spec, index)]),
            ..ProviderAccount::new(provider.clone(), spec.issuer.clone(), required("sub")?)
        },
        verified_with: source.changed,
        name: name_claim(state, source, &name)?,
        role: validate::role(rule.role)?,
        groups,
    })
}

/// Returns the text of a claim, or the reason why it cannot be used.
fn required(spec: &ProviderSpec, claims: &Value, name: &str) -> std::result::Result<String, String> {
    let Some(text) = texts(claim(claims, name)).next().filter(|text| !text.is_empty()) else {
        return Err(format!(
            "the claim {name} is missing; an admin can add its scope to `scopes`, or use another claim"
        ));
    };
    if text.len() > MAX_CLAIM_BYTES {
        return Err(format!("the claim {name} is longer than {MAX_CLAIM_BYTES} bytes"));
    }
    if !missing(spec, claims).contains(name) {
        return Ok(text);
    }
    if VERIFIED.iter().any(|name| !claims[name].is_null()) {
        return Err("the provider says that the email address is unverified; verify it there".to_owned());
    }
    Err("the provider sends no `email_verified`; if its users cannot choose their addresses, an admin can set `trustEmail: true`".to_owned())
}

/// Returns the end of an account's access if no rule matches. Claims that were left out for their size prove nothing.
pub fn sign_out(source: &Provider, claims: &Value) -> Option<SignOut> {
    let subject = texts(claims.get("sub"))
        .next()
        .filter(|subject| !subject.is_empty())?;
    let is_refused = matching_rule(&source.spec, claims).is_none() && claims["_claim_names"].is_null();
    is_refused.then(|| SignOut {
        provider: source.name.clone(),
        verified_with: source.changed,
        subject,
    })
}

/// Returns a hash that changes if a rule may no longer give its role and groups to the same accounts.
pub fn rule_hash(spec: &ProviderSpec, index: usize) -> u64 {
    let rule = &spec.rules[index];
    // An earlier rule takes precedence, which matters only if it grants less.
    let lower = spec.rules[..index]
        .iter()
        .filter(|earlier| earlier.role < rule.role);
    let rules: Vec<_> = lower
        .chain([rule])
        .map(|rule| (&rule.claims, rule.role))
        .collect();
    let all = json!([
        rules,
        spec.audiences,
        spec.client_id,
        spec.groups_claim,
        spec.trust_email
    ]);
    let hash = secret_hash(&all.to_string());
    u64::from_le_bytes(std::array::from_fn(|n| hash[n]))
}

/// Decides whether a provider may give a name. Unless `ownedNames` says so, it owns only names that have no other source.
fn name_claim(state: &State, source: &Provider, text: &str) -> Result<NameClaim> {
    let others = state
        .providers()
        .values()
        .filter(|other| other.name != source.name);
    let others = others.map(|other| settings(other)).collect::<Result<Vec<_>>>()?;
    let owns = |spec: &ProviderSpec| {
        spec.owned_names
            .iter()
            .any(|pattern| fits(&pattern.to_lowercase(), &text.to_lowercase()))
    };
    // A provider for jobs does not compete with one for people.
    let has_rival = others
        .iter()
        .any(|other| other.client_id.is_some() || source.spec.client_id.is_none());
    Ok(match UserName::new(text) {
        Ok(name) if owns(&source.spec) => NameClaim::Owned(name),
        Ok(_) if others.iter().any(owns) => NameClaim::Hint(text.to_owned()),
        Ok(name) if has_rival || !source.spec.owned_names.is_empty() => NameClaim::Contested(name),
        Ok(name) => NameClaim::Owned(name),
        Err(_) => NameClaim::Hint(deunicode::deunicode(text)),
    })
}

/// Removes the characters that could change the text around a name, such as those that reverse its direction.
fn display_name(text: &str) -> Option<String> {
    let is_safe =
        |c: &char| !c.is_control() && !matches!(c, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
    let name: String = text.trim().chars().filter(is_safe).take(MAX_NAME_CHARS).collect();
    (!name.is_empty()).then_some(name)
}

/// Returns the claims that the settings use, and that are absent or unverified.
pub fn missing<'a>(spec: &'a ProviderSpec, claims: &Value) -> BTreeSet<&'a str> {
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
pub fn members(value: &Value) -> &[Value] {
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
