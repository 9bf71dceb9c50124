//! Orders a certificate from an ACME service (RFC 8555), with the challenge DNS-01, which wildcards need.
//!
//! A program of the operator sets the DNS records. It gets the arguments of lego's provider `exec`:
//!
//! ```text
//! HOOK present _acme-challenge.example.org. VALUE
//! HOOK cleanup _acme-challenge.example.org. VALUE
//! ```
//!
//! Invariant: the API cannot choose that program, and the ACME service cannot choose the names of the records.

use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use axum::http;
use bytes::Bytes;
use futures::future::BoxFuture;
use instant_acme::{
    Account, AuthorizationStatus, BodyWrapper, BytesResponse, ChallengeType, HttpClient, Identifier,
    NewAccount, NewOrder, Order, OrderStatus, RetryPolicy,
};
use regent_node::options::Options;
use regent_node::outbound;
use regent_state::record::{AcmeService, ClientSecret, IssuerKey};
use regent_types::keys::CertificateWithKey;
use tokio::process::Command;
use tokio::time::{sleep, timeout};

/// Timeout of one request, of one run of the hook, and of each wait for the service.
const STEP_TIMEOUT: Duration = Duration::from_mins(2);
/// Timeout of a whole order. Longer than its steps with the longest delay for DNS.
const ORDER_TIMEOUT: Duration = Duration::from_mins(30);
/// Size of a response. A chain of certificates has a few KiB.
const MAX_RESPONSE_BYTES: usize = 64 << 10;

#[derive(Debug, thiserror::Error)]
enum OrderError {
    #[error("the request to the ACME service failed")]
    Service(#[from] instant_acme::Error),
    #[error("{0}")]
    Other(String),
}

/// A TXT record that proves the control of a domain.
struct Record {
    name: String,
    value: String,
}

/// Orders a certificate for these DNS names. Creates an account, unless `issuer_key` has one.
pub(crate) async fn order(
    service: &AcmeService,
    hook: &DnsHook<'_>,
    names: &[String],
    issuer_key: &mut Option<IssuerKey>,
) -> Result<CertificateWithKey, String> {
    let mut records = Vec::new();
    let steps = async {
        let mut order = begin(service, names, issuer_key).await?;
        for record in needed_records(&mut order, names).await? {
            // A hook that fails may still have set its record.
            let presented = hook.run("present", &record).await;
            records.push(record);
            presented.map_err(OrderError::Other)?;
        }
        if !records.is_empty() {
            sleep(Duration::from_millis(service.dns_delay_ms)).await;
        }
        validate(&mut order).await?;
        let key = order.finalize().await?;
        let certificate = order
            .poll_certificate(&RetryPolicy::new().timeout(STEP_TIMEOUT))
            .await?;
        Ok::<_, OrderError>(CertificateWithKey { certificate, key })
    };
    let result = timeout(ORDER_TIMEOUT, steps).await;

    for record in &records {
        if let Err(error) = hook.run("cleanup", record).await {
            tracing::warn!(error, "failed to remove a DNS record; leaving it");
        }
    }
    result
        .map_err(|_| "the order has timed out".to_owned())?
        .map_err(|error| outbound::describe(&error))
}

async fn begin(
    service: &AcmeService,
    names: &[String],
    issuer_key: &mut Option<IssuerKey>,
) -> Result<Order, OrderError> {
    let http = outbound::client(service.ca.as_deref(), STEP_TIMEOUT).map_err(OrderError::Other)?;
    let builder = Account::builder_with_http(Box::new(Transport(http)));
    let stored = match issuer_key {
        Some(IssuerKey::AcmeAccount(json)) => serde_json::from_str(&json.0).ok(),
        Some(IssuerKey::TrialCa(_)) | None => None,
    };
    let account = if let Some(credentials) = stored {
        builder.from_credentials(credentials).await?
    } else {
        let contact = format!("mailto:{}", service.email);
        let new = NewAccount {
            contact: &[&contact],
            terms_of_service_agreed: true,
            only_return_existing: false,
        };
        let (account, credentials) = builder.create(&new, service.directory.clone(), None).await?;
        *issuer_key = Some(IssuerKey::AcmeAccount(ClientSecret(
            serde_json::json!(credentials).to_string(),
        )));
        account
    };

    let identifiers: Vec<_> = names.iter().cloned().map(Identifier::Dns).collect();
    let order = account.new_order(&NewOrder::new(&identifiers)).await;
    // The service has lost or closed the account. The next attempt creates another one.
    if let Err(instant_acme::Error::Api(problem)) = &order
        && let Some(
            "urn:ietf:params:acme:error:accountDoesNotExist" | "urn:ietf:params:acme:error:unauthorized",
        ) = problem.r#type.as_deref()
    {
        *issuer_key = None;
    }
    Ok(order?)
}

/// Returns a record for each name that the service has not validated recently.
async fn needed_records(order: &mut Order, names: &[String]) -> Result<Vec<Record>, OrderError> {
    let mut records = Vec::new();
    let mut authorizations = order.authorizations();
    while let Some(mut authorization) = authorizations.next().await.transpose()? {
        if authorization.status == AuthorizationStatus::Valid {
            continue;
        }
        let name = authorization.identifier().to_string();
        if !names.contains(&name) {
            return Err(OrderError::Other(format!(
                "the ACME service asks for a proof of {name:?}, which was not ordered"
            )));
        }
        let Some(challenge) = authorization.challenge(ChallengeType::Dns01) else {
            return Err(OrderError::Other(format!(
                "the ACME service offers no challenge DNS-01 for {name}"
            )));
        };
        records.push(Record {
            name: format!("_acme-challenge.{}.", name.trim_start_matches("*.")),
            value: challenge.key_authorization().dns_value(),
        });
    }
    Ok(records)
}

/// Lets the service read the records, and waits for its decision.
async fn validate(order: &mut Order) -> Result<(), OrderError> {
    let mut authorizations = order.authorizations();
    while let Some(mut authorization) = authorizations.next().await.transpose()? {
        if authorization.status == AuthorizationStatus::Pending
            && let Some(mut challenge) = authorization.challenge(ChallengeType::Dns01)
        {
            challenge.set_ready().await?;
        }
    }
    if order
        .poll_ready(&RetryPolicy::new().timeout(STEP_TIMEOUT))
        .await?
        == OrderStatus::Ready
    {
        return Ok(());
    }

    // The order itself does not say why it is invalid.
    let mut reasons = Vec::new();
    let mut authorizations = order.authorizations();
    while let Some(mut authorization) = authorizations.next().await.transpose()? {
        let challenges = &authorization.refresh().await?.challenges;
        reasons.extend(
            challenges
                .iter()
                .filter_map(|challenge| challenge.error.as_ref()?.detail.clone()),
        );
    }
    Err(OrderError::Other(format!(
        "the ACME service has not accepted the DNS records; check the hook, or raise --dns-delay: {}",
        reasons.join("; ")
    )))
}

/// The program that sets DNS records.
pub struct DnsHook<'a>(&'a Path);

impl<'a> DnsHook<'a> {
    /// Returns the hook of this node, or the reason why it cannot run.
    pub fn of(options: &'a Options) -> Result<Self, String> {
        let path = options.dns_hook.as_deref().ok_or("it has no setting dns-hook")?;
        rustix::fs::access(path, rustix::fs::Access::EXEC_OK)
            .map_err(|error| format!("it cannot run the DNS hook {}: {error}", path.display()))?;
        Ok(Self(path))
    }

    async fn run(&self, action: &str, record: &Record) -> Result<(), String> {
        let mut command = Command::new(self.0);
        command
            .args([action, &record.name, &record.value])
            .stdin(Stdio::null())
            .kill_on_drop(true);
        let reason = match timeout(STEP_TIMEOUT, command.output()).await {
            Ok(Ok(output)) if output.status.success() => return Ok(()),
            Ok(Ok(output)) => {
                let errors = String::from_utf8_lossy(&output.stderr);
                format!(
                    "{}: {}",
                    output.status,
                    errors.trim().lines().next_back().unwrap_or("no message")
                )
            }
            Ok(Err(error)) => error.to_string(),
            Err(_) => format!("it has not ended within {STEP_TIMEOUT:?}"),
        };
        Err(format!(
            "`{} {action} {}` failed: {reason}",
            self.0.display(),
            record.name
        ))
    }
}

/// Sends the requests of `instant-acme` with the proxies and the TLS of all other requests.
struct Transport(reqwest::Client);

impl HttpClient for Transport {
    fn request(
        &self,
        request: http::Request<BodyWrapper<Bytes>>,
    ) -> BoxFuture<'static, Result<BytesResponse, instant_acme::Error>> {
        let client = self.0.clone();
        let failed = |error: reqwest::Error| instant_acme::Error::Other(error.into());
        Box::pin(async move {
            let request = request.map(reqwest::Body::wrap).try_into().map_err(failed)?;
            let response = outbound::send(reqwest::RequestBuilder::from_parts(client, request)).await;
            let response = http::Response::from(response.map_err(instant_acme::Error::Other)?);
            Ok(response
                .map(|body| http_body_util::Limited::new(body, MAX_RESPONSE_BYTES))
                .into())
        })
    }
}
