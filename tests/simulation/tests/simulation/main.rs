//! Runs the program `simulate`: short seeds that must pass, and broken rules that it must detect.

#![allow(clippy::unwrap_used)] // all code in this program is test code

mod availability;
mod faults;
mod homes;
mod seeds;
mod suites;
