//! Parses the settings of templates and the choices for sessions.

use regent_state::State;
use regent_state::record::{
    Choices, HostLostPolicy, OwnProgram, Placement, Resources, RestartPolicy, SaveRules, SecretKey,
    SecretOwner, SecretReferences, Size, TemplateSettings, Writers,
};

use super::{Step, audience, labels, user};

/// Parses a template, with `sizes=SIZE/SIZE` and `folders=NAME:GROUP,NAME:*`.
pub(super) fn template(step: &Step<'_>) -> TemplateSettings {
    let folders = labels(step.raw("folders"))
        .into_iter()
        .map(|(name, group)| match group.as_str() {
            "*" => (name, Writers::All),
            _ => (name, Writers::Groups([group].into())),
        });
    TemplateSettings {
        idle_timeout: step.number("idle"),
        restart: choices(step).restart,
        exclusive: step.flag("exclusive"),
        persistent_home: step.flag("persistent"),
        allowed: step.raw("users").or(step.raw("groups")).map(|_| audience(step)),
        on_host_lost: choices(step).on_host_lost,
        has_parameters: step.flag("parameters"),
        forbids_exec: step.flag("no-exec"),
        cpu_request: step.number("request"),
        stop_after: step.number("stop-after"),
        max_duration: step.number("max"),
        saves: step.flag("no-save").then(|| {
            Box::new(SaveRules {
                is_disabled: true,
                ..SaveRules::default()
            })
        }),
        queues: step.flag("queue"),
        placement: placement(step),
        sizes: step.text("sizes", "").split_terminator('/').map(size).collect(),
        folders: folders.collect(),
        secrets: references(step),
        ..TemplateSettings::default()
    }
}

/// Parses a size such as `large,memory:2Gi,groups:lab`.
fn size(text: &str) -> Size {
    let line = text.replace(',', " ").replace(':', "=");
    let step = Step::parse(&line);
    Size {
        name: step.word.to_owned(),
        resources: resources(&step),
        placement: placement(&step),
        groups: audience(&step).groups,
    }
}

pub(super) fn choices(step: &Step<'_>) -> Choices {
    Choices {
        persistent_home: step
            .flag("persistent")
            .then_some(true)
            .or(step.flag("temporary").then_some(false)),
        home: step.raw("home").map(|name| name.parse().unwrap()),
        size: step.raw("size").map(str::to_owned),
        resources: resources(step),
        idle_timeout: step.number("idle").map(Some),
        max_duration: step.number("max"),
        placement: placement(step),
        restart: step.raw("restart").map(|policy| match policy {
            "never" => RestartPolicy::Never,
            "on-failure" => RestartPolicy::OnFailure,
            "always" => RestartPolicy::Always,
            other => panic!("unknown policy {other:?}"),
        }),
        max_restarts: step.number("max-restarts").map(|n| u32::try_from(n).unwrap()),
        on_host_lost: step
            .flag("replace")
            .then_some(HostLostPolicy::Replace)
            .or(step.flag("restore").then_some(HostLostPolicy::Restore)),
        exclusive: step.flag("exclusive").then_some(true),
        program: OwnProgram {
            env: step.raw("env").into_iter().map(str::to_owned).collect(),
            secrets: references(step),
            ..OwnProgram::default()
        },
    }
}

/// Parses `secrets=VARIABLE:NAME,VARIABLE:NAME`.
fn references(step: &Step<'_>) -> SecretReferences {
    let pairs = labels(step.raw("secrets")).into_iter();
    pairs
        .map(|(variable, name)| (variable, name.parse().unwrap()))
        .collect()
}

/// Parses the name of a secret. It belongs to `user=NAME`, or else to the templates.
pub(super) fn secret_key(state: &State, step: &Step<'_>) -> SecretKey {
    let owner = match step.raw("user").map(user) {
        Some(name) => SecretOwner::User(state.user(&name).unwrap().id, name),
        None => SecretOwner::Templates,
    };
    owner.key(&step.arg(0).parse().unwrap())
}

pub(super) fn resources(step: &Step<'_>) -> Resources {
    Resources {
        cpu: step.number("cpu"),
        cpu_request: step.number("request"),
        memory: step.number("memory"),
        gpu: step.number("gpu").map(|n| u16::try_from(n).unwrap()),
        disk: step.number("disk"),
    }
}

fn placement(step: &Step<'_>) -> Placement {
    Placement {
        platform: step.raw("platform").map(str::to_owned),
        region: step.raw("region").map(str::to_owned),
        labels: labels(step.raw("labels")),
        software: step.raw("requires").into_iter().map(str::to_owned).collect(),
        ..Placement::default()
    }
}
