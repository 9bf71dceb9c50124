//! Serves the REST API under `/api/v1`, and health checks, metrics and the API description beside it.
//!
//! - `observe` wraps every request: request id, metrics, panics and error documents.
//! - `caller`, `query` and `body` authenticate and parse it; `crate::validate` checks the fields.
//! - The handler then proposes one operation, or reads the state at one revision. Handlers never change records
//!   themselves.
//! - `view` in the file of each resource converts its record into the API type.

mod agents;
mod auth;
mod backup;
mod body;
pub(crate) mod caller;
mod cluster;
mod commands;
mod console;
mod custom_session;
mod event_view;
mod events;
mod findings;
#[cfg(feature = "testing")]
pub(crate) mod fuzzing;
mod health;
mod history;
mod idempotency;
mod lease_path;
mod lease_prefixes;
mod leases;
mod login_limiter;
mod members;
pub(crate) mod metrics;
mod observe;
pub(crate) mod openapi;
mod paging;
pub(crate) mod query;
mod router;
mod sessions;
mod stored_json;
mod streams;
mod templates;
mod tokens;
mod users;

pub(crate) use router::HttpService;
pub use router::openapi_json;
