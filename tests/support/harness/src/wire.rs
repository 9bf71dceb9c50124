//! Sends plain HTTP requests and WebSocket frames, as a script or a third-party agent would. Tests of the wire
//! format use this module instead of Regent's own client.

use std::time::Duration;

use futures::{SinkExt as _, StreamExt as _};
use reqwest::header::HeaderMap;
use reqwest::{Method, RequestBuilder};
use serde_json::{Value, json};
use tokio::net::TcpStream;
use tokio_tungstenite::tungstenite::client::IntoClientRequest as _;
use tokio_tungstenite::tungstenite::http::HeaderName;
use tokio_tungstenite::tungstenite::{Error, Message};
use tokio_tungstenite::{MaybeTlsStream, WebSocketStream};

use crate::{Dev, WAIT_TIMEOUT};

/// Response of a node.
#[derive(Debug)]
pub struct HttpResponse {
    pub status: u16,
    pub headers: HeaderMap,
    pub text: String,
    /// Null if the response is not JSON.
    pub body: Value,
}

impl HttpResponse {
    /// Returns the text of a header, or an empty string if it is absent.
    pub fn header(&self, name: &str) -> &str {
        self.headers
            .get(name)
            .and_then(|value| value.to_str().ok())
            .unwrap_or_default()
    }

    /// Returns the body. Panics if the response has another status.
    #[track_caller]
    pub fn ok(self, status: u16) -> Value {
        self.is(status).body
    }

    /// Like [`HttpResponse::ok`], but returns the whole response.
    #[track_caller]
    pub fn is(self, status: u16) -> Self {
        assert_eq!(self.status, status, "{}", self.text);
        self
    }

    /// Returns the body of an error. Panics unless it is a problem document with this status and code.
    #[track_caller]
    pub fn problem(&self, status: u16, code: &str) -> Value {
        assert_eq!(
            (self.status, self.body["code"].as_str()),
            (status, Some(code)),
            "{}",
            self.text
        );
        assert_eq!(
            self.header("content-type"),
            "application/problem+json",
            "{}",
            self.text
        );
        assert_eq!(self.body["status"], self.status, "{}", self.text);
        for member in ["title", "detail", "requestId"] {
            assert!(
                self.body[member].as_str().is_some_and(|text| !text.is_empty()),
                "no {member}: {}",
                self.text
            );
        }
        assert_eq!(self.body["requestId"], self.header("x-request-id"));
        assert_eq!(self.body["type"], format!("urn:regent:problem:{code}"));
        self.body.clone()
    }

    /// Returns the invalid fields that a problem document lists.
    pub fn fields(&self) -> Vec<String> {
        let fields = self.body["fields"].as_array().cloned().unwrap_or_default();
        fields
            .iter()
            .filter_map(|field| Some(field["field"].as_str()?.to_owned()))
            .collect()
    }
}

/// Access to one node's REST API with one token.
#[derive(Debug, Clone)]
pub struct Api {
    http: reqwest::Client,
    base: String,
    token: String,
    headers: HeaderMap,
}

impl Dev {
    /// Returns the REST API of a node with the admin's token.
    pub fn api(&self, node: usize) -> Api {
        Api::new(&self.file.nodes[node].http, &self.file.admin_token)
    }
}

impl Api {
    /// Returns the API of the node at a URL such as `http://127.0.0.1:8000`.
    pub fn new(origin: &str, token: &str) -> Self {
        Self {
            http: crate::http_builder().timeout(WAIT_TIMEOUT).build().unwrap(),
            base: origin.to_owned(),
            token: token.to_owned(),
            headers: HeaderMap::new(),
        }
    }

    /// Returns the URL of the node, without a path.
    pub fn origin(&self) -> &str {
        &self.base
    }

    /// Returns the same API with another token. An empty token sends no credentials.
    pub fn with_token(&self, token: &str) -> Self {
        Self {
            token: token.to_owned(),
            ..self.clone()
        }
    }

    /// Returns the same API with the key of an agent's connection.
    pub fn with_connection_key(&self, key: &str) -> Self {
        let mut api = self.clone();
        api.headers
            .insert("x-regent-connection-key", key.parse().unwrap());
        api
    }

    /// Returns the token.
    pub fn token(&self) -> &str {
        &self.token
    }

    /// Returns the API of another node with the same token.
    pub fn at(&self, dev: &Dev, node: usize) -> Self {
        dev.api(node).with_token(&self.token)
    }

    /// Builds a request. See [`Api::url`] for the path.
    pub fn request(&self, method: Method, path: &str) -> RequestBuilder {
        let request = self
            .http
            .request(method, self.url(path))
            .headers(self.headers.clone());
        if self.token.is_empty() {
            request
        } else {
            request.bearer_auth(&self.token)
        }
    }

    /// Returns the URL of a path. Paths without a leading `/` are relative to `/api/v1`: `sessions` is, `/health`
    /// is not.
    pub fn url(&self, path: &str) -> String {
        if path.starts_with('/') {
            format!("{}{path}", self.base)
        } else {
            format!("{}/api/v1/{path}", self.base)
        }
    }

    /// Sends a request and reads the whole response.
    pub async fn send(&self, request: RequestBuilder) -> HttpResponse {
        let response = request.send().await.unwrap();
        let (status, headers) = (response.status().as_u16(), response.headers().clone());
        let text = response.text().await.unwrap();
        let body = serde_json::from_str(&text).unwrap_or(Value::Null);
        HttpResponse {
            status,
            headers,
            text,
            body,
        }
    }

    /// Sends a request with a JSON body. `null` sends no body.
    pub async fn call(&self, method: Method, path: &str, body: Value) -> HttpResponse {
        let request = self.request(method, path);
        self.send(if body.is_null() {
            request
        } else {
            request.json(&body)
        })
        .await
    }

    pub async fn get(&self, path: &str) -> HttpResponse {
        self.send(self.request(Method::GET, path)).await
    }

    pub async fn post(&self, path: &str, body: Value) -> HttpResponse {
        self.call(Method::POST, path, body).await
    }

    pub async fn put(&self, path: &str, body: Value) -> HttpResponse {
        self.call(Method::PUT, path, body).await
    }

    pub async fn patch(&self, path: &str, body: Value) -> HttpResponse {
        self.call(Method::PATCH, path, body).await
    }

    pub async fn delete(&self, path: &str) -> HttpResponse {
        self.send(self.request(Method::DELETE, path)).await
    }

    /// Sends a POST request with an idempotency key.
    pub async fn post_once(&self, path: &str, key: &str, body: Value) -> HttpResponse {
        self.send(
            self.request(Method::POST, path)
                .header("idempotency-key", key)
                .json(&body),
        )
        .await
    }

    /// Opens a WebSocket at a path. Returns the HTTP status if the node rejects it.
    pub async fn websocket(&self, path: &str) -> Result<RawSocket, u16> {
        let authorization = format!("Bearer {}", self.token);
        let headers = [("authorization", authorization.as_str())];
        let headers = if self.token.is_empty() {
            &headers[..0]
        } else {
            &headers
        };
        open_websocket(&self.url(path), headers).await
    }

    /// Creates a user as the admin, and returns the API with a token of that user.
    pub async fn user(&self, name: &str, role: &str) -> Self {
        let user = json!({ "username": name, "password": PASSWORD, "role": role });
        self.post("users", user).await.ok(201);
        let token = self.post("tokens", json!({ "user": name })).await.ok(201);
        self.with_token(token["token"].as_str().unwrap())
    }

    /// Registers an agent as the admin, and returns a token for it.
    pub async fn agent(&self, register: Value) -> String {
        let id = register["agentId"].as_str().unwrap().to_owned();
        self.post("agents/register", register).await.ok(201);
        self.post(&format!("agents/{id}/token"), json!({})).await.ok(201)["token"]
            .as_str()
            .unwrap()
            .to_owned()
    }

    /// Returns the value of an integer metric: the sum of all series with this text in their labels.
    pub async fn metric(&self, name: &str, labels: &str) -> u64 {
        let text = self.get("/metrics").await.text;
        let lines = text
            .lines()
            .filter(|line| line.split(['{', ' ']).next() == Some(name) && line.contains(labels));
        lines
            .filter_map(|line| line.rsplit(' ').next()?.parse::<u64>().ok())
            .sum()
    }
}

/// Password of every user that [`Api::user`] creates.
pub const PASSWORD: &str = "correct horse battery";

/// Event on an agent's socket.
#[derive(Debug, Clone, PartialEq)]
pub enum SocketEvent {
    Frame(Value),
    /// Code and reason of the close frame. The code is 1006 if the connection ended without one. No event follows.
    Closed(u16, String),
}

/// A WebSocket without a protocol of its own.
pub type RawSocket = WebSocketStream<MaybeTlsStream<TcpStream>>;

/// Opens a WebSocket. `url` begins with `http`. Returns the HTTP status if the server rejects it.
pub async fn open_websocket(url: &str, headers: &[(&str, &str)]) -> Result<RawSocket, u16> {
    let url = url.replacen("http", "ws", 1);
    let mut request = url.into_client_request().unwrap();
    for (name, value) in headers {
        let name: HeaderName = name.parse().unwrap();
        request.headers_mut().insert(name, value.parse().unwrap());
    }
    match tokio_tungstenite::connect_async(request).await {
        Ok((stream, _)) => Ok(stream),
        Err(Error::Http(response)) => Err(response.status().as_u16()),
        Err(error) => panic!("cannot open a WebSocket: {error}"),
    }
}

/// WebSocket connection of an agent that sends and receives single frames.
pub struct Socket {
    stream: RawSocket,
}

impl Socket {
    /// Connects as an agent. `query` is `agent_id=ID`, with further parameters if needed.
    pub async fn connect(api: &Api, query: &str, key: &str) -> Self {
        Self::try_connect(api, query, key).await.unwrap()
    }

    /// Like [`Socket::connect`], but returns the HTTP status if the node rejects the connection.
    pub async fn try_connect(api: &Api, query: &str, key: &str) -> Result<Self, u16> {
        let url = api.url(&format!("agents/connect?{query}"));
        let stream = open_websocket(&url, &[("X-Agent-API-Key", key)]).await?;
        Ok(Self { stream })
    }

    /// Sends a JSON frame.
    pub async fn send(&mut self, frame: Value) {
        self.send_message(Message::text(frame.to_string())).await;
    }

    /// Sends any WebSocket message.
    pub async fn send_message(&mut self, message: Message) {
        self.stream.send(message).await.unwrap();
    }

    /// Sends a message. Returns false if the connection is already closed.
    pub async fn try_send(&mut self, message: Message) -> bool {
        self.stream.send(message).await.is_ok()
    }

    /// Waits for the next event. Answers WebSocket pings and skips them.
    pub async fn next(&mut self) -> SocketEvent {
        self.next_within(WAIT_TIMEOUT)
            .await
            .expect("an event within the timeout")
    }

    /// Like [`Socket::next`], but returns `None` after a timeout.
    pub async fn next_within(&mut self, timeout: Duration) -> Option<SocketEvent> {
        let deadline = tokio::time::Instant::now() + timeout;
        loop {
            let message = tokio::time::timeout_at(deadline, self.stream.next()).await.ok()?;
            return Some(match message {
                Some(Ok(Message::Text(text))) => SocketEvent::Frame(serde_json::from_str(&text).unwrap()),
                Some(Ok(Message::Close(Some(frame)))) => {
                    SocketEvent::Closed(frame.code.into(), frame.reason.to_string())
                }
                Some(Ok(Message::Close(None)) | Err(_)) | None => SocketEvent::Closed(1006, String::new()),
                Some(Ok(_)) => continue,
            });
        }
    }

    /// Returns the payload of the next frame of this type. Skips other frames.
    pub async fn frame(&mut self, kind: &str) -> Value {
        loop {
            match self.next().await {
                SocketEvent::Frame(mut frame) if frame["type"] == kind => return frame["payload"].take(),
                SocketEvent::Frame(_) => {}
                SocketEvent::Closed(code, reason) => {
                    panic!("closed with {code} ({reason}) instead of {kind}")
                }
            }
        }
    }

    /// Reads until the node closes the connection. Returns code and reason.
    pub async fn closed(&mut self) -> (u16, String) {
        loop {
            if let SocketEvent::Closed(code, reason) = self.next().await {
                return (code, reason);
            }
        }
    }

    /// Closes the connection from this side.
    pub async fn close(mut self) {
        let _ = self.stream.close(None).await;
        while let Some(Ok(_)) = self.stream.next().await {}
    }
}
