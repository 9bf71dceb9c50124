//! Serves the REST API under `/api/v1`, and health checks, metrics and the API description beside it.
//!
//! - `observe` wraps every request: request id, metrics, panics and error documents.
//! - `regent_node::request` authenticates it; `regent_node::api` parses it and checks the fields.
//! - The handler then proposes one operation, or reads the state at one revision. Handlers never change records
//!   themselves.
//! - `view` in the file of each resource converts its record into the API type.

#![allow(
    missing_docs,
    reason = "only the crates of a node use this one, and most names say everything"
)]

mod agents;
mod cluster;
mod commands;
mod console;
pub mod events;
#[cfg(feature = "testing")]
#[doc(hidden)]
pub mod fuzzing;
pub mod handles;
mod health;
mod homes;
mod leases;
mod login;
pub mod metrics;
mod observe;
mod providers;
mod rollouts;
mod router;
mod search;
mod secrets;
mod sessions;
mod sign_in;
pub mod status;
mod templates;
mod tokens;
mod unchanged;
mod users;
mod wait;

use regent_node::api::openapi;
use regent_node::gateway;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use self::handles::Handles;
pub use self::router::{HttpService, openapi_json};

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
        .routes(routes!(homes::snapshots::save_home))
        .routes(routes!(homes::snapshots::revert_home))
        .routes(routes!(homes::snapshots::clone_home))
        .routes(routes!(homes::snapshots::delete_snapshot))
        .routes(routes!(homes::snapshots::dismiss_notices))
        .routes(routes!(homes::history::home_history))
        .routes(routes!(homes::history::list_saved_files))
        .routes(routes!(homes::history::export_home))
        .routes(routes!(homes::snapshots::home_key))
        .routes(routes!(sessions::usage::get))
        .routes(routes!(sessions::timeline::get))
        .routes(routes!(sessions::sharing::share))
        .routes(routes!(sessions::sharing::unshare))
        .routes(routes!(regent_session_streams::port::connect))
        .routes(routes!(regent_session_streams::log::read))
        .routes(routes!(regent_session_streams::exec::connect))
        .routes(routes!(
            regent_session_streams::files::download,
            regent_session_streams::files::upload
        ))
        .routes(routes!(agents::list))
        .routes(routes!(agents::register))
        .routes(routes!(gateway::connect))
        .routes(routes!(regent_session_streams::agent::connect))
        .routes(routes!(agents::get, agents::delete))
        .routes(routes!(agents::cordon))
        .routes(routes!(agents::uncordon))
        .routes(routes!(agents::drain))
        .routes(routes!(agents::lost))
        .routes(routes!(agents::token))
        .routes(routes!(commands::send))
        .routes(routes!(regent_save_stores::jobs::list_work))
        .routes(routes!(regent_save_stores::jobs::begin_job))
        .routes(routes!(regent_save_stores::jobs::report_job))
        .routes(routes!(
            regent_save_stores::jobs::read_file,
            regent_save_stores::jobs::add_file
        ))
        .routes(routes!(commands::list))
        .routes(routes!(commands::get, commands::delete))
        .routes(routes!(commands::cancel))
        .routes(routes!(commands::retry))
        .routes(routes!(rollouts::list, rollouts::start))
        .routes(routes!(rollouts::get, rollouts::delete))
        .routes(routes!(rollouts::agents))
        .routes(routes!(rollouts::cancel))
        .routes(routes!(rollouts::retry))
        .routes(routes!(leases::list))
        .routes(routes!(leases::get, leases::force_release))
        .routes(routes!(events::watch_lease))
        .routes(routes!(leases::acquire))
        .routes(routes!(leases::renew))
        .routes(routes!(leases::release))
        .routes(routes!(leases::verify))
        .routes(routes!(leases::prefixes::list))
        .routes(routes!(leases::prefixes::set, leases::prefixes::delete))
        .routes(routes!(templates::list, templates::create))
        .routes(routes!(templates::get, templates::put, templates::delete))
        .routes(routes!(secrets::list))
        .routes(routes!(secrets::set, secrets::delete))
        .routes(routes!(users::list, users::create))
        .routes(routes!(users::patch, users::delete))
        .routes(routes!(users::set_password))
        .routes(routes!(users::set_quota, users::patch_quota))
        .routes(routes!(users::set_role))
        .routes(routes!(users::set_groups))
        .routes(routes!(tokens::list, tokens::create))
        .routes(routes!(tokens::delete))
        .routes(routes!(events::watch))
        .routes(routes!(cluster::get))
        .routes(routes!(cluster::transfer))
        .routes(routes!(cluster::backup::recovery_key))
        .routes(routes!(cluster::unfreeze))
        .routes(routes!(cluster::confirm_accounts))
        .routes(routes!(cluster::give_up_store))
        .routes(routes!(cluster::metric_history::get))
        .routes(routes!(cluster::backup::get))
        .routes(routes!(cluster::keys::get_ca))
        .routes(routes!(cluster::keys::rotate))
        .routes(routes!(
            cluster::browser_access::get,
            cluster::browser_access::put,
            cluster::browser_access::delete
        ))
        .routes(routes!(
            users::get_default_quota,
            users::set_default_quota,
            users::patch_default_quota
        ))
        .routes(routes!(cluster::budget::get, cluster::budget::set))
        .routes(routes!(cluster::machines::check))
        .routes(routes!(cluster::machines::join))
        .routes(routes!(cluster::members::remove))
        .routes(routes!(health::livez))
        .routes(routes!(health::readyz))
        .routes(routes!(health::health))
        .routes(routes!(health::version))
        .routes(routes!(metrics::get))
        .routes(routes!(router::openapi_document))
}
