//! Agent connections of this node.

pub(crate) mod connection_key;
mod disk_gauges;
pub(crate) mod registry;
pub(crate) mod waiting_streams;
pub(crate) mod work_watch;
