//! Encrypts backups with the recovery key, in the format of [age](https://age-encryption.org).
//!
//! Invariant: a state that contains a recovery key leaves its node as a backup only in encrypted form.

use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};

use age::pq::{Identity, Recipient};
use age::secrecy::ExposeSecret as _;
use age::{DecryptError, Decryptor, Encryptor};
use regent_node::replica::Backup;
use regent_raft::SnapshotError;
use regent_state::record::{KeyPart, RecoveryKey};

/// Beginning of an encrypted file.
const MAGIC: &[u8] = b"age-encryption.org/";

/// Reason why a backup cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    /// The backup is encrypted, and the caller has no key.
    #[error(
        "{0} is encrypted: pass a file with the output of `regent cluster recovery-key` as --recovery-key-file"
    )]
    NoKey(PathBuf),
    /// The key does not fit.
    #[error(
        "this recovery key does not open {0}: use the latest key of the cluster that wrote it; if you did, the file is damaged"
    )]
    WrongKey(PathBuf),
    /// The encrypted file is incomplete or was changed.
    #[error("{0} is damaged or incomplete ({1}): use another backup")]
    Damaged(PathBuf, String),
    /// The file cannot be read.
    #[error("cannot read {0}")]
    Io(PathBuf, #[source] io::Error),
    /// The content is no valid backup.
    #[error(transparent)]
    Content(#[from] SnapshotError),
}

/// Returns a random key.
pub fn new_key() -> RecoveryKey {
    RecoveryKey::new(Identity::generate().to_string().expose_secret().to_owned())
}

/// Parses a key. Returns `None` if the text is something else, or has a wrong checksum.
pub fn parse_key(text: &str) -> Option<RecoveryKey> {
    RecoveryKey::from_text(text).filter(|key| key.parts().all(|part| part.0.parse::<Identity>().is_ok()))
}

/// Returns the public half of a key, which `age` calls a recipient.
pub fn recipient_of(key: &RecoveryKey) -> String {
    identity(key.newest()).to_public().to_string()
}

/// Writes a backup. If it contains a recovery key, only that and the key of `other` open it.
pub fn write(backup: &Backup, other: Option<Recipient>, output: impl Write) -> io::Result<()> {
    let Some(key) = backup.state.recovery_key() else {
        return backup.write_to(output);
    };
    let mut recipients = vec![identity(key.newest()).to_public()];
    recipients.extend(other);
    let encryptor = Encryptor::with_recipients(recipients.iter().map(|one| one as &dyn age::Recipient));
    let mut output = encryptor.map_err(io::Error::other)?.wrap_output(output)?;
    backup.write_to(&mut output)?;
    output.finish()?.flush()
}

/// Reads and verifies a plain or encrypted backup. `path` is only for messages.
pub fn read(path: &Path, mut input: impl Read, key: Option<&RecoveryKey>) -> Result<Backup, ReadError> {
    let mut start = Vec::new();
    let peeked = (&mut input).take(MAGIC.len() as u64).read_to_end(&mut start);
    peeked.map_err(|error| ReadError::Io(path.to_owned(), error))?;
    let input = start.as_slice().chain(input);
    if start != MAGIC {
        let backup = Backup::read(path, input)?;
        // The restored cluster would take it for granted that the operator has its key.
        if key
            .zip(backup.state.recovery_key())
            .is_some_and(|(given, own)| !given.includes(own) && !own.includes(given))
        {
            return Err(ReadError::WrongKey(path.to_owned()));
        }
        return Ok(backup);
    }

    let key = key.ok_or_else(|| ReadError::NoKey(path.to_owned()))?;
    let identities: Vec<_> = key.parts().map(identity).collect();
    let identities = identities.iter().map(|identity| identity as &dyn age::Identity);
    let plain = match Decryptor::new(input).and_then(|file| file.decrypt(identities)) {
        Ok(plain) => plain,
        Err(DecryptError::NoMatchingKeys) => return Err(ReadError::WrongKey(path.to_owned())),
        Err(error) => return Err(ReadError::Damaged(path.to_owned(), error.to_string())),
    };
    match Backup::read(path, plain) {
        Err(SnapshotError::Io { source, .. }) => Err(ReadError::Damaged(path.to_owned(), source.to_string())),
        read => Ok(read?),
    }
}

fn identity(part: &KeyPart) -> Identity {
    part.0
        .parse()
        .expect("each key comes from `new_key` or `parse_key`")
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};
    use std::fs;

    use regent_state::State;
    use regent_types::HomeId;
    use serde_json::Value;

    use super::*;

    const FROZEN: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/blackbox/frozen");

    fn frozen_backup(folder: &Path) -> Backup {
        let key = parse_key(fs::read_to_string(folder.join("recovery-key")).unwrap().trim());
        let path = folder.join("state.backup");
        read(&path, fs::File::open(&path).unwrap(), key.as_ref()).unwrap()
    }

    /// Compares with the responses that its own version gave. A restored cluster would already have removed old records.
    #[test]
    fn backup_in_format_1_is_read_whole() {
        let folder = Path::new(FROZEN).join("format-1");
        let state = frozen_backup(&folder).state;
        let responses: BTreeMap<String, Value> =
            serde_json::from_slice(&fs::read(folder.join("data.json")).unwrap()).unwrap();
        let listed = |table: &str| {
            let (_, response) = (responses.iter())
                .find(|(path, _)| path.starts_with(&format!("{table}?")))
                .unwrap();
            response[table].as_array().unwrap().clone()
        };
        let counts = [
            ("users", state.users().len()),
            ("tokens", state.tokens().len()),
            ("templates", state.templates().len()),
            ("agents", state.agents().len()),
            ("sessions", state.sessions().len()),
            ("commands", state.commands().len()),
            ("leases", state.leases().len()),
        ];
        for (table, count) in counts {
            assert_eq!(listed(table).len(), count, "{table}");
        }

        for listed in listed("homes") {
            let id = HomeId(listed["id"].as_u64().unwrap());
            assert_eq!(listed["name"], state.home(&id).unwrap().name.as_str());
            let snapshots = state.saves(&id).map_or(0, |saves| saves.history.snapshots.len());
            assert_eq!(listed["snapshots"].as_array().unwrap().len(), snapshots);
        }
        let waiting = listed("commands").remove(0);
        let command = state.command(&waiting["commandId"].as_str().unwrap().parse().unwrap());
        assert_eq!(command.unwrap().custom().unwrap().json, r#"{"a":1}"#);
        let provider = state.provider(&"company".parse().unwrap()).unwrap();
        assert_eq!(provider.client_secret.as_ref().unwrap().0, "frozen");
        assert_eq!(provider.device_client_secret.as_ref().unwrap().0, "frozen");
        let alice = state.user(&"alice".parse().unwrap()).unwrap();
        assert!(alice.password_hash.as_ref().unwrap().starts_with("$argon2id$"));

        // One kind from each range of numbers that was kept or shifted.
        let events: BTreeSet<_> = (state.events().iter())
            .map(|(_, event)| (event.kind.as_str(), event.record.subject()))
            .collect();
        for (kind, subject) in [
            ("user.deleted", "gone"),
            ("lease.queued", "jobs/nightly"),
            ("member.added", "2"),
            ("provider.applied", "company"),
        ] {
            assert!(events.contains(&(kind, subject.to_owned())), "{kind}");
        }
    }

    /// Otherwise no test would notice that a later version cannot read the records of a table.
    #[test]
    fn every_table_has_a_record_in_a_frozen_backup() {
        let mut missing: Vec<_> = State::new().empty_tables().collect();
        for item in fs::read_dir(FROZEN).unwrap() {
            let folder = item.unwrap().path();
            if folder.is_dir() {
                let backup = frozen_backup(&folder);
                assert_eq!(backup.state.check(), Ok(()), "{}", folder.display());
                missing.retain(|kind| backup.state.empty_tables().any(|empty| empty == *kind));
            }
        }
        assert!(
            missing.is_empty(),
            "add {missing:?} to tests/blackbox/frozen/freeze.sh, and write a new folder with it"
        );
    }
}
