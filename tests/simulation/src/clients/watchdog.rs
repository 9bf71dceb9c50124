//! Model of the watchdogs that end exclusive sessions, and the record of when their programs really ran.
//!
//! Watchdogs belong to the target, so they also work while the agent is dead or frozen. They are as late as the real ones may
//! be: a program runs until its deadline, also if the agent knows that the lease is lost. All times are simulated time.

use std::collections::{BTreeMap, BTreeSet};

use regent_runtime::{Exclusive, Exit, Observed, ObservedState, StartId, StartSpec};
use regent_types::{FencingToken, SessionName};

/// Uninterrupted run of an exclusive session's program.
#[derive(Debug, Clone)]
pub struct Run {
    /// Name of the session.
    pub session: SessionName,
    /// Start of the session.
    pub start_id: StartId,
    /// Tokens of the start command.
    pub tokens: Exclusive,
    /// Time of the start.
    pub from: u64,
    /// First time at which it no longer ran.
    pub ended: Option<u64>,
    /// Whether it ran until its deadline.
    pub was_fenced: bool,
    /// Whether the runtime has lost its record.
    is_orphan: bool,
}

/// Grant of `host/{id}` as a machine knows it.
#[derive(Debug, Clone, Copy, Default)]
pub struct Grant {
    /// First time at which no program may run; 0 before the first renewal.
    pub deadline: u64,
    /// Whether a node has answered that the grant has ended.
    pub is_lost: bool,
}

/// Watchdogs of one target.
#[derive(Default)]
pub struct Watchdogs {
    /// Number of boots before the current one.
    pub boot: u64,
    /// Grants of this boot by their tokens.
    pub grants: BTreeMap<FencingToken, Grant>,
    /// All runs in the order of their starts.
    pub runs: Vec<Run>,
    /// Exits that no command caused, in their order.
    pub exits: Vec<(SessionName, StartId, Exit)>,
    /// Starts with a permit.
    permits: BTreeSet<(SessionName, StartId)>,
    /// Tokens of the latest start of each session.
    tokens: BTreeMap<SessionName, Exclusive>,
}

impl Watchdogs {
    /// Grants the permit of a start.
    pub fn grant(&mut self, session: &SessionName, start_id: StartId) {
        self.permits.insert((session.clone(), start_id));
    }

    /// Revokes the permits of a session up to and including this start, and ends the programs that only they know of.
    pub fn revoke(&mut self, session: &SessionName, last: StartId, now: u64) {
        self.permits
            .retain(|(name, start_id)| name != session || *start_id > last);
        for run in self
            .runs
            .iter_mut()
            .filter(|run| run.is_orphan && run.session == *session && run.start_id <= last)
        {
            run.ended.get_or_insert(now);
        }
    }

    /// Accepts the start of a program if it has a permit that no other copy holds, and its grant has a valid deadline.
    pub fn admit(&mut self, spec: &StartSpec, now: u64) -> bool {
        let Some(tokens) = spec.exclusive else {
            return true;
        };
        let is_held = (self.runs.iter()).any(|run| run.ended.is_none() && run.start_id == spec.start_id);
        let has_permit = self.permits.contains(&(spec.session.clone(), spec.start_id));
        let is_valid = has_permit && !is_held && now < deadline(&self.grants, tokens);
        if is_valid {
            self.tokens.insert(spec.session.clone(), tokens);
        }
        is_valid
    }

    /// Lets all programs run on without their records. The caller must remove the sessions.
    pub fn lose_records(&mut self) {
        self.runs.iter_mut().for_each(|run| run.is_orphan = true);
    }

    /// Ends the programs whose deadline has come, and records which runs have begun or ended. Must be called in every step,
    /// and after every change of `sessions`.
    pub fn watch(&mut self, sessions: &mut BTreeMap<SessionName, Observed>, now: u64) {
        for run in self.runs.iter_mut().filter(|run| run.ended.is_none()) {
            let here = sessions.get_mut(&run.session);
            match here.filter(|here| here.start_id == run.start_id && here.state == ObservedState::Running) {
                Some(_) if now < deadline(&self.grants, run.tokens) => continue,
                Some(here) => {
                    here.state = ObservedState::Exited(Exit::Fenced);
                    self.exits.push((run.session.clone(), run.start_id, Exit::Fenced));
                    run.was_fenced = true;
                }
                None if run.is_orphan && now < deadline(&self.grants, run.tokens) => continue,
                None => {}
            }
            run.ended = Some(now);
        }
        for (session, tokens) in &self.tokens {
            let running = sessions
                .get(session)
                .filter(|here| here.state == ObservedState::Running);
            let is_recorded = || {
                self.runs
                    .iter()
                    .any(|run| run.ended.is_none() && !run.is_orphan && run.session == *session)
            };
            if let Some(here) = running.filter(|_| !is_recorded()) {
                self.runs.push(Run {
                    session: session.clone(),
                    start_id: here.start_id,
                    tokens: *tokens,
                    from: now,
                    ended: None,
                    was_fenced: false,
                    is_orphan: false,
                });
            }
        }
    }

    /// Begins a new boot. If the old machine `lives_on`, as after a virtual machine was copied, its programs run until their
    /// deadlines. The caller must remove the sessions.
    pub fn reboot(&mut self, lives_on: bool, now: u64) {
        for run in self.runs.iter_mut().filter(|run| run.ended.is_none()) {
            run.ended = Some(if lives_on {
                deadline(&self.grants, run.tokens)
            } else {
                now
            });
            run.was_fenced = lives_on;
        }
        self.boot += 1;
        self.grants.clear();
        self.permits.clear();
        self.tokens.clear();
    }
}

fn deadline(grants: &BTreeMap<FencingToken, Grant>, tokens: Exclusive) -> u64 {
    grants.get(&tokens.host_token).map_or(0, |grant| grant.deadline)
}
