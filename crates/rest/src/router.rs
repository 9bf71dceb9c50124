//! Passes requests to their routes, and serves the OpenAPI document.

use std::sync::{Arc, OnceLock};

use axum::Router;
use axum::extract::Request;
use axum::http::header;
use axum::middleware::from_fn_with_state;
use axum::response::{IntoResponse, Response};
use futures::FutureExt as _;
use regent_node::api::Api;
use regent_node::api::error::{ApiError, Result, no_route};
use regent_session_streams::browser::SessionPages;
use regent_types::Code;
use tower::Service as _;

use crate::handles::{Handles, Services};
use crate::leases;
use crate::observe::{RequestObserver, observe};
use crate::{console, routes};

/// Answers all HTTP requests of a node.
pub struct HttpService {
    api: Api,
    router: Router,
    browser: SessionPages,
}

impl HttpService {
    pub fn new(services: Services) -> Self {
        let api = services.gateway.api.clone();
        let browser = SessionPages::new(&services.streams);
        // The document takes megabytes of memory, and few nodes are asked for it.
        let (routes, document) = routes().split_for_parts();
        let observer = Arc::new(RequestObserver::new(&api, &document));
        drop(document);
        let router = routes
            .merge(console::routes())
            .fallback(no_route)
            .method_not_allowed_fallback(no_method)
            .layer(from_fn_with_state(observer, observe))
            .with_state(Handles(Arc::new(services)));
        Self { api, router, browser }
    }

    /// Answers a request. Requests to sessions bypass the router, which would change their paths and headers.
    pub async fn respond(&self, request: Request) -> Response {
        let route = |mut request| {
            leases::path::encode(&mut request);
            self.router.clone().call(request).map(IntoResponse::into_response)
        };
        let rest = |request| console::allow_other_members(&self.api, request, route);
        self.browser.dispatch(request, rest).await
    }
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
#[utoipa::path(get, path = "/openapi.json", tag = "health", operation_id = "getOpenApi",
    security(()),
    responses((status = 200, description = "The OpenAPI document", body = Object)))]
pub(super) async fn openapi_document() -> Result<impl IntoResponse> {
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
