//! Builds the OpenAPI document from the routes and types, and defines the errors that each kind of request can
//! return.

use std::collections::BTreeMap;

use regent_types::{Code, Problem};
use utoipa::openapi::header::HeaderBuilder;
use utoipa::openapi::schema::{Object, Type};
use utoipa::openapi::security::{ApiKey, ApiKeyValue, Http, HttpAuthScheme, SecurityScheme};
use utoipa::openapi::{ContentBuilder, Ref, RefOr, Response, ResponseBuilder};
use utoipa::{IntoResponses, Modify, OpenApi, ToSchema};

/// The document without its routes.
#[derive(OpenApi)]
#[openapi(
    info(title = "Regent", description = "A highly available control plane for sessions and their agents. \
        Every error is an application/problem+json document with a stable `code`. 503 means that the request was not \
        executed; 504 means that it may have been executed. Another user's record returns 403, a missing one 404."),
    components(schemas(Problem)),
    modifiers(&Security),
    security(("token" = [])),
)]
struct Base;

struct Security;

impl Modify for Security {
    fn modify(&self, document: &mut utoipa::openapi::OpenApi) {
        let components = document.components.get_or_insert_default();
        components.add_security_scheme("token", SecurityScheme::Http(Http::new(HttpAuthScheme::Bearer)));
        let agent = ApiKeyValue::with_description("X-Agent-API-Key", "Token of a StreamSpace agent");
        components.add_security_scheme("agent", SecurityScheme::ApiKey(ApiKey::Header(agent)));
    }
}

/// Returns the document without its routes.
pub fn base() -> utoipa::openapi::OpenApi {
    Base::openapi()
}

/// Raw bytes.
#[derive(ToSchema)]
#[schema(value_type = String, format = Binary)]
pub struct Binary(());

const READ: [Code; 23] = [
    Code::InvalidRequest,
    Code::Unauthenticated,
    Code::Forbidden,
    Code::NotLeading,
    Code::SessionNotFound,
    Code::HomeNotFound,
    Code::AgentNotFound,
    Code::CommandNotFound,
    Code::LeaseNotFound,
    Code::TemplateNotFound,
    Code::ProviderNotFound,
    Code::StreamNotFound,
    Code::LogNotFound,
    Code::FileNotFound,
    Code::WrongState,
    Code::MethodNotAllowed,
    Code::Busy,
    Code::Internal,
    Code::PortUnreachable,
    Code::AgentUnreachable,
    Code::NoLeader,
    Code::NoQuorum,
    Code::NotServing,
];

const WRITE: [Code; 22] = [
    Code::MemberNotFound,
    Code::QuotaExceeded,
    Code::UserNotFound,
    Code::TokenNotFound,
    Code::SecretNotFound,
    Code::RolloutNotFound,
    Code::WrongState,
    Code::AlreadyExists,
    Code::SessionExists,
    Code::HomeInUse,
    Code::LeaseHeld,
    Code::LeaseLost,
    Code::Changed,
    Code::TooLarge,
    Code::UnsupportedMediaType,
    Code::IdempotencyKeyReused,
    Code::NoAgentsAvailable,
    Code::LeasesFrozen,
    Code::NoLeader,
    Code::NoQuorum,
    Code::NotServing,
    Code::OutcomeUnknown,
];

/// Errors of a read.
pub struct ReadProblems;

impl IntoResponses for ReadProblems {
    fn responses() -> BTreeMap<String, RefOr<Response>> {
        problems(READ.iter().copied())
    }
}

/// Errors of a write, including those of a read.
pub struct WriteProblems;

impl IntoResponses for WriteProblems {
    fn responses() -> BTreeMap<String, RefOr<Response>> {
        problems(READ.iter().chain(&WRITE).copied())
    }
}

/// Errors of a login.
pub struct LoginProblems;

impl IntoResponses for LoginProblems {
    fn responses() -> BTreeMap<String, RefOr<Response>> {
        problems(login_codes())
    }
}

/// Errors of a sign-in through an identity provider.
pub struct SignInProblems;

impl IntoResponses for SignInProblems {
    fn responses() -> BTreeMap<String, RefOr<Response>> {
        problems(login_codes().chain([
            Code::QuotaExceeded,
            Code::ProviderNotFound,
            Code::ProviderUnreachable,
        ]))
    }
}

fn login_codes() -> impl Iterator<Item = Code> {
    let codes = READ.into_iter().filter(|code| code.status() != 404);
    codes.chain([Code::TooLarge, Code::UnsupportedMediaType, Code::OutcomeUnknown])
}

/// Errors of an event stream.
pub struct EventProblems;

impl IntoResponses for EventProblems {
    fn responses() -> BTreeMap<String, RefOr<Response>> {
        problems(READ.iter().copied().chain([Code::Gone]))
    }
}

fn problems(codes: impl Iterator<Item = Code>) -> BTreeMap<String, RefOr<Response>> {
    let mut words: BTreeMap<u16, Vec<String>> = BTreeMap::new();
    for code in codes {
        let of_status = words.entry(code.status()).or_default();
        if !of_status.contains(&code.as_str()) {
            of_status.push(code.as_str());
        }
    }
    words
        .into_iter()
        .map(|(status, codes)| (status.to_string(), RefOr::T(problem(status, &codes))))
        .collect()
}

fn problem(status: u16, codes: &[String]) -> Response {
    let schema = Ref::from_schema_name("Problem");
    let mut response = ResponseBuilder::new().description(codes.join(", ")).content(
        "application/problem+json",
        ContentBuilder::new().schema(Some(schema)).build(),
    );
    if matches!(status, 429 | 503) {
        let seconds = HeaderBuilder::new()
            .description(Some("Seconds to wait before the next attempt"))
            .schema(Some(Object::with_type(Type::Integer)))
            .build();
        response = response.header("Retry-After", seconds);
    }
    response.build()
}
