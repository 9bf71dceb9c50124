//! Serves `/templates`: manifests from which sessions are created.
//!
//! A manifest has the format of StreamSpace. It is validated and serialized again before it is proposed, so
//! that every stored manifest can be parsed.

mod catalogues;
mod keys;
pub(super) mod parameters;
pub(crate) mod ports;
mod references;
mod room;
pub(super) mod variables;

use std::sync::Arc;

use axum::http::{HeaderMap, StatusCode};
use axum::response::Response;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use regent_node::api::error::{ApiError, Result};
use regent_node::api::openapi::{ReadProblems, WriteProblems};
use regent_node::api::paging::{Keys, PageQuery};
use regent_node::api::query::{Name, NoQuery, Query, Read};
use regent_node::api::{response, validate};
use regent_node::auth::caller::AuthenticatedCaller;
use regent_node::request::{ReadRequest, ReadView, WriteRequest};
use regent_state::limits::{MAX_TEXT, MIN_SAVE_INTERVAL_MS};
use regent_state::operation::PutTemplate;
use regent_state::record::{self, Timestamp};
use regent_state::{Operation, Permission, RecordKind, Rejection, State};
use regent_types::image::ImageReference;
use regent_types::session::{HostLostPolicy, RestartPolicy, WhenFull};
use regent_types::template::{self as api, HealthCheck, Manifest, Network};
use regent_types::{Revision, TemplateName};
use serde::Deserialize;
use serde_json::Value;
use utoipa::IntoParams;

const API_VERSION: &str = "stream.space/v1alpha1";
const KIND: &str = "Template";
/// Entries in each list of a manifest: command, arguments, variables, ports and volume mounts.
const MAX_ITEMS: usize = 128;
/// Length of one entry in bytes: an argument, a variable's value, a mount path.
const MAX_ITEM_BYTES: usize = 8 << 10;
/// Limits of the durations in a health check, in milliseconds.
const MIN_CHECK_MS: u64 = 100;
const MAX_CHECK_MS: u64 = 24 * 3_600_000;
/// Length of a manifest in bytes. Every session stores a copy.
const MAX_MANIFEST_BYTES: usize = 64 << 10;
/// Bytes of icons and manifests after which a page of templates ends.
const MAX_PAGE_BYTES: usize = 2 << 20;
/// Minimum size of `/dev/shm` in bytes. A smaller number probably lacks its unit.
const MIN_SHM_BYTES: u64 = 1 << 20;
/// Length of the name of a container runtime, as for names of Kubernetes objects.
const MAX_RUNTIME_BYTES: usize = 253;
/// Default CPU of a session in thousandths of a core.
const DEFAULT_CPU: u64 = 500;
/// Default memory of a session in bytes.
const DEFAULT_MEMORY: u64 = 512 << 20;

/// Query parameters of a write.
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
#[into_params(parameter_in = Query)]
pub(super) struct WriteQuery {
    /// Check the manifest and answer as usual, but store nothing.
    #[serde(default)]
    dry_run: bool,
}

/// List templates
///
/// Sorted by template name. Users see only the templates that they may use. Only operators see the values of environment variables.
/// A page ends before `limit` if its manifests and icons have 2 MiB.
#[utoipa::path(get, path = "/api/v1/templates", tag = "templates", operation_id = "listTemplates",
    params(PageQuery),
    responses((status = 200, description = "One page", body = api::TemplateList), ReadProblems))]
pub(super) async fn list(request: ReadRequest, Query(query): Query<PageQuery>) -> Result<Response> {
    let page = query.page("templates")?;
    let snapshot = request.view(query.read()).await?;
    let templates = snapshot.state().templates();
    let records = |keys: Keys<'_>| {
        let found = templates.range::<_, str>(keys).map(|(_, template)| template);
        found.filter(|template| snapshot.may(Permission::UseTemplate(template)))
    };
    let key = |template: &&Arc<record::Template>| template.name.to_string();
    let mut bytes = 0;
    let fitting = page.take(records, key).0.into_iter().take_while(|template| {
        bytes += template.manifest.text.len() + template.settings.icon_bytes();
        bytes <= MAX_PAGE_BYTES
    });
    let page = page.shortened(fitting.count());
    let (records, total, next_cursor) = page.take(records, key);
    let templates = records
        .into_iter()
        .filter_map(|template| view_for_caller(&snapshot, template))
        .collect();
    Ok(response::json(
        StatusCode::OK,
        snapshot.revision(),
        &api::TemplateList {
            templates,
            total,
            next_cursor,
        },
    ))
}

/// Get a template
///
/// Answers 404 if the caller may not use it. Only operators see the values of environment variables.
#[utoipa::path(get, path = "/api/v1/templates/{name}", tag = "templates", operation_id = "getTemplate",
    params(("name" = TemplateName, Path, description = "Template name"), Read),
    responses((status = 200, description = "The template", body = api::Template), ReadProblems))]
pub(super) async fn get(
    request: ReadRequest,
    Name(name): Name<TemplateName>,
    Query(read): Query<Read>,
) -> Result<Response> {
    let snapshot = request.view(read).await?;
    let record = find_usable(snapshot.state(), &snapshot.caller, &name)?;
    let body = view_for_caller(&snapshot, record)
        .ok_or_else(|| ApiError::internal("the stored manifest cannot be parsed"))?;
    Ok(response::record(
        StatusCode::OK,
        snapshot.revision(),
        record.changed,
        &body,
    ))
}

/// Returns a template. Answers 404 also if the caller may not use it.
pub(super) fn find_usable<'a>(
    state: &'a State,
    caller: &AuthenticatedCaller,
    name: &TemplateName,
) -> Result<&'a Arc<record::Template>> {
    let usable = state
        .template(name)
        .filter(|template| caller.may(state, Permission::UseTemplate(template)));
    usable.ok_or_else(|| {
        let noun = RecordKind::Template;
        let name = name.to_string();
        ApiError::from(Rejection::NotFound { noun, name }).at(state.revision())
    })
}

/// Create a template
///
/// Answers 409 if a template with this name exists. Treats unknown keys as `PUT` does. Requires the role operator.
#[utoipa::path(post, path = "/api/v1/templates", tag = "templates", operation_id = "createTemplate",
    request_body = Manifest,
    params(WriteQuery, ("Idempotency-Key" = Option<String>, Header, nullable = false, pattern = "^[!-~][ -~]{0,127}$", description = "Makes retries safe: for 24 h, the same key returns the original result")),
    responses((status = 201, description = "The template", body = api::Template), WriteProblems))]
pub(super) async fn create(Query(query): Query<WriteQuery>, request: WriteRequest) -> Result<Response> {
    put_manifest(&request, submitted(&request)?, true, None, query.dry_run).await
}

/// Create or replace a template
///
/// Answers 400 for an unknown key. Some keys of Kubernetes and StreamSpace only give a warning. `null` means absent, but
/// is an error for a key that restricts sessions. Requires the role operator.
#[utoipa::path(put, path = "/api/v1/templates/{name}", tag = "templates", operation_id = "applyTemplate",
    request_body = Manifest,
    params(("name" = TemplateName, Path, description = "Template name; must match `metadata.name`"), WriteQuery,
        ("If-Match" = Option<String>, Header, nullable = false, description = "`ETag` of an earlier response. Answers 412 if the record has changed since")),
    responses((status = 200, description = "The template was replaced", body = api::Template),
        (status = 201, description = "The template was created", body = api::Template), WriteProblems))]
pub(super) async fn put(
    Name(name): Name<TemplateName>,
    Query(query): Query<WriteQuery>,
    request: WriteRequest,
) -> Result<Response> {
    let submitted = submitted(&request)?;
    let metadata = &submitted.manifest.metadata;
    if metadata.name != name {
        return Err(ApiError::field(
            "metadata.name",
            format!("must be {name}, the name in the path"),
        ));
    }
    let if_match = request.if_match()?.or(metadata.revision);
    put_manifest(&request, submitted, false, if_match, query.dry_run).await
}

/// The manifest of a request, with the warnings about it.
struct Submitted {
    manifest: Manifest,
    warnings: Vec<String>,
}

fn submitted(request: &WriteRequest) -> Result<Submitted> {
    request.authorize(Permission::ChangeTemplate)?;
    let given: Value = request.json()?;
    let mut cleaned = given.clone();
    let mut warnings = keys::check(&mut cleaned)?;
    let mut manifest: Manifest = if cleaned == given {
        // Only the text shows a repeated key.
        request.json()?
    } else {
        regent_node::api::body::parse(&HeaderMap::new(), cleaned.to_string().as_bytes())?
    };
    warnings.extend(catalogues::adapt(&mut manifest.spec));
    Ok(Submitted { manifest, warnings })
}

async fn put_manifest(
    request: &WriteRequest,
    Submitted {
        mut manifest,
        warnings,
    }: Submitted,
    create_only: bool,
    if_match: Option<Revision>,
    dry_run: bool,
) -> Result<Response> {
    manifest.metadata.revision = None;
    let icon = stored_icon(&std::mem::take(&mut manifest.spec.icon))?;
    let stored = stored(&manifest)?;
    let spec = &manifest.spec;
    parameters::check(spec)?;
    references::check(spec)?;
    let stop_timeouts = std::time::Duration::from_secs(1)..=api::MAX_STOP_TIMEOUT;
    if spec
        .stop_timeout
        .is_some_and(|time| !stop_timeouts.contains(&time.duration()))
    {
        return Err(ApiError::field("spec.stopTimeout", "must be between 1s and 1m"));
    }
    let resources = room::resources("spec.defaultResources", &spec.default_resources, DEFAULT_CPU)?;
    let cpu = resources.cpu.unwrap_or(DEFAULT_CPU);
    let operation = PutTemplate {
        name: manifest.metadata.name.clone(),
        manifest: stored,
        cpu,
        memory: resources.memory.unwrap_or(DEFAULT_MEMORY),
        create_only,
        if_match,
        settings: record::TemplateSettings {
            has_parameters: !spec.parameters.is_empty(),
            disk: resources.disk,
            cpu_request: resources.cpu_request,
            gpu: resources.gpu.unwrap_or_default(),
            stop_after: validate::span("spec.stopAfter", spec.stop_after)?,
            max_duration: validate::span("spec.maxSessionDuration", spec.max_session_duration)?,
            queues: spec.when_full == Some(WhenFull::Queue),
            placement: room::placement(spec)?,
            sizes: room::sizes(spec, cpu)?,
            folders: room::folders(spec)?,
            persistent_home: spec.persistent_home == Some(true),
            idle_timeout: validate::span("spec.idleTimeout", spec.idle_timeout)?,
            restart: spec.restart.map(stored_restart),
            max_restarts: spec.max_restarts,
            on_host_lost: spec.on_host_lost.map(stored_on_host_lost),
            exclusive: spec.exclusive == Some(true),
            allowed: room::audience(spec)?,
            forbids_exec: spec.allow_exec == Some(false),
            saves: save_rules(spec)?.map(Box::new),
            icon: icon.map(Into::into),
            secrets: variables::secrets_of(spec)?,
        },
    };
    let body = |template: &record::Template| {
        let body = view(template, true).map(|view| api::Template { warnings, ..view });
        body.ok_or_else(|| ApiError::internal("the stored manifest cannot be parsed"))
    };
    if dry_run {
        let current = request.api.read().await?;
        let now = request.api.node().cluster_now();
        request
            .caller
            .revalidate(&current.state, now)?
            .authorize(&current.state, Permission::ChangeTemplate)?;
        let template = operation.template(&current.state, Timestamp(now));
        let mut template = template.map_err(|rejection| ApiError::from(rejection).at(current.revision))?;
        // The result is as recent as the manifest of the request.
        template.changed = if_match.unwrap_or_default();
        let status = match current.state.template(&template.name) {
            Some(_) => StatusCode::OK,
            None => StatusCode::CREATED,
        };
        return Ok(response::json(status, current.revision, &body(&template)?));
    }
    let done = request
        .propose(Operation::PutTemplate(Box::new(operation)))
        .await?;
    let template = done.record::<record::Template>()?;
    Ok(response::record(
        done.status(),
        done.revision,
        template.changed,
        &body(template)?,
    ))
}

fn save_rules(spec: &api::ManifestSpec) -> Result<Option<record::SaveRules>> {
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
fn stored_icon(url: &str) -> Result<Option<String>> {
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

/// Delete a template
///
/// Existing sessions keep their copy of the manifest. Requires the role operator.
#[utoipa::path(delete, path = "/api/v1/templates/{name}", tag = "templates", operation_id = "deleteTemplate",
    params(("name" = TemplateName, Path, description = "Template name")),
    responses((status = 204, description = "The template was deleted"), WriteProblems))]
pub(super) async fn delete(
    Name(name): Name<TemplateName>,
    Query(NoQuery {}): Query<NoQuery>,
    request: WriteRequest,
) -> Result<Response> {
    let done = request.propose(Operation::DeleteTemplate { name }).await?;
    Ok(response::no_content(done.revision))
}

/// Validates a manifest and converts it for the state.
pub(super) fn stored(manifest: &Manifest) -> Result<record::Manifest> {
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

/// Rejects a manifest that no runtime could start or that is ambiguous. The error names the field.
fn check(manifest: &Manifest) -> Result<()> {
    let spec = &manifest.spec;
    if manifest.api_version != API_VERSION {
        return Err(ApiError::field("apiVersion", format!("must be {API_VERSION}")));
    }
    if manifest.kind != KIND {
        return Err(ApiError::field("kind", format!("must be {KIND}")));
    }
    validate::labels("metadata.labels", &manifest.metadata.labels)?;
    if spec.base_image.is_empty() && spec.command.is_empty() {
        return Err(ApiError::field(
            "spec",
            "requires `baseImage`, or `command` to run a process without an image",
        ));
    }
    check_count("spec.allowedNetworks", spec.allowed_networks.len())?;
    if !spec.allowed_networks.is_empty() && matches!(spec.network, Some(Network::Outbound | Network::None)) {
        return Err(ApiError::field(
            "spec.allowedNetworks",
            "has an effect only with `network: public` or `restricted`; use `restricted` to allow nothing else",
        ));
    }
    check_count("spec.allowedImages", spec.allowed_images.len())?;
    if !spec.base_image.is_empty() {
        check_image("spec.baseImage", &spec.base_image)?;
    }
    if spec
        .security
        .runtime
        .as_deref()
        .is_some_and(|name| !is_object_name(name))
    {
        let message = format!(
            "must be a name such as runsc: up to {MAX_RUNTIME_BYTES} letters, digits, `.`, `_` or `-`"
        );
        return Err(ApiError::field("spec.security.runtime", message));
    }
    if spec.security.start_as_root == Some(true) && spec.security.run_as_user.is_some_and(|user| user != 0) {
        return Err(ApiError::field(
            "spec.security.startAsRoot",
            "contradicts `runAsUser`: remove one of them",
        ));
    }
    if spec.shm_size.is_some_and(|size| size.0 < MIN_SHM_BYTES) {
        return Err(ApiError::field("spec.shmSize", "must be at least 1Mi"));
    }
    check_count("spec.tags", spec.tags.len())?;
    check_count("spec.command", spec.command.len())?;
    check_count("spec.args", spec.args.len())?;
    check_count("spec.env", spec.env.len())?;
    check_count("spec.ports", spec.ports.len())?;
    check_count("spec.volumeMounts", spec.volume_mounts.len())?;
    if spec.command.first().is_some_and(String::is_empty) {
        return Err(ApiError::field("spec.command[0]", "must not be empty"));
    }
    for (n, word) in spec.command.iter().enumerate() {
        check_text(&format!("spec.command[{n}]"), word)?;
    }
    for (n, word) in spec.args.iter().enumerate() {
        check_text(&format!("spec.args[{n}]"), word)?;
    }
    for (n, env) in spec.env.iter().enumerate() {
        let field = format!("spec.env[{n}]");
        if env.name.is_empty() || env.name.contains('=') {
            return Err(ApiError::field(
                format!("{field}.name"),
                "must not be empty or contain `=`",
            ));
        }
        check_text(&format!("{field}.name"), &env.name)?;
        check_text(&format!("{field}.value"), &env.value)?;
    }
    crate::templates::ports::check(spec)?;
    check_pod(spec)?;
    for (n, mount) in spec.volume_mounts.iter().enumerate() {
        if !mount.mount_path.starts_with('/') {
            return Err(ApiError::field(
                format!("spec.volumeMounts[{n}].mountPath"),
                "must be an absolute path",
            ));
        }
        check_text(&format!("spec.volumeMounts[{n}].mountPath"), &mount.mount_path)?;
    }
    match &spec.health_check {
        Some(check) => check_health_check(check, !spec.ports.is_empty()),
        None => Ok(()),
    }
}

/// Checks the outline of the settings for Kubernetes. The agent checks the resulting pod, because it has the permissions.
fn check_pod(spec: &api::ManifestSpec) -> Result<()> {
    if spec.base_image.is_empty() && (!spec.pod_template.is_empty() || spec.storage_class.is_some()) {
        return Err(ApiError::field(
            "spec.baseImage",
            "is required with `podTemplate` and `storageClass`",
        ));
    }
    if spec
        .storage_class
        .as_deref()
        .is_some_and(|name| !is_object_name(name))
    {
        return Err(ApiError::field(
            "spec.storageClass",
            "must be the name of a storage class",
        ));
    }
    for (key, value) in &spec.pod_template {
        if !matches!(key.as_str(), "metadata" | "spec") || !value.is_object() {
            return Err(ApiError::field(
                "spec.podTemplate",
                "takes only the objects `metadata` and `spec`, as a pod has them",
            ));
        }
        validate::json("spec.podTemplate", value)?;
    }
    Ok(())
}

fn check_health_check(check: &HealthCheck, has_ports: bool) -> Result<()> {
    let invalid =
        |field: &str, message: &str| Err(ApiError::field(format!("spec.healthCheck{field}"), message));
    let port = match (&check.http, &check.tcp, &*check.command) {
        (Some(http), None, []) => Some((".http.port", http.port)),
        (None, Some(tcp), []) => Some((".tcp.port", tcp.port)),
        (None, None, [program, ..]) if !program.is_empty() => None,
        _ => return invalid("", "requires exactly one of `http`, `tcp` and `command`"),
    };
    match port {
        Some((field, Some(0))) => return invalid(field, "must be from 1 to 65535"),
        Some((field, None)) if !has_ports => {
            return invalid(field, "is required, because the template has no ports");
        }
        _ => {}
    }
    let is_path = |path: &str| {
        path.starts_with('/') && path.len() <= MAX_ITEM_BYTES && path.bytes().all(|b| b.is_ascii_graphic())
    };
    if !check
        .http
        .iter()
        .flat_map(|http| &http.path)
        .all(|path| is_path(path))
    {
        return invalid(
            ".http.path",
            "must start with `/`; encode spaces and other special characters with `%`",
        );
    }
    check_count("spec.healthCheck.command", check.command.len())?;
    for (n, word) in check.command.iter().enumerate() {
        check_text(&format!("spec.healthCheck.command[{n}]"), word)?;
    }
    for (field, span, min) in [
        (".interval", check.interval, MIN_CHECK_MS),
        (".timeout", check.timeout, MIN_CHECK_MS),
        (".startPeriod", check.start_period, 0),
    ] {
        if span.is_some_and(|span| !(min..=MAX_CHECK_MS).contains(&span.millis())) {
            return invalid(field, &format!("must be from {min}ms to 24h"));
        }
    }
    if check.failures == Some(0) {
        return invalid(".failures", "must be at least 1");
    }
    Ok(())
}

pub(super) fn stored_restart(policy: RestartPolicy) -> record::RestartPolicy {
    match policy {
        RestartPolicy::Never | RestartPolicy::Unknown => record::RestartPolicy::Never,
        RestartPolicy::OnFailure => record::RestartPolicy::OnFailure,
        RestartPolicy::Always => record::RestartPolicy::Always,
    }
}

pub(super) fn stored_on_host_lost(policy: HostLostPolicy) -> record::HostLostPolicy {
    match policy {
        HostLostPolicy::Wait | HostLostPolicy::Unknown => record::HostLostPolicy::Wait,
        HostLostPolicy::Replace => record::HostLostPolicy::Replace,
        HostLostPolicy::Restore => record::HostLostPolicy::Restore,
    }
}

pub(super) fn check_image(field: &str, image: &str) -> Result<()> {
    let parsed = image.parse::<ImageReference>();
    parsed
        .map(drop)
        .map_err(|error| ApiError::field(field, error.to_string()))
}

fn is_object_name(name: &str) -> bool {
    name.len() <= MAX_RUNTIME_BYTES
        && name.starts_with(|c: char| c.is_ascii_alphanumeric())
        && name
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || "._-".contains(c))
}

pub(super) fn check_count(field: &str, count: usize) -> Result<()> {
    if count > MAX_ITEMS {
        return Err(ApiError::field(
            field,
            format!("must have at most {MAX_ITEMS} entries"),
        ));
    }
    Ok(())
}

/// Checks text that is passed to `execve` or to a runtime's API, neither of which accepts NUL bytes.
pub(super) fn check_text(field: &str, text: &str) -> Result<()> {
    if text.len() > MAX_ITEM_BYTES || text.contains('\0') {
        return Err(ApiError::field(
            field,
            format!("must have at most {MAX_ITEM_BYTES} bytes and no NUL byte"),
        ));
    }
    Ok(())
}

/// Converts a template without the values and the sizes that are not for the caller.
fn view_for_caller(snapshot: &ReadView, record: &record::Template) -> Option<api::Template> {
    let mut shown = view(record, snapshot.may(Permission::ReadTemplateVariables))?;
    if let Some(user) = snapshot
        .caller
        .user()
        .ok()
        .and_then(|name| snapshot.state().user(name))
    {
        let usable = || {
            record
                .settings
                .sizes
                .iter()
                .filter(|size| regent_state::policy::may_use_size(user, &size.groups))
        };
        shown
            .manifest
            .spec
            .sizes
            .retain(|size| usable().any(|usable| usable.name == size.name));
        shown.unavailable = snapshot.state().unavailability(record, user);
        if shown.unavailable.is_some() && !snapshot.may(Permission::ListAgents) {
            shown.unavailable = Some("no machine can run it for you; ask an operator".to_owned());
        } else if let Some((reason, advice)) = shown
            .unavailable
            .as_mut()
            .zip(installation(snapshot.state(), record))
        {
            *reason = format!("{reason}; {advice}");
        }
    }
    Some(shown)
}

/// Returns advice for operators if an agent lacks a program that a template requires.
pub(super) fn installation(state: &regent_state::State, template: &record::Template) -> Option<String> {
    let required = &template.settings.placement.software;
    let missing = state.agents().values().filter_map(|agent| agent.missing.as_ref());
    missing
        .flat_map(|missing| missing.intersection(required))
        .find(|name| !name.starts_with(api::LOCAL_IMAGE_PREFIX))?;
    let name = &template.name;
    Some(format!(
        "if the template is a shipped one, run `sudo regent template install {name}` there"
    ))
}

/// Converts a template. Returns `None` if the stored manifest cannot be parsed, which validation prevents.
pub(super) fn view(record: &record::Template, shows_values: bool) -> Option<api::Template> {
    let mut manifest: Manifest = serde_json::from_str(&record.manifest.text).ok()?;
    manifest.metadata.revision = Some(record.changed).filter(|revision| revision.0 > 0);
    manifest.spec.icon = record.settings.icon.as_deref().unwrap_or_default().into();
    if !shows_values {
        manifest.spec.pod_template.clear();
        for variable in &mut manifest.spec.env {
            variable.value.clear();
        }
    }
    Some(api::Template {
        name: record.name.clone(),
        built_in: record.built_in,
        manifest,
        created_at: record.created_at.into(),
        updated_at: record.updated_at.into(),
        warnings: Vec::new(),
        unavailable: None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rejection_of(manifest: &str) -> String {
        let manifest: Manifest = serde_json::from_str(manifest).unwrap();
        format!("{:?}", check(&manifest).unwrap_err())
    }

    #[test]
    fn streamspace_manifest_is_accepted() {
        let manifest = r#"{"apiVersion":"stream.space/v1alpha1","kind":"Template",
            "metadata":{"name":"firefox-browser","namespace":"streamspace"},
            "spec":{"baseImage":"lscr.io/linuxserver/firefox:latest","ports":[{"name":"vnc","containerPort":3000}],
            "env":[{"name":"PUID","value":"1000"}],"volumeMounts":[{"name":"user-home","mountPath":"/config"}],
            "defaultResources":{"memory":"2Gi","cpu":"1000m"},"vnc":{"enabled":true,"port":3000,"protocol":"http"}}}"#;
        check(&serde_json::from_str(manifest).unwrap()).unwrap();
    }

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

    #[test]
    fn invalid_manifest_is_rejected_with_its_field() {
        let spec = |spec: &str| format!(r#"{{"metadata":{{"name":"t"}},"spec":{spec}}}"#);
        assert!(rejection_of(&spec("{}")).contains("baseImage"));
        assert!(rejection_of(&spec(r#"{"command":[""]}"#)).contains("spec.command[0]"));
        assert!(rejection_of(&spec(r#"{"command":["a"],"args":["\u0000"]}"#)).contains("spec.args[0]"));
        assert!(
            rejection_of(&spec(r#"{"command":["a"],"env":[{"name":"A=B","value":""}]}"#))
                .contains("spec.env[0].name")
        );
        assert!(rejection_of(&spec(r#"{"baseImage":"../info?"}"#)).contains("spec.baseImage"));
        let path = r#"{"baseImage":"a","security":{"runtime":"/bin/sh"}}"#;
        assert!(rejection_of(&spec(path)).contains("spec.security.runtime"));
        let twice = r#"{"command":["a"],"ports":[{"containerPort":1},{"containerPort":1}]}"#;
        assert!(rejection_of(&spec(twice)).contains("spec.ports[1]"));
        for (check, field) in [
            ("{}", "exactly one"),
            (r#"{"tcp":{"port":1},"command":["a"]}"#, "exactly one"),
            (r#"{"tcp":{}}"#, "tcp.port"),
            (r#"{"http":{"port":1,"path":"/a b"}}"#, "http.path"),
            (r#"{"command":["a"],"interval":"1ms"}"#, "interval"),
            (r#"{"command":["a"],"failures":0}"#, "failures"),
        ] {
            let manifest = spec(&format!(r#"{{"command":["a"],"healthCheck":{check}}}"#));
            assert!(rejection_of(&manifest).contains(field), "{check}");
        }
        assert!(
            rejection_of(r#"{"kind":"Pod","metadata":{"name":"t"},"spec":{"command":["a"]}}"#)
                .contains("kind")
        );
    }
}
