//! Time: the clocks of the operating system, the time of log entries, and cluster time.

pub(crate) mod cluster_clock;
pub(crate) mod log_clock;
pub mod system;
