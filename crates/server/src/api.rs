//! Parts of the API that all handlers share: errors, responses, queries, bodies, paging and validation.

pub(crate) mod body;
pub(crate) mod error;
mod handle;
pub(crate) mod idempotency;
pub(crate) mod openapi;
pub(crate) mod paging;
pub(crate) mod query;
pub(crate) mod registration;
pub(crate) mod response;
pub(crate) mod slow_reader;
pub(crate) mod validate;

pub(crate) use self::handle::Api;
