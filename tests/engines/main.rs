//! End-to-end tests of agents on Docker and Kubernetes, and of the deployments in `deploy/`.
//!
//! They run the real binary, real nodes and real containers. Scenarios that every runtime must pass are written once in
//! `scenarios` against [`cluster::Target`]; each runtime's module calls them.

#![allow(
    clippy::unwrap_used,
    clippy::print_stderr,
    reason = "helper functions are part of the tests; measured durations go to stderr"
)]

mod cluster;
mod compose;
mod deployment;
mod docker;
mod image;
mod kubernetes;
mod scenarios;
mod swarm_stack;
mod systemd;
