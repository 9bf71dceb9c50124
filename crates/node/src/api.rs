//! Parts of the API that all handlers share: errors, responses, queries, bodies, paging and validation.

pub mod allowance;
pub mod body;
pub mod error;
mod handle;
pub mod idempotency;
pub mod openapi;
pub mod paging;
pub mod query;
pub mod registration;
pub mod response;
pub mod slow_reader;
pub mod stream_limiter;
pub mod validate;

pub use self::handle::Api;
