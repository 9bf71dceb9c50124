//! Deletes old records, so that the state does not grow forever.
//!
//! The leader proposes it when [`State::needs_prune`] returns true. The retention periods are applied here, in cluster
//! time. Each operation deletes a limited number of records, which bounds the time to apply it.

use regent_types::{CommandId, HomeId, RolloutName, SessionName, TokenId};

use crate::core::commands::trim;
use crate::core::{rollouts, tokens};
use crate::limits::ENDED_RETENTION_MS;
use crate::outcome::{Applied, Outcome};
use crate::policy::Permission;
use crate::record::{Command, Home, Rollout, Timestamp};
use crate::state::State;
use crate::store::tables::EventKind;
use crate::txn::Txn;
use crate::workloads::homes;
use crate::workloads::sessions::requests::expire;

/// Retention of idempotency keys, in milliseconds.
pub const IDEMPOTENCY_RETENTION_MS: u64 = 24 * 3_600_000;
/// Maximum number of records per operation.
pub const MAX_PRUNED: usize = 1_000;
/// Records may exceed their retention by this time, in milliseconds, so that one operation deletes many at once.
const SLACK_MS: u64 = 60_000;

/// A record whose retention has ended.
enum Expired {
    Command(CommandId),
    /// The payload and the result of a command.
    Texts(CommandId),
    /// With its commands.
    Rollout(RolloutName),
    Session(SessionName),
    Home(HomeId),
    IdempotencyKey([u8; 16]),
    Token(TokenId),
}

impl State {
    /// Returns true if there are records to delete.
    pub fn needs_prune(&self, now: u64) -> bool {
        self.next_expired(Timestamp(now.saturating_sub(SLACK_MS)))
            .is_some()
    }

    fn next_expired(&self, now: Timestamp) -> Option<Expired> {
        let index = &self.index;
        let command = index.ended_commands.get_min().cloned();
        let rollout = index.rollouts.ended.get_min().cloned();
        let session = index
            .ended_sessions
            .iter()
            .find(|(_, name)| !self.copy_may_run(name))
            .cloned();
        let token = index.token_expiry.get_min().cloned();
        let key = self.recorded.oldest();
        let oldest = [
            command.map(|(at, id)| (at, Expired::Command(id))),
            rollout.map(|(at, name)| (at.plus(ENDED_RETENTION_MS), Expired::Rollout(name))),
            session
                .and_then(|(_, name)| Some((self.kept_until(self.session(&name)?)?, Expired::Session(name)))),
            index
                .home_expiry
                .get_min()
                .map(|(at, id)| (*at, Expired::Home(*id))),
            key.map(|(at, key)| (at.plus(IDEMPOTENCY_RETENTION_MS), Expired::IdempotencyKey(key))),
            token.map(|(at, id)| (at, Expired::Token(id))),
            trim::next(self, now).map(|id| (now, Expired::Texts(id.clone()))),
        ];
        let mut due = oldest
            .into_iter()
            .flatten()
            .filter(|(at, _)| *at <= now)
            .map(|(_, expired)| expired);
        // A store may show that a home was used again after the backup.
        let deletes_files = |expired: &Expired| matches!(expired, Expired::Home(_) | Expired::Session(_));
        due.find(|expired| !(self.awaits_stores() && deletes_files(expired)))
    }
}

/// Deletes up to [`MAX_PRUNED`] records, or more with a rollout, and returns their number.
pub(crate) fn prune(txn: &mut Txn<'_>) -> Applied {
    txn.authorize(Permission::ActAsCluster)?;
    let mut deleted = 0;
    while deleted < MAX_PRUNED
        && let Some(expired) = txn.state().next_expired(txn.now())
    {
        match expired {
            Expired::Command(id) => txn.remove::<Command>(EventKind::CommandDeleted, &id, ""),
            Expired::Texts(id) => trim::trim(txn, &id),
            Expired::Rollout(name) => {
                let rollout = txn.state().require::<Rollout>(&name)?.clone();
                rollouts::requests::remove(txn, &rollout);
                deleted += rollout.counts.total() as usize;
            }
            Expired::Session(name) => expire(txn, &name),
            Expired::Home(id) => {
                let home = Home::clone(txn.state().require(&id)?);
                homes::expire(txn, home);
            }
            Expired::IdempotencyKey(key) => txn.delete_recorded(key),
            Expired::Token(id) => tokens::revoke(txn, &id, "its token has expired"),
        }
        deleted += 1;
    }
    Ok(Outcome::Count(deleted as u64))
}
