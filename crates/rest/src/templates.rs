//! Serves `/templates`: manifests from which sessions are created.
//!
//! A manifest has the format of StreamSpace. It is validated and serialized again before it is proposed, so
//! that every stored manifest can be parsed.

mod catalogues;
pub(crate) mod checks;
mod keys;
pub(super) mod parameters;
pub(crate) mod ports;
mod references;
mod room;
pub(crate) mod stored;
pub(super) mod variables;

use std::sync::Arc;

use crate::unchanged::{self, Unchanged};
use axum::http::{HeaderMap, StatusCode};
use axum::response::Response;
use regent_node::api::error::{ApiError, Result};
use regent_node::api::openapi::{ReadProblems, WriteProblems};
use regent_node::api::paging::{Keys, PageQuery};
use regent_node::api::query::{Name, Query, Read};
use regent_node::api::{response, validate};
use regent_node::auth::caller::AuthenticatedCaller;
use regent_node::request::{ReadRequest, ReadView, WriteRequest};
use regent_state::operation::Guarded;
use regent_state::operation::PutTemplate;
use regent_state::record::{self, Timestamp};
use regent_state::{Operation, Permission, RecordKind, Rejection, State};
use regent_types::session::WhenFull;
use regent_types::template::{self as api, Manifest};
use regent_types::{Revision, TemplateName};
use serde::Deserialize;
use serde_json::Value;
use utoipa::IntoParams;

use self::stored::{save_rules, stored, stored_icon, stored_on_host_lost, stored_restart};

const API_VERSION: &str = "stream.space/v1alpha1";
const KIND: &str = "Template";
/// Length of the name of a container runtime, as for names of Kubernetes objects.
const MAX_RUNTIME_BYTES: usize = 253;
/// Entries in each list of a manifest: command, arguments, variables, ports and volume mounts.
const MAX_ITEMS: usize = 128;
/// Length of one entry in bytes: an argument, a variable's value, a mount path.
const MAX_ITEM_BYTES: usize = 8 << 10;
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
    let bytes = |template: &&Arc<record::Template>| {
        (template.manifest.text.len() + template.settings.icon_bytes()) as u64
    };
    let (records, total, next_cursor) = page.take(None, records, key, bytes);
    let templates = records
        .into_iter()
        .filter_map(|template| view_for_caller(&snapshot, template))
        .collect();
    Ok(snapshot.json(&api::TemplateList {
        templates,
        total,
        next_cursor,
    }))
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
    Ok(snapshot.record(record.changed, &body))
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

/// Delete a template
///
/// Existing sessions keep their copy of the manifest. Requires the role operator.
#[utoipa::path(delete, path = "/api/v1/templates/{name}", tag = "templates", operation_id = "deleteTemplate",
    params(("name" = TemplateName, Path, description = "Template name"), Unchanged),
    responses((status = 204, description = "The template was deleted"), WriteProblems))]
pub(super) async fn delete(
    Name(name): Name<TemplateName>,
    Query(query): Query<Unchanged>,
    request: WriteRequest,
) -> Result<Response> {
    let done = unchanged::propose(&request, Guarded::DeleteTemplate { name }, query.unchanged_since).await?;
    Ok(response::no_content(done.revision))
}

/// Converts a template without the values and the sizes that are not for the caller.
fn view_for_caller(snapshot: &ReadView, record: &record::Template) -> Option<api::Template> {
    let mut shown = view(record, snapshot.may(Permission::ReadTemplateVariables))?;
    if let Some(users) = &mut shown.manifest.spec.allowed_users
        && let Some(allowed) = &record.settings.allowed
    {
        users.retain(|name| !allowed.excludes_namesake(name, snapshot.state()));
    }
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
        if shown.unavailable.is_some() && !snapshot.may(Permission::DiagnoseAgents) {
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

fn is_object_name(name: &str) -> bool {
    name.len() <= MAX_RUNTIME_BYTES
        && name.starts_with(|c: char| c.is_ascii_alphanumeric())
        && name
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || "._-".contains(c))
}

pub(crate) fn check_count(field: &str, count: usize) -> Result<()> {
    if count > MAX_ITEMS {
        return Err(ApiError::field(
            field,
            format!("must have at most {MAX_ITEMS} entries"),
        ));
    }
    Ok(())
}

/// Checks text that is passed to `execve` or to a runtime's API, neither of which accepts NUL bytes.
pub(crate) fn check_text(field: &str, text: &str) -> Result<()> {
    if text.len() > MAX_ITEM_BYTES || text.contains('\0') {
        return Err(ApiError::field(
            field,
            format!("must have at most {MAX_ITEM_BYTES} bytes and no NUL byte"),
        ));
    }
    Ok(())
}
