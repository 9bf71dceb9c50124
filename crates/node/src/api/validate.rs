//! Validates the fields of request bodies.
//!
//! The state machine relies on these checks. Each bound keeps a record small enough for a log entry, an event
//! and a page of a list.

use std::collections::BTreeMap;

use regent_state::record::{self, Capacity, Quota, Role};
use regent_types::duration::HumanDuration;
use regent_types::json_text;
use regent_types::session::{Placement, Resources};
use regent_types::{agent, auth};

use super::error::{ApiError, Result};

/// Tags per session.
const MAX_TAGS: usize = 32;
/// Length of a tag in bytes.
const MAX_TAG_BYTES: usize = 256;
/// Maximum duration: 366 days. Prevents overflows when times are added.
const MAX_SPAN_MS: u64 = 366 * 86_400_000;
/// Maximum CPU in thousandths of a core: a million cores. Prevents overflows when sessions are added up.
const MAX_CPU: u64 = 1_000_000_000;
/// Maximum memory in bytes: one pebibyte.
const MAX_MEMORY: u64 = 1 << 50;

/// Validates the tags of a session.
pub fn tags(tags: &[String]) -> Result<()> {
    if tags.len() > MAX_TAGS {
        return Err(ApiError::field(
            "tags",
            format!("must have at most {MAX_TAGS} entries"),
        ));
    }
    for (n, tag) in tags.iter().enumerate() {
        if !(1..=MAX_TAG_BYTES).contains(&tag.len()) || tag.chars().any(char::is_control) {
            return Err(ApiError::field(
                format!("tags[{n}]"),
                format!("must have 1 to {MAX_TAG_BYTES} bytes and no control characters"),
            ));
        }
    }
    Ok(())
}

/// Validates labels.
pub fn labels(field: &str, labels: &BTreeMap<String, String>) -> Result<()> {
    regent_types::labels::check(field, labels).map_err(|error| ApiError::field(error.field, error.message))
}

/// Validates a short text, which may be empty.
pub fn word(field: &str, text: &str) -> Result<()> {
    regent_types::labels::check_word(field, text).map_err(|error| ApiError::field(error.field, error.message))
}

/// Validates a duration and returns it in milliseconds.
pub fn span(field: &str, span: Option<HumanDuration>) -> Result<Option<u64>> {
    match span {
        Some(HumanDuration(ms)) if !(1..=MAX_SPAN_MS).contains(&ms) => Err(ApiError::field(
            field,
            "must be more than 0s and at most 366 days (8784h)",
        )),
        span => Ok(span.map(HumanDuration::millis)),
    }
}

/// Validates the resources of a session. Only the number of GPUs may be zero.
pub fn resources(field: &str, resources: &Resources) -> Result<record::Resources> {
    let field = |key| format!("{field}.{key}");
    let disk = resources.disk.map(|disk| disk.0);
    if disk.is_some_and(|bytes| bytes < regent_state::limits::MIN_DISK) {
        return Err(ApiError::field(field("disk"), "must be at least 1Mi"));
    }
    let gpu = resources.gpu.map(u16::try_from).transpose();
    Ok(record::Resources {
        cpu: amount(&field("cpu"), resources.cpu.map(|cpu| cpu.0), 1, MAX_CPU)?,
        cpu_request: amount(
            &field("cpuRequest"),
            resources.cpu_request.map(|cpu| cpu.0),
            1,
            MAX_CPU,
        )?,
        memory: amount(
            &field("memory"),
            resources.memory.map(|memory| memory.0),
            1,
            MAX_MEMORY,
        )?,
        gpu: gpu.map_err(|_| ApiError::field(field("gpu"), "is too large"))?,
        disk: amount(&field("disk"), disk, 0, MAX_MEMORY)?,
    })
}

/// Validates the requirements for an agent.
pub fn placement(field: &str, placement: &Placement) -> Result<record::Placement> {
    labels(&format!("{field}.labels"), &placement.labels)?;
    word(
        &format!("{field}.platform"),
        placement.platform.as_deref().unwrap_or_default(),
    )?;
    word(
        &format!("{field}.region"),
        placement.region.as_deref().unwrap_or_default(),
    )?;
    Ok(record::Placement {
        platform: placement.platform.clone(),
        region: placement.region.clone(),
        labels: placement.labels.clone(),
        ..record::Placement::default()
    })
}

/// Validates the capacity of an agent, which may be zero.
pub fn capacity(capacity: &agent::Capacity) -> Result<Capacity> {
    Ok(Capacity {
        max_sessions: capacity.max_sessions,
        cpu: amount("capacity.cpu", capacity.cpu.map(|cpu| cpu.0), 0, MAX_CPU)?,
        memory: amount(
            "capacity.memory",
            capacity.memory.map(|memory| memory.0),
            0,
            MAX_MEMORY,
        )?,
        gpu: capacity.gpu,
    })
}

/// Converts the role of a user.
pub fn role(role: auth::Role) -> Result<Role> {
    match role {
        auth::Role::Agent | auth::Role::Unknown => {
            Err(ApiError::field("role", "must be user, operator or admin"))
        }
        auth::Role::User => Ok(Role::User),
        auth::Role::Operator => Ok(Role::Operator),
        auth::Role::Admin => Ok(Role::Admin),
    }
}

/// Validates a quota, which may be zero.
pub fn quota(field: &str, quota: &auth::Quota) -> Result<Quota> {
    Ok(Quota {
        sessions: quota.sessions,
        cpu: amount(&format!("{field}cpu"), quota.cpu.map(|cpu| cpu.0), 0, MAX_CPU)?,
        memory: amount(
            &format!("{field}memory"),
            quota.memory.map(|memory| memory.0),
            0,
            MAX_MEMORY,
        )?,
        disk: amount(
            &format!("{field}disk"),
            quota.disk.map(|disk| disk.0),
            0,
            MAX_MEMORY,
        )?,
        gpu: quota.gpu,
    })
}

fn amount(field: &str, amount: Option<u64>, min: u64, max: u64) -> Result<Option<u64>> {
    match amount {
        Some(n) if n < min => Err(ApiError::field(field, "must be greater than 0")),
        Some(n) if n > max => Err(ApiError::field(field, "is too large")),
        amount => Ok(amount),
    }
}

/// Validates arbitrary JSON and returns the text to store. Null becomes an empty text.
pub fn json(field: &str, text: &str, max_bytes: usize) -> Result<String> {
    if text == "null" {
        return Ok(String::new());
    }
    json_text::check(text, max_bytes).map_err(|message| ApiError::field(field, message))?;
    Ok(text.to_owned())
}

#[cfg(test)]
mod tests {
    use regent_types::{Cpu, Memory};

    use super::*;

    #[test]
    fn tags_are_validated() {
        assert!(tags(&["t".repeat(256)]).is_ok());
        assert!(tags(&["t".repeat(257)]).is_err());
        assert!(tags(&[String::new()]).is_err());
        assert!(tags(&vec!["t".to_owned(); 33]).is_err());
        assert!(tags(&["a\nb".to_owned()]).is_err());
    }

    #[test]
    fn resources_must_be_positive_and_bounded() {
        let ask = |cpu: u64, memory: u64| {
            resources(
                "resources",
                &Resources {
                    cpu: Some(Cpu(cpu)),
                    memory: Some(Memory(memory)),
                    ..Resources::default()
                },
            )
        };
        assert_eq!(ask(1, 1).unwrap().cpu, Some(1));
        assert!(ask(0, 1).is_err() && ask(1, 0).is_err());
        assert!(ask(u64::MAX, 1).is_err() && ask(1, u64::MAX).is_err());
    }

    #[test]
    fn durations_are_bounded() {
        assert_eq!(span("idleTimeout", None).unwrap(), None);
        assert_eq!(
            span("idleTimeout", Some(HumanDuration(1_000))).unwrap(),
            Some(1_000)
        );
        assert!(span("idleTimeout", Some(HumanDuration(0))).is_err());
        assert!(span("idleTimeout", Some(HumanDuration(u64::MAX))).is_err());
    }
}
