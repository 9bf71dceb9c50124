//! Members of the cluster: how it starts, how nodes join and leave, and what members report about themselves.

pub(crate) mod bootstrap;
pub(crate) mod join;
pub(crate) mod node_info_cache;
pub(crate) mod reconciler;
