//! Converts a manifest into the values that its record stores.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use regent_node::api::error::{ApiError, Result};
use regent_node::api::validate;
use regent_state::limits::{MAX_TEXT, MIN_SAVE_INTERVAL_MS};
use regent_state::record;
use regent_types::session::{HostLostPolicy, RestartPolicy};
use regent_types::template::{self as api, Manifest};

use super::checks::check;

/// Length of a manifest in bytes. Every session stores a copy.
const MAX_MANIFEST_BYTES: usize = 64 << 10;

pub(super) fn save_rules(spec: &api::ManifestSpec) -> Result<Option<record::SaveRules>> {
    let interval = validate::span("spec.saveInterval", spec.save_interval)?;
    if spec.save_interval.is_some() && interval < Some(MIN_SAVE_INTERVAL_MS) {
        return Err(ApiError::field(
            "spec.saveInterval",
            "must be at least 5s; `save: false` turns saves off",
        ));
    }
    if spec.save_exclude.iter().map(|line| line.len() + 1).sum::<usize>() > MAX_TEXT {
        return Err(ApiError::field(
            "spec.saveExclude",
            format!("must have at most {MAX_TEXT} bytes"),
        ));
    }
    let mut patterns = ignore::gitignore::GitignoreBuilder::new(".");
    for line in &spec.save_exclude {
        patterns
            .add_line(None, line)
            .map_err(|error| ApiError::field("spec.saveExclude", error.to_string()))?;
    }
    let rules = record::SaveRules {
        is_disabled: spec.save == Some(false),
        interval,
        exclude: spec.save_exclude.clone(),
        needs_exact: spec.restore_exact,
    };
    Ok(Some(rules).filter(|rules| *rules != record::SaveRules::default()))
}

/// Validates the `data:` URL of an icon. Returns it with the media type of its content.
pub(super) fn stored_icon(url: &str) -> Result<Option<String>> {
    if url.is_empty() {
        return Ok(None);
    }
    let encoded = url
        .split_once(";base64,")
        .map(|(_, encoded)| encoded.replace(char::is_whitespace, ""));
    let image = encoded.as_ref().and_then(|encoded| STANDARD.decode(encoded).ok());
    let Some((encoded, image)) = encoded.zip(image) else {
        return Err(ApiError::field(
            "spec.icon",
            "must have the form data:image/TYPE;base64,IMAGE",
        ));
    };
    let media_type = api::icon_type(&image).map_err(|why| ApiError::field("spec.icon", why))?;
    Ok(Some(format!("data:{media_type};base64,{encoded}")))
}

/// Validates a manifest and converts it for the state.
pub(crate) fn stored(manifest: &Manifest) -> Result<record::Manifest> {
    check(manifest)?;
    let text = serde_json::to_string(manifest)
        .map_err(|error| ApiError::internal(format!("failed to serialize the manifest: {error}")))?;
    if text.len() > MAX_MANIFEST_BYTES {
        return Err(ApiError::field(
            "body",
            format!("a manifest may have at most {MAX_MANIFEST_BYTES} bytes"),
        ));
    }
    Ok(record::Manifest {
        text: text.into(),
        needs: (&manifest.spec).into(),
    })
}

pub(crate) fn stored_restart(policy: RestartPolicy) -> record::RestartPolicy {
    match policy {
        RestartPolicy::Never | RestartPolicy::Unknown => record::RestartPolicy::Never,
        RestartPolicy::OnFailure => record::RestartPolicy::OnFailure,
        RestartPolicy::Always => record::RestartPolicy::Always,
    }
}

pub(crate) fn stored_on_host_lost(policy: HostLostPolicy) -> record::HostLostPolicy {
    match policy {
        HostLostPolicy::Wait | HostLostPolicy::Unknown => record::HostLostPolicy::Wait,
        HostLostPolicy::Replace => record::HostLostPolicy::Replace,
        HostLostPolicy::Restore => record::HostLostPolicy::Restore,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn icon_must_be_a_small_image() {
        let icon = |image: &[u8]| stored_icon(&format!("data:text/html;base64,{}", STANDARD.encode(image)));
        let svg = icon(b"<?xml version='1.0'?>\n<!-- a -->\n<svg/>")
            .unwrap()
            .unwrap();
        assert!(svg.starts_with("data:image/svg+xml;base64,"), "{svg}");
        icon(b"<!DOCTYPE html><html><svg/>").unwrap_err();
        icon(&[&b"\x89PNG"[..], &vec![0; api::MAX_ICON_BYTES]].concat()).unwrap_err();
        stored_icon("data:image/png;base64,\"").unwrap_err();
    }
}
