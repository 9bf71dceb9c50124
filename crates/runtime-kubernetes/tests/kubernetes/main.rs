//! Tests of the Kubernetes runtime on a real cluster, with only the permissions of `deploy/kubernetes/agent.yaml`.
//!
//! The suite `kubernetes` provides the cluster. Each test uses its own namespace.

#![allow(
    clippy::unwrap_used,
    clippy::print_stderr,
    reason = "helper functions are part of the tests"
)]

mod conformance;
mod homes;
mod isolation;
mod late_calls;
mod namespace;
mod permissions;
mod pod_templates;
mod programs;
mod sessions;
mod shared_namespace;
mod waiting;
