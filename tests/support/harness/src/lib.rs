//! Shared parts of the integration tests: clusters of real processes, and tools that inject faults into them.
//!
//! - [`Dev`] runs `regent dev` in a temporary folder: three nodes and an agent without TLS.
//! - [`tls::Cluster`] runs each node by a command of its own, with certificates.
//! - [`network`] connects hosts by links that can be cut, [`strace`] observes and fails system calls, [`docker`] starts
//!   a Docker engine, [`writers`] writes continuously, [`wire`] sends requests and frames without the client.
//! - [`disk`] makes writes hang, and [`copies`] records when each copy of a session runs.
//! - [`content`] is for large transfers, and [`sessions`] has scenarios for all runtimes.
//! - A test that needs a tool calls [`require_programs`] or a similar function first.
//! - Tests wait for a condition with [`eventually`]. Clusters have long [`timeouts`].
//!
//! Dropping a value ends all processes that it started. Functions panic on errors, as tests do.

#![allow(
    clippy::unwrap_used,
    clippy::print_stderr,
    clippy::return_self_not_must_use,
    missing_docs
)]

pub mod connections;
pub mod content;
pub mod copies;
mod dev;
pub mod disk;
pub mod docker;
mod json;
pub mod network;
mod process;
pub mod sessions;
pub mod strace;
pub mod timeouts;
pub mod tls;
mod tools;
mod wait;
pub mod wire;
pub mod writers;

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::LazyLock;

pub use dev::{
    AgentEntry, Dev, DevFile, NodeEntry, create_shared_file, free_address, new_session, problems, restrict,
    session_state,
};
pub use json::Json;
pub use process::{end_processes_mentioning, is_alive, lifeline, processes_mentioning, send};
pub use tools::{require_namespaces, require_programs, require_sandbox};
pub use wait::{WAIT_TIMEOUT, eventually, eventually_matches, eventually_or, until};

/// Value of `XDG_CONFIG_HOME` under which no login can be read or stored.
pub const NO_LOGINS: &str = "/dev/null";

/// Returns a command for `regent` without the developer's `REGENT_*` variables and stored logins. Client commands need it,
/// unless they set both `REGENT_URL` and `REGENT_TOKEN`.
pub fn regent_command() -> Command {
    let mut command = Command::new(regent());
    for (name, _) in std::env::vars_os() {
        if name.to_string_lossy().starts_with("REGENT_") {
            command.env_remove(name);
        }
    }
    command.env("XDG_CONFIG_HOME", NO_LOGINS);
    command
}

/// Returns a client for plain HTTP, with the settings of [`http_builder`].
pub fn http_client() -> reqwest::Client {
    http_builder().build().unwrap()
}

/// Returns a builder of HTTP clients that ignore the developer's proxy. They trust no CA, because a debug build is slow to
/// read those of the system.
pub fn http_builder() -> reqwest::ClientBuilder {
    let tls = regent_tls::Trust::none().unwrap();
    reqwest::Client::builder()
        .no_proxy()
        .tls_backend_preconfigured(regent_tls::ClientConfig::clone(&tls))
}

/// Extracts a `.tar.gz` file into a folder.
pub fn unpack(archive: &Path, folder: &Path) {
    let content = flate2::read::GzDecoder::new(std::fs::File::open(archive).unwrap());
    tar::Archive::new(content).unpack(folder).unwrap();
}

/// Extracts a tar archive into a temporary folder.
pub fn untar(archive: &[u8]) -> tempfile::TempDir {
    let folder = tempfile::tempdir().unwrap();
    tar::Archive::new(archive).unpack(folder.path()).unwrap();
    folder
}

/// Returns the path of the `regent` binary that Cargo built with the running test.
///
/// Cargo puts tests below `build`, which is beside the binaries.
pub fn regent() -> &'static str {
    static REGENT: LazyLock<String> = LazyLock::new(|| {
        let test = std::env::current_exe().unwrap();
        let build = test.ancestors().find(|folder| folder.ends_with("build")).unwrap();
        let regent: PathBuf = build.with_file_name("regent");
        assert!(
            regent.is_file(),
            "{} is missing; run `cargo build`",
            regent.display()
        );
        regent
            .into_os_string()
            .into_string()
            .expect("the target folder has a UTF-8 name")
    });
    &REGENT
}
