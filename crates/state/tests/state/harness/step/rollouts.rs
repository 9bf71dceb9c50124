//! Steps for rollouts, and for agents that describe themselves.

use std::sync::Arc;

use regent_state::operation::{AgentDescribed, StartRollout};
use regent_state::record::{AgentSelector, ExecutionLimits, RolloutPlan};
use regent_state::{Operation, State};
use regent_types::Epoch;

use super::{Step, agent, labels};

/// Returns the operation of a step and whether the cluster is its default caller, or `None` for a step about something else.
pub(super) fn operation(state: &State, step: &Step<'_>) -> Option<(Operation, bool)> {
    let name = || step.arg(0).parse().unwrap();
    let count = |name| step.number(name).map(|n| u32::try_from(n).unwrap());
    Some(match step.word {
        "rollout" => {
            let plan = RolloutPlan {
                selector: AgentSelector {
                    labels: labels(step.raw("labels").or(Some("role:web"))),
                    region: step.raw("region").map(str::to_owned),
                },
                action: step.raw("action").unwrap_or("deploy").into(),
                payload: step.text("payload", "{}").into(),
                max_parallel: count("parallel"),
                max_failures: count("failures"),
                expires_ms: step.number("expires").unwrap_or(3_600_000),
                limits: ExecutionLimits {
                    timeout_ms: step.number("timeout"),
                    max_attempts: count("max-attempts"),
                },
            };
            let plan = Arc::new(plan);
            (
                Operation::StartRollout(StartRollout { name: name(), plan }),
                false,
            )
        }
        "advance-rollout" => (Operation::AdvanceRollout(name()), true),
        "cancel-rollout" => (Operation::CancelRollout(name()), false),
        "retry-rollout" => (Operation::RetryRollout(name()), false),
        "delete-rollout" => (Operation::DeleteRollout(name()), false),
        "describe" => {
            let id = agent(step.arg(0));
            let leading = state.agent(&id).and_then(|agent| agent.leading());
            let op = AgentDescribed {
                epoch: leading.map_or(Epoch(0), |connection| connection.epoch),
                agent: id,
                labels: labels(step.raw("labels")),
                metadata: step.text("metadata", "{}"),
            };
            (Operation::AgentDescribed(op), true)
        }
        _ => return None,
    })
}
