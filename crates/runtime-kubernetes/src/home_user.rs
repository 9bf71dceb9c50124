//! Plans the init containers that prepare a home for another user than its last one.
//!
//! The agent cannot read images. So the claim records the user of the last start if the pod names one, and otherwise the image. Only
//! a start that differs gets these containers, which run its own image before all others. They use its `find` and `chown`, because
//! no pod has Regent's program.
//!
//! Only root with capabilities can change owners. An agent that allows no such container checks the owners instead.

use regent_runtime::home_user::{CHOWN_CAPABILITIES, HomeUser, can_change_user};
use regent_runtime::resources::NO_GPUS;
use regent_runtime::{StartSpec, exec};
use regent_types::template::ManifestSecurity;
use serde_json::{Value, json};

use crate::names::HOME_VOLUME;
use crate::options::KubernetesOptions;
use crate::pod_spec::{HOME_FOLDER, escape};
use crate::{merge, security};

/// Volume in which one container tells the next one the id of the image's user.
const NOTE_VOLUME: &str = "regent-home-user";

/// Returns the text by which a claim records the user of a pod template.
pub(crate) fn record(spec: &StartSpec, pod: &Value) -> String {
    known_user(spec, pod)
        .map_or_else(|| json!({ "image": spec.image }), |user| json!(user))
        .to_string()
}

/// Returns `None` if only the image names the user.
fn known_user(spec: &StartSpec, pod: &Value) -> Option<HomeUser> {
    let scopes = [&pod["spec"]["containers"][0], &pod["spec"]];
    let named = scopes
        .iter()
        .find_map(|scope| scope["securityContext"]["runAsUser"].as_u64());
    match named {
        Some(id) => Some(HomeUser::of(spec, id.try_into().ok()?)),
        // Capabilities have no effect for other users than root.
        None => can_change_user(spec).then(|| HomeUser::of(spec, 0)),
    }
}

/// Returns the security context of a container that changes owners, if the agent allows one.
pub(crate) fn chown_context(options: &KubernetesOptions) -> Option<Value> {
    if options.restricted {
        return None;
    }
    let requested = ManifestSecurity {
        capabilities: CHOWN_CAPABILITIES.map(str::to_owned).into(),
        ..ManifestSecurity::default()
    };
    let mut context = security::session_context(options, &requested).ok()?;
    context["runAsUser"] = 0.into();
    context["runAsNonRoot"] = false.into();
    Some(context)
}

/// Adds the init containers to a complete pod template.
pub(crate) fn attach(options: &KubernetesOptions, spec: &StartSpec, pod: &mut Value) {
    let user = known_user(spec, pod);
    if user == Some(HomeUser::Any) {
        return;
    }
    let owner = user.and_then(HomeUser::owner);
    let session = &pod["spec"]["containers"][0];
    let step = |name: &str, context: &Value| {
        let mut arguments = vec![name.to_owned()];
        arguments.extend(owner.map(|id| id.to_string()));
        json!({
            "name": format!("regent-{name}"),
            "image": session["image"],
            "imagePullPolicy": session["imagePullPolicy"],
            "command": exec::script(&escape(include_str!("home_user.sh")), &arguments),
            // None of the session's variables, with which its owner could run a program as root.
            "env": [{ "name": NO_GPUS.0, "value": NO_GPUS.1 }],
            "resources": session["resources"],
            "securityContext": context,
            "terminationMessagePolicy": "FallbackToLogsOnError",
            "volumeMounts": [
                { "name": HOME_VOLUME, "mountPath": "/.regent-home", "subPath": HOME_FOLDER },
                { "name": NOTE_VOLUME, "mountPath": "/.regent-note" },
            ],
        })
    };
    let as_session = &session["securityContext"];
    let steps = match chown_context(options) {
        None => vec![step("check-home", as_session)],
        Some(as_root) if owner.is_some() => vec![step("own-home", &as_root)],
        Some(as_root) => vec![step("find-user", as_session), step("own-home", &as_root)],
    };
    for container in steps.into_iter().rev() {
        merge::prepend(&mut pod["spec"]["initContainers"], container);
    }
    merge::prepend(
        &mut pod["spec"]["volumes"],
        json!({ "name": NOTE_VOLUME, "emptyDir": {} }),
    );
}
