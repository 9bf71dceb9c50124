//! Defines the routes of a node, and the errors for unknown ones.
//!
//! `#[utoipa::path]` at each handler declares its path, method and documentation. The list below serves the
//! handler and adds it to the OpenAPI document.

use std::sync::{Arc, OnceLock};

use axum::Router;
use axum::extract::Request;
use axum::http::header;
use axum::middleware::from_fn_with_state;
use axum::response::{IntoResponse, Response};
use futures::FutureExt as _;
use regent_types::Code;
use tower::Service as _;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use super::observe::{RequestObserver, observe};
use super::{
    agents, auth, backup, cluster, commands, console, events, health, history, lease_path, lease_prefixes,
    leases, members, metrics, openapi, sessions, templates, tokens, users,
};
use crate::api_error::{ApiError, Result};
use crate::app::AppState;
use crate::streams::browser::BrowserAccess;
use crate::{gateway, streams};

/// Answers all HTTP requests of a node.
pub(crate) struct HttpService {
    app: AppState,
    router: Router,
    browser: Option<BrowserAccess>,
}

impl HttpService {
    pub(crate) fn new(app: AppState) -> Self {
        // The document takes megabytes of memory, and few nodes are asked for it.
        let (routes, document) = routes().split_for_parts();
        let observer = Arc::new(RequestObserver::new(&app, &document));
        drop(document);
        let router = routes
            .merge(console::routes())
            .fallback(no_route)
            .method_not_allowed_fallback(no_method)
            .layer(from_fn_with_state(observer, observe))
            .with_state(app.clone());
        let browser = BrowserAccess::new(&app);
        Self { app, router, browser }
    }

    /// Answers a request. Requests to sessions bypass the router, which would change their paths and headers.
    pub(crate) async fn respond(&self, request: Request) -> Response {
        let route = |mut request| {
            lease_path::encode(&mut request);
            self.router.clone().call(request).map(IntoResponse::into_response)
        };
        let api = |request| console::allow_other_members(&self.app, request, route);
        match &self.browser {
            Some(browser) => browser.dispatch(request, api).await,
            None => api(request).await,
        }
    }
}

/// Returns all routes with their documentation.
pub(super) fn routes() -> OpenApiRouter<AppState> {
    OpenApiRouter::with_openapi(openapi::base())
        .routes(routes!(auth::login))
        .routes(routes!(auth::logout))
        .routes(routes!(auth::me))
        .routes(routes!(sessions::list, sessions::create))
        .routes(routes!(sessions::get, sessions::patch, sessions::delete))
        .routes(routes!(sessions::hibernate))
        .routes(routes!(sessions::wake))
        .routes(routes!(sessions::heartbeat))
        .routes(routes!(sessions::open))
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
        .routes(routes!(agents::token))
        .routes(routes!(agents::command))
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
        .routes(routes!(users::list, users::create))
        .routes(routes!(users::delete))
        .routes(routes!(users::set_password))
        .routes(routes!(users::set_quota))
        .routes(routes!(tokens::list, tokens::create))
        .routes(routes!(tokens::delete))
        .routes(routes!(events::watch))
        .routes(routes!(cluster::get))
        .routes(routes!(cluster::transfer))
        .routes(routes!(history::get))
        .routes(routes!(backup::get))
        .routes(routes!(members::join))
        .routes(routes!(members::remove))
        .routes(routes!(members::promote))
        .routes(routes!(health::livez))
        .routes(routes!(health::readyz))
        .routes(routes!(health::health))
        .routes(routes!(health::version))
        .routes(routes!(metrics::get))
        .routes(routes!(openapi_document))
}

pub(super) async fn no_route() -> ApiError {
    ApiError::new(
        Code::RouteNotFound,
        "unknown route; /openapi.json lists all routes",
    )
}

async fn no_method() -> ApiError {
    ApiError::new(
        Code::MethodNotAllowed,
        "the route does not support this method; see the `Allow` header",
    )
}

/// Returns the OpenAPI document of this version as JSON.
pub fn openapi_json() -> &'static str {
    static TEXT: OnceLock<String> = OnceLock::new();
    TEXT.get_or_init(|| routes().into_openapi().to_json().unwrap_or_default())
}

/// Get the OpenAPI document
#[utoipa::path(get, path = "/openapi.json", tag = "health", security(()),
    responses((status = 200, description = "The OpenAPI document", body = Object)))]
async fn openapi_document() -> Result<impl IntoResponse> {
    // The first call builds the document, which takes long in debug builds.
    let text = tokio::task::spawn_blocking(openapi_json).await;
    let text = text.map_err(|error| ApiError::internal(error.to_string()))?;
    Ok(([(header::CONTENT_TYPE, "application/json")], text))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn openapi_references_resolve() {
        let text = openapi_json();
        let document: serde_json::Value = serde_json::from_str(text).unwrap();
        for reference in text
            .split("\"$ref\":\"")
            .skip(1)
            .map(|rest| rest.split('"').next().unwrap())
        {
            let pointer = reference.strip_prefix('#').unwrap();
            assert!(
                document.pointer(pointer).is_some(),
                "{reference} does not resolve"
            );
        }
    }
}
