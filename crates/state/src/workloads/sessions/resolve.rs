//! Derives the options of a session from its template and the choices of its creator, at its creation and at each update.
//!
//! Values come in three layers: the template, its size, and the creator. A later layer replaces defaults. The creator cannot exceed
//! the size or the maximum duration, and cannot contradict a placement.

use std::collections::BTreeSet;

use regent_types::duration::HumanDuration;
use regent_types::template::LOCAL_IMAGE_PREFIX;
use regent_types::{Cpu, Memory};

use super::validate::{check_exclusive, check_span};
use crate::outcome::Rejection;
use crate::policy::{may_use_size, may_write};
use crate::record::{
    Choices, Placement, Resources, RestartPolicy, Session, SessionOptions, Size, Template, User, Writers,
};
use crate::state::State;

impl State {
    /// Returns true if an update would give a session another template, or other rights to shared folders.
    pub fn is_outdated(&self, session: &Session) -> bool {
        let (Some(template), Some(owner)) = (self.template(&session.template), self.owner_of(session)) else {
            return false;
        };
        let options = &session.options;
        let differs = template.version != options.template_version
            || writable_folders(template, owner) != options.writable_folders;
        differs && !session.is_deleted
    }
}

/// Returns the options of a session without guests.
pub(super) fn options(
    template: &Template,
    owner: &User,
    chosen: &Choices,
) -> Result<SessionOptions, Rejection> {
    let mut options = defaults(template, owner, chosen);
    if let Some(size) = select_size(template, owner, &options)? {
        options.size = Some(size.name.clone());
        options.size_groups.clone_from(&size.groups);
        options.is_restricted |= !size.groups.is_empty();
        set_resources(&mut options, size.resources);
        set_placement(&mut options.placement, &size.placement);
    }
    set_resources(
        &mut options,
        Resources {
            cpu_request: None,
            ..chosen.resources
        },
    );
    if let Some(request) = chosen.resources.cpu_request {
        // Quotas count the request, so a user can only raise it.
        if !(options.cpu_request..=options.cpu).contains(&request) {
            let message = format!(
                "must be between {} and the limit of {}",
                Cpu(options.cpu_request),
                Cpu(options.cpu)
            );
            return Err(Rejection::invalid("resources.cpuRequest", message));
        }
        options.cpu_request = request;
    }

    // If the order of two placements matters, they contradict each other.
    let mut reversed = chosen.placement.clone();
    set_placement(&mut reversed, &options.placement);
    set_placement(&mut options.placement, &chosen.placement);
    if reversed != options.placement {
        return Err(Rejection::invalid(
            "placement",
            format!("contradicts that of template {}; remove it", template.name),
        ));
    }
    options.placement.folders = template.settings.folders.keys().cloned().collect();
    if chosen.program.has_image {
        options
            .placement
            .software
            .retain(|name| !name.starts_with(LOCAL_IMAGE_PREFIX));
    }

    if options.is_exclusive() {
        check_exclusive(chosen.on_host_lost, template.manifest.needs)?;
    }
    check_span("idleTimeout", options.idle_timeout)?;
    check_max_duration(Some(template), options.max_duration)?;
    Ok(options)
}

/// Returns the options with the resources and the placement of the template alone.
fn defaults(template: &Template, owner: &User, chosen: &Choices) -> SessionOptions {
    let settings = &template.settings;
    let mut home = chosen.home.clone();
    if chosen.persistent_home.unwrap_or(settings.persistent_home) {
        home.get_or_insert_with(|| (&template.name).into());
    }
    let writable_folders = writable_folders(template, owner);
    let writes_as_member = writable_folders
        .iter()
        .any(|name| settings.folders.get(name) != Some(&Writers::All));
    // A creator who asks for one run does not get a second one from the template.
    let on_host_lost = match chosen.restart {
        Some(RestartPolicy::Never) => chosen.on_host_lost,
        Some(RestartPolicy::OnFailure | RestartPolicy::Always) | None => {
            chosen.on_host_lost.or(settings.on_host_lost)
        }
    };
    let own = &chosen.program;
    let mut template_secrets = settings.secrets.clone();
    template_secrets.retain(|variable, _| !own.env.contains(variable) && !own.secrets.contains_key(variable));
    SessionOptions {
        chosen: chosen.clone(),
        template_version: template.version,
        size: None,
        size_groups: BTreeSet::new(),
        cpu: template.cpu,
        cpu_request: settings.cpu_request.unwrap_or(template.cpu),
        memory: template.memory,
        gpu: settings.gpu,
        writable_folders,
        stop_after: settings.stop_after,
        idle_timeout: chosen.idle_timeout.unwrap_or(settings.idle_timeout),
        max_duration: chosen.max_duration.or(settings.max_duration),
        placement: settings.placement.clone(),
        restart: chosen.restart.or(settings.restart),
        max_restarts: chosen.max_restarts.or(settings.max_restarts),
        on_host_lost,
        home,
        exclusive: chosen.exclusive.unwrap_or(settings.exclusive),
        shared_with: None,
        forbids_exec: settings.forbids_exec,
        is_restricted: settings.allowed.is_some() || writes_as_member,
        lock_id: template.lock_id(),
        binds_home: template.binds_homes(),
        disk: settings.disk,
        template_secrets,
        template_id: template.id,
    }
}

fn writable_folders(template: &Template, owner: &User) -> BTreeSet<String> {
    let names = template.settings.folders.keys();
    names
        .filter(|name| may_write(owner, template, name))
        .cloned()
        .collect()
}

/// Returns the chosen size, or else the first one that the owner may use and that covers her amounts.
fn select_size<'a>(
    template: &'a Template,
    owner: &User,
    defaults: &SessionOptions,
) -> Result<Option<&'a Size>, Rejection> {
    let sizes = &template.settings.sizes;
    let wanted = defaults.chosen.size.as_ref();
    let name = &template.name;
    if sizes.is_empty() && wanted.is_none() {
        return Ok(None);
    }

    let usable = || sizes.iter().filter(|size| may_use_size(owner, &size.groups));
    let mut excesses = Vec::new();
    for size in usable().filter(|size| wanted.is_none_or(|wanted| *wanted == size.name)) {
        match excess(size, defaults) {
            None => return Ok(Some(size)),
            Some(limit) => excesses.push(format!("size {} has at most {limit}", size.name)),
        }
    }
    if !excesses.is_empty() {
        let message = format!(
            "are too large for template {name}: {}; choose less, or another size",
            excesses.join(", ")
        );
        return Err(Rejection::invalid("resources", message));
    }

    let offered = match usable()
        .map(|size| size.name.as_str())
        .collect::<Vec<_>>()
        .join(", ")
    {
        names if names.is_empty() => "no sizes".to_owned(),
        names => format!("these sizes: {names}"),
    };
    let message = format!("template {name} offers user {} {offered}", owner.name);
    if wanted.is_none_or(|wanted| sizes.iter().any(|size| size.name == *wanted)) {
        return Err(Rejection::Forbidden(message));
    }
    Err(Rejection::invalid("size", format!("is unknown; {message}")))
}

/// Returns the first amount of a size that is below what the creator has chosen.
fn excess(size: &Size, defaults: &SessionOptions) -> Option<String> {
    let own = defaults.chosen.resources;
    let cpu = size.resources.cpu.unwrap_or(defaults.cpu);
    if own.cpu > Some(cpu) {
        return Some(format!("{} CPU", Cpu(cpu)));
    }
    let memory = size.resources.memory.unwrap_or(defaults.memory);
    if own.memory > Some(memory) {
        return Some(format!("{} memory", Memory(memory)));
    }
    let gpu = size.resources.gpu.unwrap_or(defaults.gpu);
    if own.gpu > Some(gpu) {
        return Some(format!("{gpu} GPUs"));
    }
    let disk = size.resources.disk?;
    (own.disk > Some(disk)).then(|| format!("{} disk space", Memory(disk)))
}

/// Applies a layer of amounts. Another limit of CPU keeps the proportion of request and limit.
fn set_resources(options: &mut SessionOptions, resources: Resources) {
    if let Some(cpu) = resources.cpu {
        options.cpu_request = match options.cpu {
            0 => cpu,
            old => options.cpu_request.saturating_mul(cpu).div_ceil(old),
        };
        options.cpu = cpu;
    }
    options.cpu_request = resources.cpu_request.unwrap_or(options.cpu_request);
    options.memory = resources.memory.unwrap_or(options.memory);
    options.gpu = resources.gpu.unwrap_or(options.gpu);
    options.disk = resources.disk.or(options.disk);
}

fn set_placement(placement: &mut Placement, layer: &Placement) {
    placement.platform = layer.platform.clone().or(placement.platform.take());
    placement.region = layer.region.clone().or(placement.region.take());
    placement.labels.extend(layer.labels.clone());
    placement.software.extend(layer.software.clone());
}

/// Rejects a maximum duration above that of the template. `None` is unlimited.
pub(super) fn check_max_duration(
    template: Option<&Template>,
    duration: Option<u64>,
) -> Result<(), Rejection> {
    check_span("maxSessionDuration", duration)?;
    match template.and_then(|template| template.settings.max_duration) {
        Some(max) if duration.is_none_or(|duration| duration > max) => Err(Rejection::invalid(
            "maxSessionDuration",
            format!(
                "must be at most {}, the limit of its template",
                HumanDuration(max)
            ),
        )),
        Some(_) | None => Ok(()),
    }
}
