//! Tests of real nodes in the test process, through their sockets.

#![allow(clippy::unwrap_used, reason = "clippy.toml allows it only in test functions")]

mod gateway;
mod harness;
mod http;
mod streams;
