//! A small OIDC provider inside the test. It trusts its client, so that only Regent's own checks can refuse a replay.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::Router;
use axum::extract::State;
use axum::http::{HeaderMap, StatusCode};
use axum::routing::{get, post};
use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use parking_lot::Mutex;
use regent_harness::Json;
use ring::rand::SystemRandom;
use ring::signature::{ECDSA_P256_SHA256_FIXED_SIGNING as P256, EcdsaKeyPair, KeyPair as _};
use serde_json::{Value, json};

pub(crate) fn base64(bytes: impl AsRef<[u8]>) -> String {
    URL_SAFE_NO_PAD.encode(bytes)
}

/// Returns the part of a JWT that is signed.
pub(crate) fn unsigned(header: &Value, claims: &Value) -> String {
    format!("{}.{}", base64(header.to_string()), base64(claims.to_string()))
}

/// A key for ES256.
pub(crate) struct Key {
    id: String,
    pair: EcdsaKeyPair,
}

impl Key {
    pub(crate) fn new(id: &str) -> Self {
        let random = SystemRandom::new();
        let document = EcdsaKeyPair::generate_pkcs8(&P256, &random).unwrap();
        let pair = EcdsaKeyPair::from_pkcs8(&P256, document.as_ref(), &random).unwrap();
        Self {
            id: id.to_owned(),
            pair,
        }
    }

    pub(crate) fn public(&self) -> &[u8] {
        self.pair.public_key().as_ref()
    }

    pub(crate) fn jwk(&self) -> Value {
        let (x, y) = self.public()[1..].split_at(32);
        json!({ "kty": "EC", "crv": "P-256", "kid": self.id, "x": base64(x), "y": base64(y) })
    }

    pub(crate) fn sign(&self, claims: &Value) -> String {
        self.sign_with(json!({}), claims)
    }

    pub(crate) fn sign_with(&self, header: Value, claims: &Value) -> String {
        let message = unsigned(
            &changed(json!({ "alg": "ES256", "kid": self.id }), header),
            claims,
        );
        let signature = self.pair.sign(&SystemRandom::new(), message.as_bytes()).unwrap();
        format!("{message}.{}", base64(signature))
    }
}

/// Everything that the provider answers and has seen.
pub(crate) struct Behaviour {
    pub(crate) key: Key,
    pub(crate) discovery: Value,
    /// Response of the token endpoint.
    pub(crate) answer: Value,
    pub(crate) userinfo: Value,
    /// Response of the device authorization endpoint.
    pub(crate) codes: Value,
    /// Id and secret that the device flow requires, if it checks them.
    pub(crate) device_client: Option<(&'static str, Option<&'static str>)>,
    /// Scopes of all requests to the device authorization endpoint, which denies `offline_access`.
    pub(crate) device_scopes: Vec<String>,
    /// Lets the token endpoint deny that scope instead, as Keycloak does.
    pub(crate) denies_offline_late: bool,
    pub(crate) is_down: bool,
    pub(crate) key_fetches: usize,
    /// Form and `Authorization` header of the last request to the token endpoint.
    pub(crate) redeemed: BTreeMap<String, String>,
}

type Shared = Arc<Mutex<Behaviour>>;

pub(crate) struct Issuer {
    pub(crate) url: String,
    pub(crate) behaviour: Shared,
}

impl Issuer {
    /// Serves until the runtime of the test ends.
    pub(crate) async fn start() -> Self {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let behaviour = Arc::new(Mutex::new(Behaviour {
            key: Key::new("first"),
            discovery: json!({
                "issuer": url, "jwks_uri": format!("{url}/keys"), "authorization_endpoint": format!("{url}/login"),
                "token_endpoint": format!("{url}/token"), "device_authorization_endpoint": format!("{url}/device"),
                "scopes_supported": ["openid", "email", "phone"], "userinfo_endpoint": format!("{url}/userinfo"),
            }),
            answer: Value::Null,
            userinfo: json!({ "sub": "1" }),
            device_client: None,
            codes: json!({ "device_code": "secret", "user_code": "AB-CD", "verification_uri": url, "expires_in": 60 }),
            device_scopes: Vec::new(),
            denies_offline_late: false,
            is_down: false,
            key_fetches: 0,
            redeemed: BTreeMap::new(),
        }));
        let router = Router::new()
            .route("/.well-known/openid-configuration", get(discovery))
            .route("/keys", get(keys))
            .route("/token", post(token))
            .route("/device", post(device))
            .route("/userinfo", get(userinfo))
            .with_state(behaviour.clone());
        tokio::spawn(async move { axum::serve(listener, router).await });
        Self { url, behaviour }
    }

    /// Also serves the provider with TLS. Returns that URL and the certificate.
    pub(crate) async fn with_tls(&self) -> (String, String) {
        let made = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
        let key = made.signing_key.serialize_der().try_into().unwrap();
        let config = regent_tls::ServerConfig::builder_with_provider(regent_tls::provider())
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth();
        let config = config
            .with_single_cert(vec![made.cert.der().clone()], key)
            .unwrap();
        let acceptor = tokio_rustls::TlsAcceptor::from(Arc::new(config));
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (url, plain) = (
            format!("https://{}", listener.local_addr().unwrap()),
            self.url.replace("http://", ""),
        );
        tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                if let Ok(mut client) = acceptor.accept(client).await {
                    let mut server = tokio::net::TcpStream::connect(&plain).await.unwrap();
                    tokio::spawn(
                        async move { tokio::io::copy_bidirectional(&mut client, &mut server).await },
                    );
                }
            }
        });
        (url, made.cert.pem())
    }

    /// Returns valid claims with these changes. `null` removes a claim.
    pub(crate) fn claims(&self, changes: Value) -> Value {
        let valid = json!({
            "iss": self.url, "aud": "regent", "sub": "1", "exp": u32::MAX, "email": "carol@example.org", "email_verified": true,
            "groups": ["staff"],
        });
        changed(valid, changes)
    }

    pub(crate) fn jwt(&self, changes: Value) -> String {
        self.behaviour.lock().key.sign(&self.claims(changes))
    }

    /// Makes the token endpoint return an ID token with these changes.
    pub(crate) fn confirm(&self, changes: Value) {
        let claims = changed(self.claims(json!({ "aud": "console" })), changes);
        let jwt = self.behaviour.lock().key.sign(&claims);
        self.behaviour.lock().answer = json!({ "id_token": jwt, "access_token": "access" });
    }

    /// Returns the body of a provider record with these changes.
    pub(crate) fn spec(&self, changes: Value) -> Value {
        let valid = json!({
            "issuer": self.url, "audiences": ["regent"], "userClaim": "email", "groupsClaim": "groups",
            "clientId": "console", "clientSecret": "hunter2",
            "rules": [
                { "claims": { "groups": "ops", "/org/level": 3 }, "role": "operator" },
                { "claims": { "groups": "staff" }, "role": "user" },
            ],
        });
        changed(valid, changes)
    }
}

pub(crate) fn changed(mut object: Value, changes: Value) -> Value {
    let (Some(members), Value::Object(changes)) = (object.as_object_mut(), changes) else {
        panic!("both must be objects");
    };
    members.extend(changes);
    members.retain(|_, value| !value.is_null());
    object
}

async fn discovery(State(shared): State<Shared>) -> Json<Value> {
    Json(shared.lock().discovery.clone())
}

async fn device(State(shared): State<Shared>, form: String) -> (StatusCode, Json<Value>) {
    let form: BTreeMap<String, String> = serde_urlencoded::from_str(&form).unwrap();
    let mut behaviour = shared.lock();
    behaviour.device_scopes.push(form["scope"].clone());
    if form["scope"].contains("offline_access") && !behaviour.denies_offline_late {
        return (StatusCode::BAD_REQUEST, Json(json!({ "error": "invalid_scope" })));
    }
    (StatusCode::OK, Json(behaviour.codes.clone()))
}

async fn userinfo(State(shared): State<Shared>, headers: HeaderMap) -> Json<Value> {
    assert_eq!(headers["authorization"], "Bearer access");
    Json(shared.lock().userinfo.clone())
}

async fn keys(State(shared): State<Shared>) -> Result<Json<Value>, StatusCode> {
    let mut behaviour = shared.lock();
    behaviour.key_fetches += 1;
    if behaviour.is_down {
        return Err(StatusCode::SERVICE_UNAVAILABLE);
    }
    let symmetric = json!({ "kty": "oct", "k": base64(behaviour.key.public()) });
    Ok(Json(
        json!({ "keys": [{ "kty": "new" }, symmetric, behaviour.key.jwk()] }),
    ))
}

async fn token(State(shared): State<Shared>, headers: HeaderMap, form: String) -> (StatusCode, Json<Value>) {
    let mut behaviour = shared.lock();
    behaviour.redeemed = serde_urlencoded::from_str(&form).unwrap();
    let header = headers
        .get("authorization")
        .map(|value| value.to_str().unwrap().to_owned());
    behaviour
        .redeemed
        .extend(header.map(|header| ("authorization".to_owned(), header)));
    let sent = |name: &str| behaviour.redeemed.get(name).cloned();
    if let Some((id, secret)) = behaviour.device_client.filter(|_| sent("device_code").is_some()) {
        let basic = secret.map(|secret| format!("Basic {}", STANDARD.encode(format!("{id}:{secret}"))));
        if sent("authorization") != basic || sent("client_id").as_deref() != secret.is_none().then_some(id) {
            let error =
                json!({ "error": "invalid_client", "error_description": "the secret hunter2 has expired" });
            return (StatusCode::UNAUTHORIZED, Json(error));
        }
    }
    if behaviour
        .device_scopes
        .last()
        .is_some_and(|scope| scope.contains("offline_access"))
    {
        return (StatusCode::BAD_REQUEST, Json(json!({ "error": "not_allowed" })));
    }
    let is_error = behaviour.answer["error"].is_string();
    let status = if is_error {
        StatusCode::BAD_REQUEST
    } else {
        StatusCode::OK
    };
    (status, Json(behaviour.answer.clone()))
}
