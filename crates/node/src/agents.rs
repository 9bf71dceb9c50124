//! Agent connections of this node.

pub mod connection_key;
mod disk_gauges;
pub mod registry;
pub mod waiting_streams;
pub mod work_watch;
