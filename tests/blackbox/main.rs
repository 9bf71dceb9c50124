//! Black-box tests of the `regent` binary, with real processes and signals.
//!
//! Most tests start a cluster of their own with `regent dev` on free ports. They wait for conditions, never for fixed times.
//!
//! Modules that need a switch in the program, or a tool for nearly all tests, are compiled only with the feature `testing`.

// The lints exempt only functions with #[test], but all code here is test code.
#![allow(clippy::unwrap_used, clippy::print_stderr)]
// Some functions serve only the modules of that feature.
#![cfg_attr(not(feature = "testing"), allow(dead_code))]

mod acceptance;
mod addresses;
mod agent_outage;
mod agent_serve;
mod apply;
mod architecture;
mod audit;
mod backup_download;
mod bad_days;
mod catalogue;
mod cli;
mod connections;
mod console;
mod custom_agents;
mod data_directory;
mod dev_cleanup;
mod dev_defaults;
mod disk;
#[cfg(feature = "testing")]
mod durability;
mod engines;
#[cfg(feature = "testing")]
mod exclusive;
#[cfg(feature = "testing")]
mod faults;
mod folders;
mod frozen;
mod getting_started;
mod hold_descendants;
mod hold_process;
mod homes;
mod http_certificate;
mod installed_files;
mod isolation;
mod keepalives;
mod kept_work;
mod lease_hold;
mod locked_templates;
mod login;
mod membership;
mod monitoring;
mod node_loss;
mod openapi;
mod port_commands;
mod process;
mod proxy;
mod readiness;
mod recovery;
mod replicas;
mod rest;
#[cfg(feature = "testing")]
mod rule_panics;
mod saves;
mod secrets;
mod session_access;
mod session_activity;
mod session_clients;
mod session_failover;
mod session_load;
mod session_logs;
mod session_program;
mod session_programs;
mod session_relay;
mod session_sleep;
mod session_status;
mod session_stdio;
mod session_update;
mod sessions;
mod set_up;
mod ssh;
mod streamspace_agent;
mod streamspace_compatibility;
#[cfg(feature = "testing")]
#[path = "../suites/tests.rs"]
mod suites;
mod survival;
mod templates;
mod test_rules;
mod tls;
mod trace_settings;
#[cfg(feature = "otlp")]
mod traces;
mod transfer;
mod trash;
mod unhealthy_agent;
#[cfg(feature = "testing")]
mod upgrade;
