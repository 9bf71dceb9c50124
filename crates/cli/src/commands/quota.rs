//! Flags for the limits of a quota. A flag changes only its own limit.

use regent_types::auth::PatchQuota;
use regent_types::{Cpu, Memory};

use crate::memory_size;

/// Limits on all sessions of a user together.
#[derive(Debug, Clone, Copy, clap::Args)]
pub(crate) struct QuotaArgs {
    /// Maximum number of sessions that are not stopped, or `none`. Without any limit, the role `user` gets 1000.
    #[arg(long, value_name = "N", value_parser = count)]
    sessions: Option<Limit<u32>>,
    /// Maximum CPU that all sessions reserve, such as 4 or 500m, or `none`.
    #[arg(long, value_parser = cpu)]
    cpu: Option<Limit<Cpu>>,
    /// Maximum memory of all sessions, such as 8Gi, or `none`.
    #[arg(long, value_name = "SIZE", value_parser = size)]
    memory: Option<Limit<Memory>>,
    /// Maximum disk space of all sessions and homes, such as 50Gi, or `none`.
    #[arg(long, value_name = "SIZE", value_parser = size)]
    disk: Option<Limit<Memory>>,
    /// Maximum number of GPUs of all sessions, or `none`.
    #[arg(long, value_name = "N", value_parser = count)]
    gpu: Option<Limit<u32>>,
}

impl From<QuotaArgs> for PatchQuota {
    fn from(args: QuotaArgs) -> Self {
        Self {
            sessions: args.sessions.map(|limit| limit.0),
            cpu: args.cpu.map(|limit| limit.0),
            memory: args.memory.map(|limit| limit.0),
            disk: args.disk.map(|limit| limit.0),
            gpu: args.gpu.map(|limit| limit.0),
        }
    }
}

/// An amount, or `None` for the word `none`.
#[derive(Debug, Clone, Copy)]
struct Limit<T>(Option<T>);

fn limit<T, E>(text: &str, parse: impl FnOnce(&str) -> Result<T, E>) -> Result<Limit<T>, E> {
    (text != "none").then(|| parse(text)).transpose().map(Limit)
}

fn count(text: &str) -> Result<Limit<u32>, std::num::ParseIntError> {
    limit(text, str::parse::<u32>)
}

fn cpu(text: &str) -> Result<Limit<Cpu>, String> {
    limit(text, str::parse::<Cpu>)
}

fn size(text: &str) -> Result<Limit<Memory>, String> {
    limit(text, memory_size::parse)
}
