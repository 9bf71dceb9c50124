//! Detects failures and reacts to them: lost leaders and quorums, slow disks and networks, diverged states.

pub(crate) mod availability;
pub(crate) mod digest;
pub(crate) mod elections;
pub(crate) mod failure_detector;
pub(crate) mod heartbeats;
pub(crate) mod leadership_transfer;
pub(crate) mod monitor;
pub(crate) mod slowness;
pub(crate) mod watch;
