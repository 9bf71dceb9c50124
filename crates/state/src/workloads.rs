//! The rules for what runs on agents: sessions, their homes, and the templates and secrets from which they start.
//!
//! They use the `core`, which reaches them only through `reactions`.

pub(crate) mod homes;
pub(crate) mod secrets;
pub(crate) mod sessions;
pub(crate) mod templates;
