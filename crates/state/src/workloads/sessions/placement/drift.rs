//! Finds the differences between machines that keep sessions from moving: programs and shared folders that only some have.
//!
//! Labels, regions, GPUs and reservations bind a session to a machine on purpose, so they are no drift.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use regent_types::{AgentId, TemplateName};

use super::obstacle::{missing_equipment, other_folder};
use super::{Demand, catalogue, describe};
use crate::limits::MAX_PLACEMENT_REASONS;
use crate::record::{Agent, Session, SessionOptions};
use crate::state::State;
use crate::workloads::homes::claim::Claim;

/// Sessions of a draining agent for which placement is asked. Each costs a pass over the agents.
const MAX_EXAMINED: usize = 1_000;

/// A session that no other agent can run.
#[derive(Debug)]
pub struct Stranded<'a> {
    /// The session.
    pub session: &'a Session,
    /// The obstacle on each other agent.
    pub reason: String,
}

impl Stranded<'_> {
    /// Names this session, and counts the others among `total`: `session desk of ann and 2 more`.
    pub fn summary(&self, total: usize) -> String {
        let Session { name, user, .. } = self.session;
        match total.saturating_sub(1) {
            0 => format!("session {name} of {user}"),
            others => format!("session {name} of {user} and {others} more"),
        }
    }
}

/// Equipment that similar agents have, and that one agent lacks.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Gaps<'a> {
    /// Templates for which it lacks a program or the image.
    pub templates: Vec<&'a TemplateName>,
    /// Names of shared folders.
    pub folders: BTreeSet<&'a str>,
}

impl State {
    /// Returns true if some agents have other programs or shared folders than the rest.
    pub fn has_drift(&self) -> bool {
        let mut agents = self.agents().values().filter(|agent| agent.runs_sessions());
        let Some(first) = agents.next() else {
            return false;
        };
        agents.any(|other| {
            other.missing != first.missing
                || other.capabilities.folders != first.capabilities.folders
                || other.folder_ids != first.folder_ids
        })
    }

    /// Returns the sessions of an agent that other agents could run, if they did not all lack a program or a shared folder.
    pub fn stranded_by_drift<'a>(&'a self, agent: &AgentId) -> Vec<Stranded<'a>> {
        // Equal sessions share their options, and need only one pass over the agents.
        let mut known = BTreeMap::<(*const SessionOptions, _), Option<String>>::new();
        let mut stranded = Vec::new();
        for session in self.sessions_that_could_move(agent) {
            let reason = known
                .entry((Arc::as_ptr(&session.options), (&session.user, &session.template)))
                .or_insert_with(|| self.drift_reason(session, agent));
            stranded.extend(reason.clone().map(|reason| Stranded { session, reason }));
        }
        stranded
    }

    /// Returns the running sessions of a draining agent for which placement finds no other one now, whatever the cause is.
    pub fn stranded_in_drain<'a>(&'a self, agent: &AgentId) -> impl Iterator<Item = Stranded<'a>> {
        let awake = self
            .sessions_that_could_move(agent)
            .filter(|session| session.state.sleep().is_none() && !session.state.is_ending());
        awake.take(MAX_EXAMINED).filter_map(|session| {
            let home = Claim::of(self, session);
            let mut reasons = super::choose(self, &Demand::moving(session, &home)).err()?;
            reasons.retain(|(id, _)| Some(id) != session.agent.as_ref());
            let reason = if reasons.is_empty() {
                "no suitable one is registered".to_owned()
            } else {
                describe(&reasons)
            };
            Some(Stranded { session, reason })
        })
    }

    /// Returns the sessions that a drain leaves on an agent, because they could not start again.
    pub fn kept_in_drain<'a>(&'a self, agent: &AgentId) -> impl Iterator<Item = Stranded<'a>> {
        let with_program = self
            .sessions_of_agent(agent)
            .filter(|session| session.state.keeps_program());
        with_program.filter_map(|session| {
            let reason = self.start_refusal(session, None)?;
            Some(Stranded { session, reason })
        })
    }

    /// Returns the live sessions of an agent that could take their files along, or that do not need them.
    fn sessions_that_could_move<'a>(&'a self, agent: &AgentId) -> impl Iterator<Item = &'a Session> {
        self.sessions_of_agent(agent)
            .filter(|session| !session.state.is_final())
            .filter(|session| session.options.is_movable() || Claim::of(self, session).can_follow(self))
            .map(|session| &**session)
    }

    fn drift_reason(&self, session: &Session, own: &AgentId) -> Option<String> {
        let own = self.agent(own)?;
        let owner = self.user(&session.user)?;
        let options = &session.options;
        let mut reasons = Vec::new();
        for other in self.agents_like(own) {
            if catalogue::intended_obstacle(other, session.manifest.needs, owner, options).is_some() {
                continue;
            }
            let lack = missing_equipment(other, &options.placement)
                .or_else(|| other_folder(other, own, &options.placement))?;
            if reasons.len() < MAX_PLACEMENT_REASONS {
                reasons.push((other.id.clone(), lack.to_string()));
            }
        }
        (!reasons.is_empty()).then(|| describe(&reasons))
    }

    /// Returns the equipment that an agent lacks. `None` until it has looked for the software that templates require.
    pub fn gaps_of<'a>(&'a self, agent: &'a Agent) -> Option<Gaps<'a>> {
        let mut gaps = Gaps::default();
        for template in self.templates().values() {
            let software = &template.settings.placement.software;
            if software.is_empty() || agent.missing.as_ref()?.is_disjoint(software) {
                continue;
            }
            let has_all = |other: &Agent| {
                other
                    .missing
                    .as_ref()
                    .is_some_and(|lacks| lacks.is_disjoint(software))
            };
            if self.agents_like(agent).any(has_all) {
                gaps.templates.push(&template.name);
            }
        }
        for other in self.agents_like(agent) {
            let offered = other.capabilities.folders.difference(&agent.capabilities.folders);
            gaps.folders.extend(offered.map(String::as_str));
        }
        Some(gaps)
    }

    /// Returns the other agents with the same kind of runtime. A home cannot move between sandboxes and containers.
    fn agents_like<'a>(&'a self, agent: &'a Agent) -> impl Iterator<Item = &'a Agent> {
        let others = self.agents().values().map(|other| &**other);
        others.filter(move |other| {
            other.id != agent.id
                && !other.is_lost
                && other.capabilities.isolation == agent.capabilities.isolation
        })
    }
}
