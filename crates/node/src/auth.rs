//! Callers and their credentials. `regent_state::policy` decides what a caller may do.

pub mod caller;
pub mod fair_queue;
pub mod login_limiter;
pub mod passwords;
pub(crate) mod rate_limit;
pub mod renewal_secret;
