//! Chooses the name of a user at its first sign-in.
//!
//! An account gets the name that it claims if that is valid and free. Every other account gets a generated one, such as
//! `jurgen--5f0c11ab`. Invariant: names of that shape can be neither claimed nor created, so they take no name from its owner.

use regent_types::UserName;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::core::users::is_generated;
use crate::reactions;
use crate::record::ProviderAccount;
use crate::state::State;

/// Characters of a generated name before its suffix.
const MAX_STEM_CHARS: usize = 48;

/// Name that an account asks for.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum NameClaim {
    /// The provider owns the name, so a list of allowed users that has it means this account.
    Owned(UserName),
    /// A list with this name may mean the account of another provider.
    Contested(UserName),
    /// The text only makes a generated name recognizable.
    Hint(String),
}

/// Returns a name that no user has.
pub(super) fn choose(state: &State, account: &ProviderAccount, claim: &NameClaim) -> UserName {
    let is_free = |name: &UserName| {
        // Events name the cluster itself `system`.
        let mut taken = state.users().keys().map(UserName::as_str).chain(["system"]);
        !is_generated(name) && !taken.any(|taken| taken.eq_ignore_ascii_case(name.as_str()))
    };
    match claim {
        NameClaim::Owned(name)
            if is_free(name) && (!is_listed(state, name) || listed(state).any(|listed| listed == name)) =>
        {
            name.clone()
        }
        NameClaim::Contested(name) if is_free(name) && !is_listed(state, name) => name.clone(),
        NameClaim::Owned(name) | NameClaim::Contested(name) => generate(state, account, name.as_str()),
        NameClaim::Hint(text) => generate(state, account, text),
    }
}

fn generate(state: &State, account: &ProviderAccount, hint: &str) -> UserName {
    // Without the domain, so that it does not look like the address of another person.
    let local = hint
        .rsplit_once('@')
        .filter(|(_, domain)| !domain.contains(':'))
        .map_or(hint, |(local, _)| local);
    let words: Vec<_> = local
        .split(|c: char| !c.is_ascii_alphanumeric())
        .filter(|word| !word.is_empty())
        .collect();
    let stem = if words.is_empty() {
        "user".to_owned()
    } else {
        words.join("-").to_ascii_lowercase()
    };
    let key = format!("{} {} {}", account.provider, account.issuer, account.subject);
    (0..u64::MAX)
        .map(|seed| xxh3_64_with_seed(key.as_bytes(), seed) >> 32)
        .map(|hash| UserName::new(format!("{stem:.MAX_STEM_CHARS$}--{hash:08x}")).expect("the stem is valid"))
        // An attacker who chooses its subject could find one with the hash of a listed name.
        .find(|name| state.user(name).is_none() && !is_listed(state, name))
        .expect("there are more suffixes than names")
}

/// Returns true if a template or an agent allows this name in any case.
fn is_listed(state: &State, name: &UserName) -> bool {
    listed(state).any(|listed| listed.as_str().eq_ignore_ascii_case(name.as_str()))
}

fn listed(state: &State) -> impl Iterator<Item = &UserName> {
    let agents = state.agents().values();
    let of_agents = agents.flat_map(|agent| [agent.allowed.as_deref(), agent.senders.as_deref()]);
    let lists = reactions::audiences(state).chain(of_agents.flatten());
    lists.flat_map(|list| list.users.keys())
}
