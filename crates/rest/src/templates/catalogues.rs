//! Adapts manifests from catalogues for StreamSpace, and warns of each change.

use regent_types::template::ManifestSpec;

/// Removes an icon that cannot be stored, and adds the settings that images of LinuxServer.io need. Returns the warnings.
pub(super) fn adapt(spec: &mut ManifestSpec) -> Vec<String> {
    let mut warnings = Vec::new();
    if !spec.icon.is_empty() && !spec.icon.starts_with("data:") {
        spec.icon.clear();
        warnings.push(
            "spec.icon has no effect: send a data: URL, or use `regent template apply` to load the image"
                .to_owned(),
        );
    }
    let security = &mut spec.security;
    if !spec.base_image.is_empty()
        && spec.env.iter().any(|variable| variable.name == "PUID")
        && (security.start_as_root, security.run_as_user) == (None, None)
        && security.capabilities.is_empty()
    {
        security.start_as_root = Some(true);
        warnings.push(
            "spec.security.startAsRoot was added, because images with PUID start as root; agents must allow the \
             capabilities `start-as-root`"
                .to_owned(),
        );
    }
    warnings
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn url_of_an_icon_is_removed() {
        let mut spec: ManifestSpec =
            serde_json::from_value(json!({ "icon": "https://example.org/a.png" })).unwrap();
        let warnings = adapt(&mut spec);
        assert!(spec.icon.is_empty() && warnings[0].starts_with("spec.icon has no effect"));
    }

    #[test]
    fn puid_starts_as_root_unless_security_says_otherwise() {
        for (security, expected) in [
            (json!({}), Some(true)),
            (json!({ "startAsRoot": false }), Some(false)),
            (json!({ "runAsUser": 1000 }), None),
            (json!({ "capabilities": ["CHOWN"] }), None),
        ] {
            let spec = json!({ "baseImage": "a", "env": [{ "name": "PUID", "value": "1000" }], "security": security });
            let mut spec: ManifestSpec = serde_json::from_value(spec).unwrap();
            adapt(&mut spec);
            assert_eq!(spec.security.start_as_root, expected);
        }
    }
}
