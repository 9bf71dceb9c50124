//! Built-in templates, created with the cluster.
//!
//! They need only the `regent` program and a shell, so a first session runs on any machine.

use regent_types::{Revision, TemplateName};

use super::record::{Manifest, Needs, Template, TemplateSettings};
use crate::record::Sleep;
use crate::time::Timestamp;

const DEMO: &str = r#"{"apiVersion":"stream.space/v1alpha1","kind":"Template","metadata":{"name":"demo"},"spec":{"displayName":"Demo","description":"A small web page, served by the regent program itself on a free port.","category":"Examples","command":["regent","internal","demo"],"ports":[{"name":"http","containerPort":8080,"protocol":"TCP"}],"defaultResources":{"memory":"64Mi","cpu":"100m"},"hibernate":"pause"}}"#;
const SLEEP: &str = r#"{"apiVersion":"stream.space/v1alpha1","kind":"Template","metadata":{"name":"sleep"},"spec":{"displayName":"Sleep","description":"Does nothing until it is stopped.","category":"Examples","command":["sleep"],"args":["infinity"],"defaultResources":{"memory":"16Mi","cpu":"10m"},"hibernate":"pause"}}"#;
const SHELL_LOOP: &str = r#"{"apiVersion":"stream.space/v1alpha1","kind":"Template","metadata":{"name":"shell-loop"},"spec":{"displayName":"Shell loop","description":"Writes a line to its log every second.","category":"Examples","command":["sh","-c"],"args":["n=0; while true; do n=$((n+1)); echo \"line $n\"; sleep 1; done"],"defaultResources":{"memory":"16Mi","cpu":"10m"},"hibernate":"pause"}}"#;

/// Returns all built-in templates.
pub(crate) fn templates(now: Timestamp) -> [Template; 3] {
    let template = |name, text: &str, cpu, memory| Template {
        name: TemplateName::new(name).expect("the names of built-in templates are valid"),
        manifest: Manifest {
            text: text.into(),
            needs: Needs {
                has_command: true,
                is_regent: text == DEMO,
                sleep: Some(Sleep::Paused),
                ..Needs::default()
            },
        },
        cpu,
        memory,
        built_in: true,
        created_at: now,
        updated_at: now,
        changed: Revision(0),
        version: Revision(0),
        settings: TemplateSettings::default(),
        first_lock: None,
        id: Revision(0),
    };
    [
        template("demo", DEMO, 100, 64 << 20),
        template("sleep", SLEEP, 10, 16 << 20),
        template("shell-loop", SHELL_LOOP, 10, 16 << 20),
    ]
}

#[cfg(test)]
mod tests {
    use regent_types::{Cpu, Memory};

    use super::*;

    #[test]
    fn fields_agree_with_the_manifests() {
        for template in templates(Timestamp(0)) {
            let manifest: regent_types::template::Manifest =
                serde_json::from_str(&template.manifest.text).unwrap();
            assert_eq!(manifest.metadata.name, template.name);
            assert_eq!(Needs::from(&manifest.spec), template.manifest.needs);
            assert_eq!(manifest.spec.default_resources.cpu, Some(Cpu(template.cpu)));
            assert_eq!(
                manifest.spec.default_resources.memory,
                Some(Memory(template.memory))
            );
        }
    }
}
