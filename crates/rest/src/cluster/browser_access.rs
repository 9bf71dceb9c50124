//! Serves `/cluster/browser-access`: the names and the certificate for browsers. No response contains a key.

use axum::extract::State as Handle;
use axum::response::Response;
use regent_node::api::error::{ApiError, Result};
use regent_node::api::openapi::WriteProblems;
use regent_node::api::query::{NoQuery, Query};
use regent_node::api::{Api, response};
use regent_node::browser_access::{BrowserNames, expiry_of, needs_order};
use regent_node::cluster::wall_now;
use regent_node::record_watch::{RecordWatch, Watched};
use regent_node::request::{ReadRequest, ReadView, WriteRequest};
use regent_state::record::{AcmeService, BrowserAccess, BrowserSettings, CertificateSource, IssuerKey};
use regent_state::{Operation, Permission, State};
use regent_tls::{BrowserCertificate, Trust};
use regent_types::keys::CertificateWithKey;
use regent_types::{Code, browser_access as api};
use reqwest::Url;
use std::time::Duration;

use crate::wait::GetQuery;

/// Longest wait for name servers. The slowest DNS providers need about ten minutes.
const MAX_DNS_DELAY: Duration = Duration::from_mins(15);
/// Size of all settings as JSON. Each event about the cluster contains them.
const MAX_SETTINGS_BYTES: usize = 64 << 10;

/// Get the access for browsers
///
/// Answers 409 if it is not set. `wait` waits for the end of the order of a certificate, whatever `changedAfter` is.
/// Requires the role admin.
#[utoipa::path(get, path = "/api/v1/cluster/browser-access", tag = "cluster", operation_id = "getBrowserAccess",
    params(GetQuery),
    responses((status = 200, description = "The settings, and the state of the certificate", body = api::BrowserAccess), WriteProblems))]
pub(crate) async fn get(
    request: ReadRequest,
    Query(query): Query<GetQuery>,
    Handle(watch): Handle<RecordWatch>,
) -> Result<Response> {
    let authorize = |snapshot: &ReadView| snapshot.authorize(Permission::ManageCluster);
    let is_settled = |state: &State| {
        let access = state.browser_access().map(view);
        access.is_none_or(|access| !access.is_renewing || access.error.is_some())
    };
    let snapshot = query
        .view(&request, &watch, Watched::Any, &authorize, &is_settled)
        .await?;
    authorize(&snapshot)?;
    let Some(access) = snapshot.state().browser_access() else {
        let detail =
            "the cluster has no settings for browsers; see `regent cluster browser-access set --help`";
        return Err(ApiError::new(Code::WrongState, detail));
    };
    Ok(snapshot.json(&view(access)))
}

/// Set the access for browsers
///
/// All nodes use the settings within a second, in place of their own `--console-url` and `--session-domain`. Setting the same ones
/// again retries a failed order. Requires the role admin.
#[utoipa::path(put, path = "/api/v1/cluster/browser-access", tag = "cluster", operation_id = "setBrowserAccess",
    request_body = api::SetBrowserAccess,
    responses((status = 204, description = "The settings are stored"), WriteProblems))]
pub(crate) async fn put(_: NoQuery, request: WriteRequest) -> Result<Response> {
    request.authorize(Permission::ManageCluster)?;
    let settings = parse(&request.api, request.json()?)?;
    let done = request
        .propose(Operation::SetBrowserAccess(Some(settings)))
        .await?;
    Ok(response::no_content(done.revision))
}

/// Remove the access for browsers
///
/// Each node then uses its own settings again. Requires the role admin.
#[utoipa::path(delete, path = "/api/v1/cluster/browser-access", tag = "cluster", operation_id = "removeBrowserAccess",
    responses((status = 204, description = "The settings are removed"), WriteProblems))]
pub(crate) async fn delete(_: NoQuery, request: WriteRequest) -> Result<Response> {
    Ok(response::no_content(
        request.propose(Operation::SetBrowserAccess(None)).await?.revision,
    ))
}

fn parse(api: &Api, body: api::SetBrowserAccess) -> Result<BrowserSettings> {
    let invalid = |detail: String| ApiError::new(Code::InvalidRequest, detail);
    if serde_json::json!(body).to_string().len() > MAX_SETTINGS_BYTES {
        return Err(invalid(format!(
            "the settings have more than {MAX_SETTINGS_BYTES} bytes; pass fewer certificates"
        )));
    }
    let source = match (body.source, body.certificate, body.acme) {
        (api::CertificateSource::External, None, None) => CertificateSource::External,
        (api::CertificateSource::Trial, None, None) => CertificateSource::Trial,
        (api::CertificateSource::Own, Some(certificate), None) => CertificateSource::Own(certificate),
        (api::CertificateSource::Acme, None, Some(acme)) => CertificateSource::Acme(parse_acme(acme)?),
        _ => {
            return Err(ApiError::field(
                "source",
                "must be `own` with `certificate`, `acme` with `acme`, or another with neither",
            ));
        }
    };
    if source != CertificateSource::External && api.options().tls.is_none() {
        return Err(ApiError::field(
            "source",
            "must be `external`, because the nodes run without TLS",
        ));
    }

    let mut settings = BrowserSettings {
        console_url: body.console_url,
        session_domain: body.session_domain.to_ascii_lowercase(),
        source,
    };
    let names = BrowserNames::of(&settings).map_err(invalid)?;
    settings.console_url = names.origin();
    // Requests to such a node would go to a session, so that not even this setting could be changed back.
    for member in api.node().status().members {
        if Url::parse(&member.http).is_ok_and(|url| names.sessions.contains(url.authority())) {
            let message = format!(
                "contains the name of a node, {}; give sessions a domain of their own",
                member.http
            );
            return Err(ApiError::field("sessionDomain", message));
        }
    }
    if let CertificateSource::Own(certificate) = &settings.source {
        check_certificate(certificate, &names).map_err(invalid)?;
    }
    Ok(settings)
}

fn parse_acme(acme: api::AcmeSettings) -> Result<AcmeService> {
    if !Url::parse(&acme.directory).is_ok_and(|url| url.scheme() == "https") {
        return Err(ApiError::field("acme.directory", "must be an https URL"));
    }
    if !acme.email.contains('@') {
        return Err(ApiError::field("acme.email", "must be an email address"));
    }
    if acme.dns_delay.duration() > MAX_DNS_DELAY {
        return Err(ApiError::field("acme.dnsDelay", "must be at most 15m"));
    }
    if let Some(pem) = &acme.ca {
        Trust::from_pem(pem).map_err(|error| ApiError::field("acme.ca", error.to_string()))?;
    }
    Ok(AcmeService {
        directory: acme.directory,
        email: acme.email,
        ca: acme.ca,
        dns_delay_ms: acme.dns_delay.millis(),
    })
}

fn check_certificate(pem: &CertificateWithKey, names: &BrowserNames) -> std::result::Result<(), String> {
    let certificate = BrowserCertificate::parse(pem).map_err(|error| error.to_string())?;
    if certificate.not_after() <= (wall_now().0 / 1_000).cast_signed() {
        return Err("the certificate has expired".to_owned());
    }
    match names
        .in_certificate()
        .iter()
        .find(|name| !certificate.covers(name))
    {
        Some(name) => Err(format!("the certificate lacks the name {name}")),
        None => Ok(()),
    }
}

fn view(access: &BrowserAccess) -> api::BrowserAccess {
    api::BrowserAccess {
        console_url: access.settings.console_url.clone(),
        session_domain: access.settings.session_domain.clone(),
        source: match access.settings.source {
            CertificateSource::External => api::CertificateSource::External,
            CertificateSource::Own(_) => api::CertificateSource::Own,
            CertificateSource::Trial => api::CertificateSource::Trial,
            CertificateSource::Acme(_) => api::CertificateSource::Acme,
        },
        expires_at: expiry_of(access),
        is_renewing: needs_order(access),
        error: access.order.as_ref().and_then(|order| order.error.clone()),
        trial_ca: match &access.issuer_key {
            Some(IssuerKey::TrialCa(ca)) => Some(ca.certificate.clone()),
            Some(IssuerKey::AcmeAccount(_)) | None => None,
        },
    }
}
