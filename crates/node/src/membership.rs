//! Members of the cluster: how it starts, how nodes join and leave, and what members report about themselves.

pub mod bootstrap;
pub mod join;
pub mod node_info_cache;
pub mod reconciler;
