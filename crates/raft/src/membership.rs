//! Members of the cluster: how it forms, which peers may connect, and changes of the Raft membership.

pub(crate) mod bootstrap;
pub(crate) mod changes;
pub(crate) mod identity;
pub(crate) mod identity_store;
pub(crate) mod joining;
pub(crate) mod manifest;
pub(crate) mod member_table;
pub(crate) mod refusal;
