//! Tests of the state machine through its public API.

#![allow(clippy::unwrap_used, reason = "clippy.toml allows it only in test functions")]

mod access_lists;
mod budget;
mod discarded;
mod encoding;
mod execution;
mod folders;
mod harness;
mod home_templates;
mod large_changes;
mod layers;
mod limits;
mod logins;
mod names;
mod next_action;
mod one_run;
mod origins;
mod payloads;
mod properties;
mod reservations;
mod restore;
mod restored;
mod rollouts;
mod saves;
mod secrets;
mod set_up;
mod sizes;
mod sleep;
mod stops;
mod story;
