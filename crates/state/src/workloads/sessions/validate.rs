//! Limits of the values that creating or changing a session sets.

use crate::limits::{MAX_SPAN_MS, MAX_TAG, MAX_TAGS};
use crate::outcome::Rejection;
use crate::record::{HostLostPolicy, Needs, Tags};

pub(super) fn check_tags(tags: &Tags) -> Result<(), Rejection> {
    let count = tags.iter().count();
    if count > MAX_TAGS {
        return Err(Rejection::invalid(
            "tags",
            format!("must have at most {MAX_TAGS} tags, not {count}"),
        ));
    }
    match tags.iter().find(|tag| tag.is_empty() || tag.len() > MAX_TAG) {
        Some(tag) => Err(Rejection::invalid(
            "tags",
            format!("each tag must have 1 to {MAX_TAG} bytes, not {}", tag.len()),
        )),
        None => Ok(()),
    }
}

pub(super) fn check_span(field: &str, span: Option<u64>) -> Result<(), Rejection> {
    match span {
        Some(ms) if ms == 0 || ms > MAX_SPAN_MS => Err(Rejection::invalid(
            field,
            format!("must be between 1 and {MAX_SPAN_MS} ms"),
        )),
        _ => Ok(()),
    }
}

/// Rejects settings with which no watchdog can keep a session exclusive.
pub(crate) fn check_exclusive(on_host_lost: Option<HostLostPolicy>, needs: Needs) -> Result<(), Rejection> {
    let conflict = if on_host_lost == Some(HostLostPolicy::Wait) {
        "`onHostLost: wait`, because such a session moves"
    } else if needs.container_runtime {
        "`security.runtime`, because the machine's kernel must run the watchdog"
    } else {
        return Ok(());
    };
    Err(Rejection::invalid(
        "exclusive",
        format!("cannot be combined with {conflict}"),
    ))
}
