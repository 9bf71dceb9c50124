//! The flag `--sender`, which agents and join tokens have.

use regent_types::UserName;
use regent_types::agent::Senders;

/// Parses one flag: a user, `group:NAME`, or an empty text.
pub(super) fn parse(text: &str) -> Result<Senders, String> {
    let mut senders = Senders::default();
    if let Some(group) = text.strip_prefix("group:") {
        senders.groups.push(group.to_owned());
    } else if !text.is_empty() {
        senders
            .users
            .push(UserName::new(text).map_err(|error| error.to_string())?);
    }
    Ok(senders)
}

/// Returns `None` without `--sender`.
pub(super) fn all(flags: Vec<Senders>) -> Option<Senders> {
    flags.into_iter().reduce(|mut all, more| {
        all.users.extend(more.users);
        all.groups.extend(more.groups);
        all
    })
}
