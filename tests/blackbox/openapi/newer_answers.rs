//! Checks that the Rust client and the command line read the answers of a newer node.
//!
//! The test builds an example of each response from the OpenAPI document. It then adds a field to each object of the example, and
//! gives each enum an unknown value, one place at a time.

use std::collections::BTreeSet;

use regent_types::{
    agent, auth, browser_access, cluster, command, event, home, keys, lease, lenient, machine, observe,
    problem, provider, rollout, save, secret, session, template,
};
use serde_json::{Map, Value, json};

use super::document;

type Reader = fn(&[u8]) -> Result<(), serde_json::Error>;

/// Returns the name of each type with a function that reads it as the client does.
macro_rules! readers {
    ($($module:ident::{$($name:ident),*})*) => {
        [$($((stringify!($name), (|bytes| lenient::from_slice::<$module::$name>(bytes).map(drop)) as Reader),)*)*]
    };
}

/// Responses that are not checked. The client has no type for the first two, and an agent must refuse a kind of job that it does
/// not know.
const UNCHECKED: [&str; 3] = ["Health", "Readiness", "HomeJob"];

#[test]
fn something_unknown_at_any_place_is_read() {
    let readers = readers! {
        agent::{Agent, AgentList}
        auth::{ApiToken, LoginResponse, Quota, TokenList, User, UserList}
        browser_access::{BrowserAccess}
        cluster::{Budget, Cluster, JoinResponse, MetricHistory, RecoveryKey, Version}
        command::{Command, CommandList}
        event::{Event}
        home::{Home, HomeHistory, HomeKey, HomeList, SavedFolder}
        keys::{ClusterCa}
        lease::{Lease, LeaseConfirmed, LeaseGrant, LeaseList, LeasePrefix, LeasePrefixList}
        machine::{JoinCheck, JoinedMachine}
        observe::{SessionUsage, Timeline}
        problem::{Problem}
        provider::{DeviceLogin, DeviceLoginPending, IdentityProvider, IdentityProviderList, LinkedAccounts}
        provider::{OidcLogin, ProviderTest, SignInProviderList}
        rollout::{Rollout, RolloutAgentList, RolloutList}
        save::{HomeWorkList}
        secret::{Secret, SecretList}
        session::{Session, SessionAction, SessionLink, SessionList}
        template::{Template, TemplateList}
    };
    let document = document();
    let schemas = &document["components"]["schemas"];
    let mut failures = Vec::new();
    let mut places = 0;
    for name in responses(&document) {
        let Some((_, read)) = readers.iter().find(|(known, _)| *known == name) else {
            assert!(
                UNCHECKED.contains(&name),
                "add the type of the response {name} to this test"
            );
            continue;
        };
        let mut generator = Generator {
            schemas,
            changes: Vec::new(),
        };
        let example = generator.example(&schemas[name], "");
        read(example.to_string().as_bytes()).unwrap_or_else(|error| panic!("{name}: {error}: {example}"));
        for (pointer, change) in generator.changes {
            places += 1;
            let mut newer = example.clone();
            let place = newer.pointer_mut(&pointer).unwrap();
            match change {
                Change::NewField => place["fromTheFuture"] = json!({ "a": 1 }),
                Change::NewValue => *place = "from-the-future".into(),
            }
            if let Err(error) = read(newer.to_string().as_bytes()) {
                failures.push(format!("{name}{pointer}: {error}"));
            }
        }
    }
    assert_eq!(failures, Vec::<String>::new());
    assert!(places > 200, "only {places} places were tried");
}

/// Returns the names of all schemas that are the body of a response.
fn responses(document: &Value) -> BTreeSet<&str> {
    fn values(object: &Value) -> impl Iterator<Item = &Value> {
        object.as_object().into_iter().flat_map(Map::values)
    }

    let operations = values(&document["paths"]).flat_map(values);
    let responses = operations.flat_map(|operation| values(&operation["responses"]));
    let bodies = responses.flat_map(|response| values(&response["content"]));
    bodies
        .filter_map(|body| reference(without_null(&body["schema"])))
        .collect()
}

fn reference(schema: &Value) -> Option<&str> {
    schema["$ref"].as_str()?.rsplit('/').next()
}

/// Returns the schema of an optional value.
fn without_null(schema: &Value) -> &Value {
    let Some(alternatives) = schema["oneOf"].as_array() else {
        return schema;
    };
    let others: Vec<_> = alternatives.iter().filter(|one| one["type"] != "null").collect();
    assert_eq!(others.len(), 1, "teach this test about alternatives: {schema}");
    others[0]
}

enum Change {
    NewField,
    NewValue,
}

/// Builds an example with all optional fields.
struct Generator<'a> {
    schemas: &'a Value,
    /// JSON pointer to each place that a newer version can extend.
    changes: Vec<(String, Change)>,
}

impl Generator<'_> {
    fn example(&mut self, schema: &Value, pointer: &str) -> Value {
        let schema = without_null(schema);
        if let Some(name) = reference(schema) {
            return match name {
                "SaveId" | "FileHash" => "a".repeat(64).into(),
                "FileName" => "config".into(),
                _ => self.example(&self.schemas[name], pointer),
            };
        }
        if let Some(values) = schema["enum"].as_array() {
            self.changes.push((pointer.to_owned(), Change::NewValue));
            return values[0].clone();
        }
        if let Some(parts) = schema["allOf"].as_array() {
            let parts = parts.iter().map(|part| self.example(part, pointer));
            return parts
                .flat_map(|part| part.as_object().cloned().unwrap())
                .collect::<Map<_, _>>()
                .into();
        }
        // A list of types has the type and `null`.
        match schema["type"].get(0).unwrap_or(&schema["type"]).as_str() {
            Some("object") => self.object(schema, pointer),
            Some("array") => json!([self.example(&schema["items"], &format!("{pointer}/0"))]),
            Some("string") if schema["format"] == "date-time" => "2026-01-01T00:00:00Z".into(),
            Some("string") if pointer.ends_with("/startId") => "1-1".into(),
            Some("string") if pointer.contains("/allowedNetworks/") => "10.0.0.0/8".into(),
            Some("string") => schema.get("example").cloned().unwrap_or_else(|| "a".into()),
            Some("integer" | "number") => 1.into(),
            Some("boolean") => true.into(),
            _ => Value::Null,
        }
    }

    fn object(&mut self, schema: &Value, pointer: &str) -> Value {
        let mut object = json!({});
        if let Some(properties) = schema["properties"].as_object() {
            self.changes.push((pointer.to_owned(), Change::NewField));
            for (name, property) in properties {
                object[name] = self.example(property, &format!("{pointer}/{name}"));
            }
        } else if schema["additionalProperties"].is_object() {
            object["a"] = self.example(&schema["additionalProperties"], &format!("{pointer}/a"));
        }
        object
    }
}
