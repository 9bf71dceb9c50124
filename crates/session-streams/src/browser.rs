//! Serves the pages of sessions to browsers, each session under its own host name.
//!
//! Programs in sessions are not trusted, so each session needs an origin of its own: `NAME.DOMAIN`, or `NAME--PORT.DOMAIN`
//! for another port. A user enters with a signed link, which sets a cookie for that origin (`grant`). Every request checks
//! the user's access again. A visitor without access is sent to the console, which requests such a link.
//!
//! Invariant: neither the cookie nor an API token of Regent reaches a session.

mod address;
mod connector;
mod forward;
mod grant;
mod headers;
mod navigation;
mod origin;
mod page;
mod viewer;

use std::net::SocketAddr;
use std::sync::Arc;

use axum::extract::{ConnectInfo, Request};
use axum::http::uri::{Authority, PathAndQuery};
use axum::http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use regent_node::api::Api;
use regent_node::api::error::{ApiError, Result, Unrendered};
use regent_node::auth::caller::{AuthenticatedCaller, bearer_token};
use regent_node::ids;
pub(crate) use regent_node::session_domain::SessionDomain;
use regent_state::operation::SessionAccess;
use regent_state::record::Session;
use regent_types::cluster::REQUEST_ID_HEADER;
use regent_types::stream::{PortTarget, StreamTarget};
use regent_types::{Code, SessionName};

use self::address::{Addresses, Origin};
use self::forward::Forwarder;
use self::grant::{Grant, GrantKey, GrantKind};
use self::navigation::{is_automatic, is_inner_frame, is_navigation};
use self::origin::Sender;
use self::viewer::ViewedRequest;
use crate::Streams;
use crate::access::{admit_as, check_port, record};
use crate::relay::broker::SessionTarget;
use crate::relay::listed_ports;
use crate::relay::reasons::{is_asleep, is_open};
use crate::wake::{IfHibernated, is_guest, session_of, wait_until_running, wake};

/// Path of entry links. Requests to it never reach the session, nor a service worker of the session (`headers`).
const ENTRY_PATH: &str = "/.regent/enter";
/// Lifetime of an entry link in milliseconds.
const ENTRY_LIFETIME_MS: u64 = 60_000;
/// Prefix of API tokens. Other tokens in the `Authorization` header belong to the program in the session.
const API_TOKEN_PREFIX: &str = "regent_";

/// Serves the pages of sessions.
pub struct SessionPages {
    streams: Streams,
    forwarder: Forwarder,
}

/// Extension of requests whose client presented no certificate, although the API requires one. Browsers may still open
/// sessions, because only clients with a certificate can request a link.
#[derive(Clone, Copy)]
pub struct SessionsOnly;

/// Host name of a session, as requested by a browser.
struct SessionHost {
    /// Content of the `Host` header.
    host: String,
    domain: Arc<SessionDomain>,
    session: SessionName,
    port: Option<u16>,
}

impl SessionPages {
    pub fn new(streams: &Streams) -> Self {
        Self {
            forwarder: Forwarder::new(streams.broker.clone()),
            streams: streams.clone(),
        }
    }

    /// Serves a request for a session, and passes all others to `api`.
    pub async fn dispatch<F: Future<Output = Response>>(
        &self,
        request: Request,
        api: impl FnOnce(Request) -> F,
    ) -> Response {
        let host = self.session_host(&request);
        let sessions_only = request.extensions().get::<SessionsOnly>().is_some();
        if sessions_only && (host.is_none() || has_api_token(request.headers())) {
            let detail = "API tokens are accepted only from clients with a certificate; connect to a host name of the API";
            return problem_response(ApiError::forbidden(detail));
        }
        let Some(host) = host else {
            return api(request).await;
        };
        let wants_page = is_navigation(&request);
        let is_entry = request.uri().path() == ENTRY_PATH;
        let may_log_in =
            wants_page && !is_entry && !is_inner_frame(&request) && !has_api_token(request.headers());
        let session = host.session.clone();
        let port = host.port;
        let uri = request.uri().clone();
        // Boxed, because this large future would be copied for each request to the API.
        let mut response = match Box::pin(self.serve(host, request)).await {
            Ok(response) => response,
            Err(error) if may_log_in && error.code() == Code::Unauthenticated => {
                self.to_console(&session, port, &uri)
            }
            Err(error) if wants_page => {
                page::error(&session, &error, &console_page(&self.streams.api, &session))
            }
            Err(error) => problem_response(error),
        };
        if is_entry {
            headers::hide_link(response.headers_mut());
        }
        headers::confine_service_workers(uri.path(), response.headers_mut());
        response
    }

    /// Redirects to the console, which logs the visitor in and returns to the same path.
    fn to_console(&self, session: &SessionName, port: Option<u16>, uri: &Uri) -> Response {
        let query = form_urlencoded::Serializer::new(String::new())
            .append_pair("session", session.as_str())
            .extend_pairs(port.map(|port| ("port", port.to_string())))
            .append_pair("path", uri.path_and_query().map_or("/", PathAndQuery::as_str))
            .finish();
        let location = format!("{}/open?{query}", console(&self.streams.api));
        (StatusCode::SEE_OTHER, [(header::LOCATION, location)]).into_response()
    }

    /// Returns the session that the request is for, or `None` for a request to the API.
    fn session_host(&self, request: &Request) -> Option<SessionHost> {
        let domain = self.streams.api.browsers().session_domain()?;
        let header = request
            .headers()
            .get(header::HOST)
            .and_then(|host| host.to_str().ok());
        let host = header.or_else(|| request.uri().authority().map(Authority::as_str))?;
        let label = domain.label(host)?;
        let state = &self.streams.node().view().state;
        let (session, port) =
            regent_node::session_domain::split_port(&label, |name| state.session(name).is_some())?;
        Some(SessionHost {
            host: host.to_owned(),
            domain,
            session,
            port,
        })
    }

    async fn serve(&self, host: SessionHost, mut request: Request) -> Result<Response> {
        if request.uri().path() == ENTRY_PATH {
            let uri = request.uri().clone();
            return self.enter(&host, &uri).await;
        }
        let if_hibernated = if_hibernated(&request); // before `authenticate` removes the token
        let (caller, id) = self.authenticate(&host, &mut request).await?;
        let access = SessionAccess::Pages;
        let mut session = session_of(&self.streams.api, &caller, &host.session, &access).await?;
        if id.is_some_and(|id| id > session.id) {
            // The cookie is for a newer session, which this node has not applied yet.
            self.streams.api.read().await?;
            session = session_of(&self.streams.api, &caller, &host.session, &access).await?;
        }
        if id.is_some_and(|id| id != session.id) {
            return Err(ApiError::new(
                Code::Unauthenticated,
                "the session was replaced by another one of the same name; open it again",
            ));
        }
        if let Some(port) = host.port {
            check_port(&self.streams.api, &caller, &session, port)?;
        }
        let listed = listed_ports::for_browser(&session, host.port)?;
        let port = PortTarget(host.port);
        if request.uri().path() == viewer::STATUS_PATH {
            let method = request.method().clone();
            let console = console_page(&self.streams.api, &session.name);
            return viewer::status(&self.streams, &caller, &session, port, method, console).await;
        }
        if !is_open(&session, Some(port)) {
            if is_navigation(&request) && !session.state.is_final() {
                if is_automatic(&request) && is_asleep(&session) {
                    return Ok(page::asleep(&session));
                }
                wake(&self.streams.api, &caller, &session).await?;
                if is_guest(&self.streams.api, &caller, &session) {
                    return Ok(page::starting(&session, ""));
                }
                return Ok(page::starting(&session, &session.message()));
            }
            session = wait_until_running(
                &self.streams.api,
                &caller,
                &host.session,
                &access,
                Some(port),
                if_hibernated,
            )
            .await?;
        }
        let viewed = ViewedRequest::prepare(&mut request, listed.as_ref());
        let client = admit_as(&self.streams, &caller, &session, access, viewed.activity).await?;
        let target = SessionTarget {
            session: session.name.clone(),
            start: session.start(),
            target: StreamTarget::Port(port),
        };
        let peer = request
            .extensions()
            .get::<ConnectInfo<SocketAddr>>()
            .map(|from| from.0.ip());
        let address = peer.map(|peer| {
            self.streams
                .api
                .options()
                .trusted_proxies
                .client(peer, request.headers())
        });
        let public = Origin {
            scheme: host.domain.scheme(),
            host: &host.host,
        };
        let addresses = Addresses::new(address, public, listed.as_ref());
        headers::remove_untrusted(request.headers_mut());
        let mut response = self
            .forwarder
            .forward(request, &target, &addresses, client)
            .await?;
        headers::remove_from_response(host.cookie_name(), response.headers_mut());
        let mut response = viewed.respond(response);
        // All users of a session can read what its programs get. An operator is such a user, too.
        let is_owner = caller.user().ok() == Some(&session.user);
        if !is_owner || session.options.shared_with.is_some() {
            headers::forbid_clipboard_reads(response.headers_mut());
        }
        Ok(response)
    }

    /// Exchanges an entry link for a cookie, once.
    async fn enter(&self, host: &SessionHost, uri: &Uri) -> Result<Response> {
        let invalid = || {
            ApiError::new(
                Code::Unauthenticated,
                "the link was used, has expired or is not for this address; open the session again",
            )
        };
        let parameter = |wanted: &str| {
            let mut parameters = form_urlencoded::parse(uri.query().unwrap_or_default().as_bytes());
            parameters
                .find(|(name, _)| name == wanted)
                .map(|(_, value)| value.into_owned())
        };
        let grant = parameter("grant").and_then(|text| self.verify(&text, host));
        let grant = grant.ok_or_else(invalid)?;
        let GrantKind::Entry(key) = grant.kind else {
            return Err(invalid());
        };
        let caller = AuthenticatedCaller::of_token(&self.streams.api, &grant.token).await?;
        if !record(
            &self.streams.api,
            &caller,
            &grant.session,
            SessionAccess::Link,
            Some(key),
        )
        .await?
        {
            return Err(invalid());
        }
        let path = parameter("path").filter(|path| is_local_path(path));
        let cookie = self.key().sign(&Grant {
            kind: GrantKind::Cookie,
            expires_at: u64::MAX, // ends with the API token
            ..grant
        });
        let secure = if host.is_secure() { "; Secure" } else { "" };
        let cookie = format!(
            "{}={cookie}; Path=/; HttpOnly; SameSite=Lax{secure}",
            host.cookie_name()
        );
        let path = path.unwrap_or_else(|| "/".to_owned());
        let headers = [(header::LOCATION, path), (header::SET_COOKIE, cookie)];
        Ok((StatusCode::SEE_OTHER, headers).into_response())
    }

    /// Returns the grant in a link or cookie if it is valid for this session and port.
    fn verify(&self, text: &str, host: &SessionHost) -> Option<Grant> {
        let grant = self.key().verify(text, self.streams.node().cluster_now())?;
        (grant.session == host.session && grant.port == host.port).then_some(grant)
    }

    /// Authenticates a request by its cookie or API token, and removes both from it. Also returns the creation time of the
    /// session that the cookie is for.
    async fn authenticate(
        &self,
        host: &SessionHost,
        request: &mut Request,
    ) -> Result<(AuthenticatedCaller, Option<regent_types::SessionId>)> {
        let cookies = grant::take_cookies(request.headers_mut(), host.cookie_name());
        if has_api_token(request.headers()) {
            let caller = AuthenticatedCaller::authenticate(&self.streams.api, request.headers()).await?;
            request.headers_mut().remove(header::AUTHORIZATION);
            return Ok((caller, None));
        }
        let grant = cookies
            .iter()
            .filter_map(|cookie| self.verify(cookie, host))
            .find(|grant| grant.kind == GrantKind::Cookie);
        let grant = grant.ok_or_else(|| {
            let port = host.port.map_or_default(|port| format!(" --port {port}"));
            let command = format!("regent session open {}{port}", host.session);
            ApiError::new(
                Code::Unauthenticated,
                format!("open this session with `{command}`"),
            )
        })?;
        self.check_origin(host, request.method(), request.headers())?;
        let caller = AuthenticatedCaller::of_token(&self.streams.api, &grant.token).await?;
        Ok((caller, Some(grant.session_id)))
    }

    /// Rejects requests that pages of other origins send with the user's cookie.
    fn check_origin(&self, host: &SessionHost, method: &Method, headers: &HeaderMap) -> Result<()> {
        let sender_of = |other: &str| {
            let (scheme, other) = other.split_once("://").unwrap_or_default();
            let other = other.split('/').next().unwrap_or(other);
            let Some(label) = host.domain.label(other) else {
                return Sender::Outside;
            };
            // Any program can listen on another port of the same host name.
            if !host.domain.serves(scheme, other, &host.host) {
                return Sender::OtherSession;
            }
            // Another session may be named like a port of this one.
            let state = &self.streams.node().view().state;
            match regent_node::session_domain::split_port(&label, |name| state.session(name).is_some()) {
                Some((session, _)) if session == host.session => Sender::SameSession,
                _ => Sender::OtherSession,
            }
        };
        if origin::is_foreign(method, headers, sender_of) {
            return Err(ApiError::forbidden("a page of another origin sent this request"));
        }
        Ok(())
    }

    fn key(&self) -> GrantKey {
        GrantKey::new(&self.streams.api.options().signing_secret())
    }
}

impl SessionHost {
    fn is_secure(&self) -> bool {
        self.domain.scheme() == "https"
    }

    /// Returns the name of the cookie. Browsers accept the prefix only from the host itself, so other sessions cannot set
    /// the cookie.
    fn cookie_name(&self) -> &'static str {
        if self.is_secure() {
            "__Host-regent"
        } else {
            "regent"
        }
    }
}

/// Returns a link with which the caller can open the session in a browser, and its expiry. Returns `None` if the node has no
/// session domain.
pub fn entry_link(
    api: &Api,
    caller: &AuthenticatedCaller,
    session: &Session,
    port: Option<u16>,
) -> Option<(String, u64)> {
    let domain = api.browsers().session_domain()?;
    let expires_at = api.node().cluster_now() + ENTRY_LIFETIME_MS;
    let grant = GrantKey::new(&api.options().signing_secret()).sign(&Grant {
        kind: GrantKind::Entry(ids::random()),
        token: caller.token.clone(),
        session: session.name.clone(),
        port,
        session_id: session.id,
        expires_at,
    });
    let url = domain.url(&session.name, port);
    let url = format!("{}{ENTRY_PATH}?grant={grant}", url.trim_end_matches('/'));
    Some((url, expires_at))
}

/// Returns the address of the console, without a final `/`.
fn console(api: &Api) -> String {
    let url = api.browsers().console_url();
    let url = url.unwrap_or_else(|| api.options().advertise_http.clone());
    format!("{}/console", url.trim_end_matches('/'))
}

/// Returns the page of a session in the console. The buttons for its next action lead there: the program controls the origin of the
/// session, so no request from that may restart it.
fn console_page(api: &Api, session: &SessionName) -> String {
    format!("{}/sessions/{session}", console(api))
}

/// Returns whether a redirect to this path stays on the same host. Browsers read `//` and `/\` as the start of a host name,
/// and skip tabs and line breaks.
fn is_local_path(path: &str) -> bool {
    path.starts_with('/')
        && !path[1..].starts_with(['/', '\\'])
        && path.bytes().all(|byte| byte.is_ascii_graphic())
}

/// Renders a problem document. For the API, the middleware `observe` does this.
fn problem_response(error: ApiError) -> Response {
    let mut response = error.into_response();
    if let Some(Unrendered(mut problem)) = response.extensions_mut().remove::<Unrendered>() {
        problem.request_id = ids::request_id();
        tracing::debug!(
            request = problem.request_id,
            code = problem.code.as_str(),
            "request to a session rejected"
        );
        let body = serde_json::to_string(&problem).unwrap_or_default();
        *response.body_mut() = body.into();
        let headers = response.headers_mut();
        let kind = HeaderValue::from_static("application/problem+json");
        headers.insert(header::CONTENT_TYPE, kind);
        if let Ok(id) = HeaderValue::from_str(&problem.request_id) {
            headers.insert(HeaderName::from_static(REQUEST_ID_HEADER), id);
        }
    }
    response
}

/// Returns whether the `Authorization` header contains an API token of Regent.
fn has_api_token(headers: &HeaderMap) -> bool {
    headers.contains_key(header::AUTHORIZATION)
        && bearer_token(headers).is_ok_and(|token| token.starts_with(API_TOKEN_PREFIX))
}

/// Decides whether a request wakes its session. Only navigations and requests with an API token do.
fn if_hibernated(request: &Request) -> IfHibernated {
    let mode = request.headers().get("sec-fetch-mode");
    let submits_form = request.method() == Method::POST && mode.is_some_and(|mode| mode == "navigate");
    if is_navigation(request) || submits_form || has_api_token(request.headers()) {
        IfHibernated::Wake
    } else {
        IfHibernated::Refuse
    }
}
