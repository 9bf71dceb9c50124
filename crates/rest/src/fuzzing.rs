//! Fuzz targets for request bodies, queries, names and headers, exported by [`regent_server::fuzzing`].
//!
//! A target panics if an accepted value does not survive serialization, if an error is unclear or too long, or
//! if stored JSON could not be read where the API returns it.

use axum::http::{HeaderMap, HeaderValue, Uri, header};
use regent_node::api::error::{ApiError, Result};
use regent_node::api::paging::{Page, PageQuery, contains};
use regent_node::api::{body as bodies_of, idempotency, query, validate};
use regent_node::gateway::fuzzing::check_stored_json;
use regent_node::request::revision_of;
use regent_state::Idempotency;
use regent_types::cluster::Transfer;
use regent_types::template::Manifest;
use regent_types::{
    AgentId, CandidateId, CommandId, LeaseName, Principal, SessionName, TemplateName, TokenId, UserName,
    agent, auth, command, lease, session,
};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::events::{self, view};
use crate::{agents, commands, sessions, templates, tokens};

/// Maximum size of an error response in bytes.
const MAX_PROBLEM_BYTES: usize = 20 << 10;

/// Parses a request body. The first byte selects the request.
pub fn body(bytes: &[u8]) {
    let Some((kind, body)) = bytes.split_first() else {
        return;
    };
    match kind % 14 {
        0 => check_body(body, |body: &session::CreateSession| {
            validate::tags(&body.tags)?;
            validate::labels("placement.labels", &body.placement.labels)?;
            validate::span("idleTimeout", body.idle_timeout)?;
            validate::resources("resources", &body.resources).map(drop)
        }),
        1 => check_body(body, |body: &session::PatchSession| {
            validate::tags(body.tags.as_deref().unwrap_or_default())
        }),
        2 => check_body(body, |body: &agent::RegisterAgent| {
            validate::labels("labels", &body.labels)?;
            validate::capacity(&body.capacity)?;
            check_stored_json(&validate::json(
                "metadata",
                &body.metadata.to_string(),
                command::MAX_JSON_BYTES,
            )?);
            Ok(())
        }),
        3 => check_body(body, |body: &agent::DrainAgent| {
            validate::span("deadline", body.deadline).map(drop)
        }),
        4 => check_body(body, |body: &command::CreateCommand| {
            check_stored_json(&validate::json(
                "payload",
                &body.payload.to_string(),
                command::MAX_JSON_BYTES,
            )?);
            Ok(())
        }),
        5 => check_body(body, |_: &lease::AcquireLease| Ok(())),
        6 => check_body(body, |_: &lease::LeaseTokenBody| Ok(())),
        7 => check_body(body, |_: &auth::CreateUser| Ok(())),
        8 => check_body(body, |_: &auth::SetPassword| Ok(())),
        9 => check_body(body, |body: &auth::Quota| validate::quota("", body).map(drop)),
        10 => check_body(body, |_: &auth::Login| Ok(())),
        11 => check_body(body, |body: &auth::CreateToken| {
            validate::span("expiresIn", body.expires_in).map(drop)
        }),
        12 => check_body(body, |manifest: &Manifest| {
            check_stored_json(&templates::stored::stored(manifest)?.text);
            Ok(())
        }),
        _ => {
            check_result(bodies_of::parse_optional::<Transfer>(&HeaderMap::new(), body).map(drop));
        }
    }
}

/// Returns seed inputs for [`body`].
#[must_use]
pub fn bodies() -> Vec<Vec<u8>> {
    [
        (
            0,
            r#"{"user":"alice","template":"demo","resources":{"memory":"1Gi","cpu":"500m"},"persistentHome":true,
            "idleTimeout":"30m","maxSessionDuration":"8h","tags":["a"],"placement":{"platform":"docker","region":"eu",
            "labels":{"gpu":"yes"}},"whenFull":"queue"}"#,
        ),
        (1, r#"{"tags":["a","b"],"idleTimeout":null,"maxSessionDuration":"1h30m"}"#),
        (
            2,
            r#"{"agentId":"dev","platform":"process","region":"eu","capacity":{"maxSessions":5,"cpu":"64 cores",
            "memory":"128GB"},"labels":{"a":"b"},"metadata":{"a":[1,2.5,null,{"b":"\u00e4"}]}}"#,
        ),
        (3, r#"{"deadline":"5m"}"#),
        (
            4,
            r#"{"action":"note","sessionId":"alice-demo-1","payload":{"a":[[1]]},"expiresIn":"1h"}"#,
        ),
        (5, r#"{"holder":"h","ttlMs":5000,"waitMs":1000}"#),
        (6, r#"{"token":7}"#),
        (
            7,
            r#"{"username":"alice","password":"secret","role":"operator","quota":{"sessions":1,"cpu":2,"memory":"1Gi"}}"#,
        ),
        (8, r#"{"password":"new","currentPassword":"old"}"#),
        (9, r#"{"sessions":1,"cpu":"2","memory":"1Gi"}"#),
        (10, r#"{"username":"alice","password":"secret"}"#),
        (11, r#"{"user":"alice","description":"d","expiresIn":"24h"}"#),
        (
            12,
            r#"{"metadata":{"name":"t"},"spec":{"baseImage":"i:1","command":["sleep"],"args":["1"],"ports":[{"containerPort":80}],
            "env":[{"name":"A","value":"b"}],"volumeMounts":[{"name":"v","mountPath":"/v"}],"podTemplate":{"spec":{}}}}"#,
        ),
        (13, r#"{"to":2}"#),
    ]
    .into_iter()
    .map(|(kind, body): (u8, &str)| [&[kind], body.as_bytes()].concat())
    .collect()
}

/// Parses a query, a path parameter or a header. The first byte selects the parser.
pub fn parameters(bytes: &[u8]) {
    let Some((kind, rest)) = bytes.split_first() else {
        return;
    };
    let text = String::from_utf8_lossy(rest);
    match kind % 14 {
        0 => drop(check_result(query::parse::<sessions::ListSessions>(&text))),
        // Four lists had their own query types; their selectors remain valid for existing corpora.
        1 | 4 | 5 | 7 => drop(check_result(query::parse::<PageQuery>(&text))),
        2 => drop(check_result(query::parse::<agents::DeleteAgent>(&text))),
        3 => drop(check_result(query::parse::<commands::ListCommands>(&text))),
        6 => drop(check_result(query::parse::<tokens::ListTokens>(&text))),
        8 => drop(check_result(query::parse::<events::WatchEvents>(&text))),
        9 => drop(check_result(query::parse::<query::Read>(&text))),
        10 => {
            check_result(Page::new("leases", Some(5), Some(&text)));
            // Any key can be encoded in a cursor and decoded again.
            let page = Page::new("leases", Some(1), None).expect("a page without a cursor is valid");
            let (_, _, next) = page.take(None, |_| [&text, &text].into_iter(), ToString::to_string, |_| 0);
            let next = next.expect("there is a second record");
            if text.len() <= 800 {
                let after = Page::new("leases", Some(1), Some(&next)).expect("the cursor was generated");
                let (found, ..) = after.take(
                    None,
                    |keys| [&text].into_iter().filter(move |text| contains(keys, text)),
                    ToString::to_string,
                    |_| 0,
                );
                assert!(found.is_empty(), "a page starts after the previous key");
            }
        }
        11 => {
            if let Some(id) = view::parse_event_id(&text) {
                assert_eq!(view::parse_event_id(&id.to_string()), Some(id));
                assert!(id.next() >= id, "the next event id is smaller");
            }
            check_result(events::parse_kinds(&text).map(drop));
        }
        12 => headers(rest),
        _ => {
            name::<AgentId>(&text);
            name::<SessionName>(&text);
            name::<CommandId>(&text);
            name::<TemplateName>(&text);
            name::<UserName>(&text);
            name::<TokenId>(&text);
            name::<LeaseName>(&text);
            name::<CandidateId>(&text);
        }
    }
}

/// Returns seed inputs for [`parameters`].
#[must_use]
pub fn parameters_samples() -> Vec<Vec<u8>> {
    [
        (0, "user=alice&state=running&agent=dev&tag=a&limit=5&cursor=bGVhc2VzCmE&consistency=stale&min_index=7"),
        (2, "force=true"),
        (3, "agent=dev&session=a&status=failed&limit=1000"),
        (8, "after=42.0&kinds=session,lease.acquired&consistency=linearizable"),
        (9, "consistency=stale&min_index=7"),
        (10, "agent/dev"),
        (11, "42.7"),
        (11, "session, lease"),
        (12, "W/\"42\""),
        (13, "alice-demo-0a1b2c3d"),
    ]
    .into_iter()
    .map(|(kind, text): (u8, &str)| [&[kind], text.as_bytes()].concat())
    .collect()
}

fn headers(bytes: &[u8]) {
    let Ok(value) = HeaderValue::from_bytes(bytes) else {
        return;
    };
    let mut headers = HeaderMap::new();
    headers.insert(header::IF_MATCH, value.clone());
    check_result(revision_of(&headers));
    headers.insert(idempotency::HEADER, value.clone());
    headers.insert("last-event-id", value.clone());
    headers.insert(header::CONTENT_TYPE, value);
    let principal = Principal::User(UserName::new("alice").expect("it is one"));
    let uri = Uri::from_static("/api/v1/sessions");
    let key: Option<Option<Idempotency>> = check_result(idempotency::of(&headers, &principal, &uri, b""));
    assert!(
        key.is_none_or(|key| key.is_some()),
        "an idempotency key was ignored"
    );
    check_result(events::last_event_id(&headers).map_or(Ok(()), |id| {
        view::parse_event_id(id).map_or_else(|| Err(ApiError::field("Last-Event-ID", "no")), |_| Ok(()))
    }));
    check_result(bodies_of::parse_optional::<auth::CreateToken>(&headers, b"{}").map(drop));
}

fn name<T: std::str::FromStr + ToString + PartialEq + std::fmt::Debug>(text: &str)
where
    T::Err: std::fmt::Display,
{
    match text.parse::<T>() {
        Ok(name) => assert_eq!(name.to_string(), text),
        Err(error) => assert!(error.to_string().len() < 2_000, "the error message is too long"),
    }
}

fn check_body<T: Serialize + DeserializeOwned>(body: &[u8], check: impl Fn(&T) -> Result<()>) {
    let Some(value) = check_result(bodies_of::parse::<T>(&HeaderMap::new(), body)) else {
        return;
    };
    check_result(check(&value));
    let text = serde_json::to_vec(&value).expect("a parsed body can be serialized");
    let again: T = bodies_of::parse(&HeaderMap::new(), &text).expect("a serialized body can be parsed");
    let value = json!(value);
    let again = json!(again);
    assert_eq!(
        without_fractions(&value),
        without_fractions(&again),
        "a body changed when it was serialized and parsed"
    );
}

/// Removes fractions, because `serde_json` may round their last digit.
fn without_fractions(value: &Value) -> Value {
    match value {
        Value::Number(number) if number.is_f64() => Value::Null,
        Value::Array(values) => values.iter().map(without_fractions).collect(),
        Value::Object(fields) => fields
            .iter()
            .map(|(name, value)| (name.clone(), without_fractions(value)))
            .collect(),
        other => other.clone(),
    }
}

/// Checks that an error is short, has a status from 400 to 499, and has a message.
fn check_result<T>(result: Result<T>) -> Option<T> {
    match result {
        Ok(value) => Some(value),
        Err(failure) => {
            let problem = failure.problem();
            assert!(
                (400..500).contains(&problem.status),
                "unexpected response to an invalid request: {problem:?}"
            );
            let text = serde_json::to_string(problem).expect("problems are JSON");
            assert!(
                text.len() <= MAX_PROBLEM_BYTES,
                "the error has {} bytes",
                text.len()
            );
            assert!(!problem.detail.is_empty(), "the error has no message");
            None
        }
    }
}
