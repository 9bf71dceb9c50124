//! Tests of the suites that are written in Rust, one module per suite. `run.sh` runs them; CI's pool leaves them out.
//!
//! They are part of the program `blackbox`, so that they share its scenarios and need no build of their own.

mod console;
mod docker;
mod electors;
mod engines;
mod failover;
mod faults;
mod kubernetes;
mod openapi;
mod problems;
mod saves;
mod streams;
