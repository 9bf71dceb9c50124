//! Shared by the tests: a state with its log, the steps of stories, and their output.

// Output lines are built piece by piece.
#![allow(clippy::format_push_string)]

pub(crate) mod script;
pub(crate) mod show;
pub(crate) mod step;
pub(crate) mod world;
