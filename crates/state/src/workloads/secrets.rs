//! Secrets of users and of templates.
//!
//! Sessions and templates hold only the names of secrets. A node looks the values up when it sends a start to an agent
//! ([`State::secret_variables`]). Invariant: no other record, no event and no result contains a value.

pub(crate) mod record;

use std::sync::Arc;

use regent_types::SecretName;
use serde::{Deserialize, Serialize};

use crate::limits::{MAX_SECRET_BYTES, MAX_SECRET_BYTES_PER_START, MAX_SECRETS, MAX_SECRETS_EACH};
use crate::outcome::{Applied, Outcome, Rejection, check_limit};
use crate::policy::Permission;
use crate::record::{Secret, SecretKey, SecretOwner, SecretReferences, SecretValue, Session, Template};
use crate::state::State;
use crate::store::tables::{EventKind, RecordKind};
use crate::txn::Txn;

/// Arguments of [`Operation::SetSecret`](crate::Operation::SetSecret).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the names say everything")]
pub struct SetSecret {
    pub key: SecretKey,
    pub value: SecretValue,
}

/// A variable of a session that takes its value from a secret.
#[derive(Debug)]
pub struct SecretVariable<'a> {
    /// Name of the variable.
    pub name: &'a str,
    /// Name of the secret.
    pub reference: &'a SecretName,
    /// The secret, or the reason why the session does not get it.
    pub secret: Result<&'a Secret, String>,
}

/// Creates a secret, or replaces its value. An equal value also counts as a change, so that callers cannot test a guess.
pub(crate) fn set(txn: &mut Txn<'_>, op: &SetSecret) -> Applied {
    txn.authorize(Permission::ManageSecrets(&op.key.owner))?;
    check_value(&op.value)?;
    let state = txn.state();
    let is_new = state.secret(&op.key).is_none();
    if is_new {
        check_limit(state.secrets().len(), MAX_SECRETS, "secrets")?;
        if state.secrets_of(&op.key.owner).count() >= MAX_SECRETS_EACH {
            return Err(Rejection::QuotaExceeded(format!(
                "the list has {MAX_SECRETS_EACH} secrets, which is the maximum; delete some first"
            )));
        }
    }
    let secret = Secret {
        key: op.key.clone(),
        value: op.value.clone(),
        updated_at: txn.now(),
        changed: txn.revision(),
    };
    let secret = txn.put(EventKind::SecretSet, secret);
    Ok(Outcome::upserted(Arc::new(secret.without_value()), is_new))
}

fn check_value(SecretValue(value): &SecretValue) -> Result<(), Rejection> {
    // JSON needs six bytes for such a character, so a start might not fit into a frame.
    let is_binary = |c: char| c.is_control() && !matches!(c, '\n' | '\r' | '\t');
    let problem = if value.is_empty() {
        "must not be empty".to_owned()
    } else if value.len() > MAX_SECRET_BYTES {
        format!("must have at most {MAX_SECRET_BYTES} bytes")
    } else if value.contains(is_binary) {
        "must not contain control characters; encode binary data with base64".to_owned()
    } else {
        return Ok(());
    };
    Err(Rejection::invalid("value", problem))
}

/// Deletes a secret unless a template refers to it. Sessions that refer to it continue, but cannot start again.
pub(crate) fn delete(txn: &mut Txn<'_>, key: &SecretKey) -> Applied {
    txn.authorize(Permission::ManageSecrets(&key.owner))?;
    let name = &key.name;
    if txn.state().secret(key).is_none() {
        return Err(Rejection::NotFound {
            noun: RecordKind::Secret,
            name: name.to_string(),
        });
    }
    let mut templates = txn.state().templates().values();
    if key.owner == SecretOwner::Templates
        && let Some(template) = templates.find(|template| refers_to(template, name))
    {
        return Err(Rejection::WrongState(format!(
            "template {} refers to secret {name}; remove that variable first",
            template.name
        )));
    }
    txn.remove::<Secret>(EventKind::SecretDeleted, key, "");
    Ok(Outcome::Done)
}

/// Deletes the secrets of a deleted user.
pub(crate) fn delete_all(txn: &mut Txn<'_>, owner: &SecretOwner, reason: &str) {
    let own = txn.state().secrets_of(owner);
    let keys: Vec<_> = own.map(|secret| secret.key.clone()).collect();
    for key in keys {
        txn.remove::<Secret>(EventKind::SecretDeleted, &key, reason);
    }
}

/// Rejects a template that refers to a missing secret.
pub(crate) fn check_template(state: &State, references: &SecretReferences) -> Result<(), Rejection> {
    for name in references.values() {
        if state.secret(&SecretOwner::Templates.key(name)).is_none() {
            let message = format!(
                "refers to secret {name}, which does not exist; create it with `regent secret set {name} --for-templates`"
            );
            return Err(Rejection::invalid("spec.env", message));
        }
    }
    Ok(())
}

/// Returns why a session cannot start: it would not get one of its secrets, or they are too large together.
pub(crate) fn missing(state: &State, session: &Session) -> Option<String> {
    let mut bytes = 0;
    for variable in state.secret_variables(session) {
        match variable.secret {
            Ok(secret) => bytes += secret.value.0.len(),
            Err(why) => return Some(why),
        }
    }
    (bytes > MAX_SECRET_BYTES_PER_START).then(|| {
        format!(
            "its secrets have more than {} KiB together; use fewer or smaller ones",
            MAX_SECRET_BYTES_PER_START >> 10
        )
    })
}

/// Returns true if a start now would give a session the same values as its last one.
pub(crate) fn are_unchanged(state: &State, session: &Session) -> bool {
    let mut variables = state.secret_variables(session);
    variables.all(|variable| {
        variable
            .secret
            .is_ok_and(|secret| was_set_before_start(secret, session))
    })
}

impl State {
    /// Returns the secrets of an owner, sorted by name.
    pub fn secrets_of<'a>(&'a self, owner: &'a SecretOwner) -> impl Iterator<Item = &'a Arc<Secret>> {
        let first = SecretName::new("0").expect("names begin with a digit or a letter");
        let from_first = self.secrets().range(owner.key(&first)..);
        from_first
            .map(|(_, secret)| secret)
            .take_while(move |secret| secret.key.owner == *owner)
    }

    /// Returns the variables that a session takes from secrets: those of its template, and those of its owner.
    pub fn secret_variables<'a>(&'a self, session: &'a Session) -> impl Iterator<Item = SecretVariable<'a>> {
        let options = &session.options;
        let of_template = options
            .template_secrets
            .iter()
            .map(|(name, reference)| SecretVariable {
                name,
                reference,
                secret: self.secret_of_template(session, reference),
            });
        let of_owner = options
            .chosen
            .program
            .secrets
            .iter()
            .map(|(name, reference)| SecretVariable {
                name,
                reference,
                secret: self.secret_of_owner(session, reference),
            });
        of_template.chain(of_owner)
    }

    /// Returns why the next start of a live session would fail for a secret. A crash would then end the session.
    pub fn lacking_secret(&self, session: &Session) -> Option<String> {
        if session.state.is_ending() {
            return None;
        }
        missing(self, session)
    }

    fn secret_of_owner(&self, session: &Session, name: &SecretName) -> Result<&Secret, String> {
        let user = &session.user;
        let key = SecretOwner::User(session.user_id, user.clone()).key(name);
        match self.secret(&key) {
            Some(secret) => Ok(secret),
            None => Err(format!(
                "secret {name} does not exist; {user} can create it with `regent secret set {name}`"
            )),
        }
    }

    /// Asks the current template. Otherwise an old session would get each new value of a secret that was withdrawn or locked away.
    fn secret_of_template(&self, session: &Session, name: &SecretName) -> Result<&Secret, String> {
        let template = &session.template;
        let Some(current) = self.template(template) else {
            return Err(format!(
                "template {template} was deleted, and no longer gives secret {name}; use another template"
            ));
        };
        match self.secret(&SecretOwner::Templates.key(name)) {
            Some(secret) if refers_to(current, name) && !is_locked_away(secret, session, current) => {
                Ok(secret)
            }
            Some(_) | None => Err(format!(
                "template {template} no longer gives secret {name} to this session; update the session, or create a new one"
            )),
        }
    }
}

/// Returns true if a session runs an outdated version of a locked template, and the value is newer than its last start. That
/// version may reveal the value, and the operator may have replaced it for this reason.
fn is_locked_away(secret: &Secret, session: &Session, template: &Template) -> bool {
    let is_outdated = session.options.template_version != template.version;
    template.lock_id().is_some() && is_outdated && !was_set_before_start(secret, session)
}

fn was_set_before_start(secret: &Secret, session: &Session) -> bool {
    secret.changed < session.started
}

fn refers_to(template: &Template, name: &SecretName) -> bool {
    template.settings.secrets.values().any(|used| used == name)
}
