//! A node under test, users with tokens, and an agent that only sends heartbeats.

use futures::{SinkExt as _, StreamExt as _};
use regent_harness::{WAIT_TIMEOUT, eventually, eventually_matches};
use regent_server::{Options, Server};
use reqwest::{Client, Method, RequestBuilder, StatusCode};
use serde_json::{Value, json};
use tokio::task::JoinHandle;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::client::IntoClientRequest as _;

const ADMIN_TOKEN: &str = "admin-token-of-a-test";
/// Password of the first admin, in tests that set one.
pub(crate) const ADMIN_PASSWORD: &str = "correct horse";

/// A running node.
pub(crate) struct TestNode {
    server: Server,
    client: Client,
    _data: tempfile::TempDir,
}

/// A response with its parsed body.
#[derive(Debug)]
pub(crate) struct Reply {
    pub(crate) status: StatusCode,
    pub(crate) headers: reqwest::header::HeaderMap,
    pub(crate) body: Value,
}

impl Reply {
    pub(crate) fn header(&self, name: &str) -> &str {
        self.headers
            .get(name)
            .unwrap_or_else(|| panic!("no header {name} in {self:?}"))
            .to_str()
            .unwrap()
    }

    /// Asserts that the response is a problem document with this status and code.
    #[track_caller]
    pub(crate) fn is_problem(&self, status: u16, code: &str) {
        assert_eq!(
            (self.status.as_u16(), &self.body["code"]),
            (status, &json!(code)),
            "{self:#?}"
        );
        assert_eq!(self.header("content-type"), "application/problem+json");
        assert_eq!(self.body["status"], status);
        assert_eq!(self.body["type"], format!("urn:regent:problem:{code}"));
        assert_eq!(self.body["requestId"], self.header("x-request-id"));
        assert!(
            self.body["title"].is_string() && self.body["detail"].is_string(),
            "{self:#?}"
        );
    }

    #[track_caller]
    pub(crate) fn is(self, status: u16) -> Self {
        assert_eq!(self.status.as_u16(), status, "{self:#?}");
        self
    }

    /// Returns the fields that the error names.
    pub(crate) fn fields(&self) -> Vec<&str> {
        self.body["fields"]
            .as_array()
            .into_iter()
            .flatten()
            .filter_map(|field| field["field"].as_str())
            .collect()
    }
}

impl TestNode {
    pub(crate) async fn start() -> Self {
        Self::start_with(|_| {}).await
    }

    pub(crate) async fn start_with(change: impl FnOnce(&mut Options)) -> Self {
        let data = tempfile::tempdir().unwrap();
        let mut options = Options::single(data.path().to_owned(), b"a secret of sixteen bytes".to_vec());
        options.memory = Some(regent_server::MemoryDisk::default());
        options.dev = true;
        options.bootstrap_token = Some(ADMIN_TOKEN.to_owned());
        change(&mut options);
        let server = Server::start(options).await.unwrap();
        let node = Self {
            server,
            client: Client::new(),
            _data: data,
        };
        eventually("the node is ready", async || {
            let reply = node.call(Method::GET, "/readyz", "", Value::Null).await;
            (reply.status == StatusCode::OK).then_some(())
        })
        .await;
        node
    }

    pub(crate) fn url(&self, path: &str) -> String {
        format!("http://{}{path}", self.server.http_addr())
    }

    pub(crate) fn request(&self, method: Method, path: &str, token: &str) -> RequestBuilder {
        let request = self.client.request(method, self.url(path)).timeout(WAIT_TIMEOUT);
        if token.is_empty() {
            request
        } else {
            request.bearer_auth(token)
        }
    }

    pub(crate) async fn send(&self, request: RequestBuilder) -> Reply {
        let response = request.send().await.unwrap();
        let (status, headers) = (response.status(), response.headers().clone());
        let text = response.text().await.unwrap();
        let body = serde_json::from_str(&text).unwrap_or(Value::String(text));
        Reply {
            status,
            headers,
            body,
        }
    }

    pub(crate) async fn call(&self, method: Method, path: &str, token: &str, body: Value) -> Reply {
        let mut request = self.request(method, path, token);
        if !body.is_null() {
            request = request.json(&body);
        }
        self.send(request).await
    }

    pub(crate) async fn get(&self, path: &str) -> Reply {
        self.call(Method::GET, path, ADMIN_TOKEN, Value::Null).await
    }

    pub(crate) async fn post(&self, path: &str, body: Value) -> Reply {
        self.call(Method::POST, path, ADMIN_TOKEN, body).await
    }

    pub(crate) async fn put(&self, path: &str, body: Value) -> Reply {
        self.call(Method::PUT, path, ADMIN_TOKEN, body).await
    }

    pub(crate) async fn delete(&self, path: &str) -> Reply {
        self.call(Method::DELETE, path, ADMIN_TOKEN, Value::Null).await
    }

    pub(crate) fn as_admin(&self, method: Method, path: &str) -> RequestBuilder {
        self.request(method, path, ADMIN_TOKEN)
    }

    /// Creates a user with this role and returns an API token of the user.
    pub(crate) async fn user(&self, name: &str, role: &str) -> String {
        let body = json!({ "username": name, "password": "a good password", "role": role });
        self.post("/api/v1/users", body).await.is(201);
        let token = self.post("/api/v1/tokens", json!({ "user": name })).await.is(201);
        token.body["token"].as_str().unwrap().to_owned()
    }

    /// Registers and connects an agent, as StreamSpace does. Returns once it is online.
    pub(crate) async fn agent(&self, id: &str) -> TestAgent {
        let capacity = json!({ "maxSessions": 10, "cpu": "8", "memory": "16Gi" });
        let body = json!({ "agentId": id, "platform": "process", "region": "here", "capacity": capacity });
        self.post("/api/v1/agents/register", body).await.is(201);
        let token = self
            .post(&format!("/api/v1/agents/{id}/token"), Value::Null)
            .await
            .is(201);
        let url = format!(
            "ws://{}/api/v1/agents/connect?agent_id={id}",
            self.server.http_addr()
        );
        let mut request = url.into_client_request().unwrap();
        let key = token.body["token"].as_str().unwrap().parse().unwrap();
        request.headers_mut().insert("x-agent-api-key", key);
        let (mut socket, _) = tokio_tungstenite::connect_async(request).await.unwrap();
        let heartbeat =
            json!({ "type": "heartbeat", "payload": { "status": "online", "activeSessions": 0 } });
        socket.send(Message::text(heartbeat.to_string())).await.unwrap();
        let task =
            tokio::spawn(async move { while socket.next().await.is_some_and(|frame| frame.is_ok()) {} });
        let path = format!("/api/v1/agents/{id}");
        self.wait(&path, |agent| agent["status"] == "online").await;
        TestAgent { task }
    }

    /// Reads a record until it matches.
    pub(crate) async fn wait(&self, path: &str, matches: impl Fn(&Value) -> bool) -> Value {
        eventually_matches(path, async || self.get(path).await.body, matches).await
    }

    pub(crate) async fn stop(self) {
        self.server.shutdown().await;
    }
}

/// An agent that stays connected and ignores all commands.
pub(crate) struct TestAgent {
    task: JoinHandle<()>,
}

impl Drop for TestAgent {
    fn drop(&mut self) {
        self.task.abort();
    }
}
