//! End-to-end tests of agents on Docker and Kubernetes, and of the deployments in `deploy/`.
//!
//! They run the real binary, real nodes and real containers. Scenarios that every runtime must pass are written once in
//! `scenarios` against [`cluster::Target`]; `docker` and the suites `engines` and `kubernetes` call them.

pub(crate) mod cluster;
#[cfg(feature = "testing")]
pub(crate) mod deployment;
#[cfg(feature = "testing")]
mod docker;
#[cfg(feature = "testing")]
pub(crate) mod image;
#[cfg(feature = "testing")]
pub(crate) mod kubernetes;
#[cfg(feature = "testing")]
pub(crate) mod scenarios;
