//! Life cycle of sessions.
//!
//! A request (`create`, `requests`, `sleep`, `update`) changes the session's state and queues a command in the same step. The outcome of the
//! command changes the state again (`commands`), and so do the agent's own reports (`reports`) and its connections (`sync`).
//! Each transitional state has a deadline (`overdue`), which does not run while the agent is offline. `hosts` moves
//! sessions between agents, and `transfers` their homes. All of them call `lifecycle`, the only module that sets the state of a session.
//!
//! Invariant: a transitional session either has the open command that it waits for, or waits for capacity, its files or a backoff.

pub(crate) mod access;
pub(crate) mod actions;
mod admission;
pub(crate) mod commands;
pub(crate) mod create;
mod eviction;
pub(crate) mod exclusive;
pub(crate) mod find;
pub(crate) mod homes;
pub(crate) mod hosts;
pub(crate) mod lifecycle;
pub(crate) mod loss_policy;
mod next_action;
pub(crate) mod options;
pub(crate) mod origins;
pub(crate) mod overdue;
pub(crate) mod placement;
mod queue;
mod quota;
pub(crate) mod record;
pub(crate) mod reported;
pub(crate) mod reports;
pub(crate) mod requests;
mod resolve;
mod restart;
pub(crate) mod sleep;
mod strays;
pub(crate) mod sync;
pub(crate) mod tags;
pub(crate) mod transfers;
pub(crate) mod update;
mod validate;
