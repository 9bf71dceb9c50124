//! Serves the REST API under `/api/v1`, and health checks, metrics and the API description beside it.
//!
//! - `observe` wraps every request: request id, metrics, panics and error documents.
//! - `crate::request` authenticates it; `crate::api` parses it and checks the fields.
//! - The handler then proposes one operation, or reads the state at one revision. Handlers never change records
//!   themselves.
//! - `view` in the file of each resource converts its record into the API type.

mod agents;
mod backup;
mod browser_access;
mod cluster;
mod commands;
mod console;
mod custom_session;
mod event_limits;
pub(crate) mod event_view;
mod events;
#[cfg(feature = "testing")]
pub(crate) mod fuzzing;
pub(crate) mod handles;
mod health;
mod history;
mod home_jobs;
mod homes;
mod keys;
mod leading_connection;
mod lease_path;
mod lease_prefixes;
mod leases;
mod login;
mod machines;
mod members;
pub(crate) mod metrics;
mod observe;
mod providers;
mod router;
mod save_status;
mod saved_files;
mod secrets;
mod session_timeline;
mod session_update;
mod session_usage;
mod session_view;
mod session_wait;
mod sessions;
mod sharing;
mod sign_in;
mod snapshots;
mod stored_json;
mod template_ports;
mod templates;
mod tokens;
mod users;
mod wait;

use regent_state::{AnyRecord, State};
pub(crate) use router::HttpService;
pub use router::openapi_json;
use serde_json::{Value, json};
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use self::handles::Handles;
use crate::api::openapi;
use crate::{gateway, streams};

/// Returns all routes. `#[utoipa::path]` at each handler declares its path, method and documentation.
fn routes() -> OpenApiRouter<Handles> {
    OpenApiRouter::with_openapi(openapi::base())
        .routes(routes!(login::login))
        .routes(routes!(login::redeem_link))
        .routes(routes!(login::logout))
        .routes(routes!(login::me))
        .routes(routes!(sign_in::providers))
        .routes(routes!(sign_in::jwt))
        .routes(routes!(sign_in::begin))
        .routes(routes!(sign_in::finish))
        .routes(routes!(sign_in::begin_device))
        .routes(routes!(sign_in::poll_device))
        .routes(routes!(sign_in::renew_login))
        .routes(routes!(providers::list))
        .routes(routes!(providers::get, providers::put, providers::delete))
        .routes(routes!(providers::link_accounts))
        .routes(routes!(providers::test_provider))
        .routes(routes!(sessions::list, sessions::create))
        .routes(routes!(sessions::get, sessions::patch, sessions::delete))
        .routes(routes!(sessions::restart))
        .routes(routes!(sessions::hibernate))
        .routes(routes!(sessions::wake))
        .routes(routes!(sessions::heartbeat))
        .routes(routes!(sessions::open))
        .routes(routes!(homes::list))
        .routes(routes!(homes::get, homes::delete))
        .routes(routes!(homes::undelete))
        .routes(routes!(homes::assign))
        .routes(routes!(snapshots::save_home))
        .routes(routes!(snapshots::revert_home))
        .routes(routes!(snapshots::clone_home))
        .routes(routes!(snapshots::delete_snapshot))
        .routes(routes!(snapshots::dismiss_notices))
        .routes(routes!(saved_files::home_history))
        .routes(routes!(saved_files::list_saved_files))
        .routes(routes!(saved_files::export_home))
        .routes(routes!(snapshots::home_key))
        .routes(routes!(session_usage::get))
        .routes(routes!(session_timeline::get))
        .routes(routes!(sharing::share))
        .routes(routes!(sharing::unshare))
        .routes(routes!(streams::port::connect))
        .routes(routes!(streams::log::read))
        .routes(routes!(streams::exec::connect))
        .routes(routes!(streams::files::download, streams::files::upload))
        .routes(routes!(agents::list))
        .routes(routes!(agents::register))
        .routes(routes!(gateway::connect))
        .routes(routes!(streams::agent::connect))
        .routes(routes!(agents::get, agents::delete))
        .routes(routes!(agents::cordon))
        .routes(routes!(agents::uncordon))
        .routes(routes!(agents::drain))
        .routes(routes!(agents::lost))
        .routes(routes!(agents::token))
        .routes(routes!(commands::send))
        .routes(routes!(home_jobs::list_work))
        .routes(routes!(home_jobs::begin_job))
        .routes(routes!(home_jobs::report_job))
        .routes(routes!(home_jobs::read_file, home_jobs::add_file))
        .routes(routes!(commands::list))
        .routes(routes!(commands::get))
        .routes(routes!(commands::cancel))
        .routes(routes!(commands::retry))
        .routes(routes!(leases::list))
        .routes(routes!(leases::get, leases::force_release))
        .routes(routes!(events::watch_lease))
        .routes(routes!(leases::acquire))
        .routes(routes!(leases::renew))
        .routes(routes!(leases::release))
        .routes(routes!(leases::verify))
        .routes(routes!(lease_prefixes::list))
        .routes(routes!(lease_prefixes::set, lease_prefixes::delete))
        .routes(routes!(templates::list, templates::create))
        .routes(routes!(templates::get, templates::put, templates::delete))
        .routes(routes!(secrets::list))
        .routes(routes!(secrets::set, secrets::delete))
        .routes(routes!(users::list, users::create))
        .routes(routes!(users::delete))
        .routes(routes!(users::set_password))
        .routes(routes!(users::set_quota, users::patch_quota))
        .routes(routes!(users::set_role))
        .routes(routes!(users::set_groups))
        .routes(routes!(tokens::list, tokens::create))
        .routes(routes!(tokens::delete))
        .routes(routes!(events::watch))
        .routes(routes!(cluster::get))
        .routes(routes!(cluster::transfer))
        .routes(routes!(backup::recovery_key))
        .routes(routes!(cluster::unfreeze))
        .routes(routes!(cluster::confirm_accounts))
        .routes(routes!(cluster::give_up_store))
        .routes(routes!(history::get))
        .routes(routes!(backup::get))
        .routes(routes!(keys::get_ca))
        .routes(routes!(keys::rotate))
        .routes(routes!(
            browser_access::get,
            browser_access::put,
            browser_access::delete
        ))
        .routes(routes!(
            users::get_default_quota,
            users::set_default_quota,
            users::patch_default_quota
        ))
        .routes(routes!(machines::check))
        .routes(routes!(machines::join))
        .routes(routes!(members::remove))
        .routes(routes!(health::livez))
        .routes(routes!(health::readyz))
        .routes(routes!(health::health))
        .routes(routes!(health::version))
        .routes(routes!(metrics::get))
        .routes(routes!(router::openapi_document))
}

/// Returns a record as events show it: equal on every node, and without secrets.
pub(crate) fn view_in_event(record: &AnyRecord, state: &State) -> Value {
    match record {
        AnyRecord::Session(record) => json!(session_view::view(record, None)),
        AnyRecord::Home(record) => json!(homes::view(record)),
        AnyRecord::Saves(record) => json!(save_status::view(record, None)),
        // They have no events.
        AnyRecord::Repository(_) | AnyRecord::Origin(_) => Value::Null,
        AnyRecord::Agent(record) => without(
            "drain",
            without("activeSessions", json!(agents::view(record, state))),
        ),
        AnyRecord::Command(record) => json!(commands::view(record)),
        // Candidates have events of their own.
        AnyRecord::Lease(record) => json!(leases::view(record, None, [])),
        AnyRecord::Candidate(record) => json!(leases::view_candidate(record)),
        // Clients may store events.
        AnyRecord::Template(record) => json!(templates::view(record, false)),
        AnyRecord::Secret(record) => json!(secrets::view(record)),
        AnyRecord::User(record) => json!(users::view(record)),
        AnyRecord::Token(record) => without("role", json!(tokens::view(record, state))),
        AnyRecord::Member(record) => members::view(record),
        AnyRecord::LeasePrefix(record) => json!(lease_prefixes::view(record)),
        AnyRecord::Provider(record) => json!(providers::view(record).ok()),
        AnyRecord::Restored(record) => cluster::view_restored(record),
        AnyRecord::Cluster(record) => json!({ "clusterId": record.id }),
    }
}

/// Removes a field that is computed from the current state, because an event must be the same on every node.
fn without(field: &str, mut record: Value) -> Value {
    if let Some(record) = record.as_object_mut() {
        record.remove(field);
    }
    record
}
