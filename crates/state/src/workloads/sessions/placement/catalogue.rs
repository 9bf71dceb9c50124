//! Finds the templates that no agent can run.
//!
//! Only lasting obstacles count. An agent that is full, cordoned, unhealthy or briefly offline can run the template later.

use regent_types::AgentId;

use super::obstacle::{Obstacle, incompatibility, missing_capacity_beside, missing_equipment, wrong_place};
use crate::limits::MAX_PLACEMENT_REASONS;
use crate::policy::may_run_on;
use crate::record::{Agent, Choices, Needs, SessionOptions, Template, Usage, User};
use crate::state::State;
use crate::workloads::sessions::resolve;

impl State {
    /// Returns why no agent can run any size of a template for this user. The reasons are those for her first size.
    pub fn unavailability(&self, template: &Template, user: &User) -> Option<String> {
        let options_of = |size| {
            let chosen = Choices {
                size,
                ..Choices::default()
            };
            resolve::options(template, user, &chosen)
        };
        let first = match options_of(None) {
            Ok(options) => options,
            Err(rejection) => return Some(rejection.to_string()),
        };
        let can_run = |options: &SessionOptions| {
            self.agents()
                .values()
                .any(|agent| lasting_obstacle(agent, template, user, options).is_none())
        };
        let mut sizes = template
            .settings
            .sizes
            .iter()
            .filter_map(|size| options_of(Some(size.name.clone())).ok());
        if can_run(&first) || sizes.any(|options| can_run(&options)) {
            return None;
        }

        let reasons: Vec<(AgentId, String)> = self
            .agents()
            .values()
            .take(MAX_PLACEMENT_REASONS)
            .filter_map(|agent| {
                Some((
                    agent.id.clone(),
                    lasting_obstacle(agent, template, user, &first)?.to_string(),
                ))
            })
            .collect();
        Some(super::describe(&reasons))
    }
}

fn lasting_obstacle<'a>(
    agent: &'a Agent,
    template: &Template,
    user: &User,
    options: &'a SessionOptions,
) -> Option<Obstacle<'a>> {
    intended_obstacle(agent, template.manifest.needs, user, options)
        .or_else(|| missing_equipment(agent, &options.placement))
}

/// Returns a lasting obstacle that no installation on the agent's machine removes.
pub(super) fn intended_obstacle<'a>(
    agent: &'a Agent,
    needs: Needs,
    user: &User,
    options: &'a SessionOptions,
) -> Option<Obstacle<'a>> {
    if !may_run_on(user, agent) {
        return Some(Obstacle::Reserved);
    }
    if agent.is_lost {
        return Some(Obstacle::Offline(&agent.offline_reason));
    }
    if options.is_exclusive() && agent.boot_id.is_empty() {
        return Some(Obstacle::NoWatchdog);
    }
    incompatibility(agent, needs)
        .or_else(|| wrong_place(agent, &options.placement))
        .or_else(|| missing_capacity_beside(agent, Usage::default(), options.reservation().into()))
}
