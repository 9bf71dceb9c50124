//! Loads the certificates of a node.
//!
//! A node without certificates may only listen on loopback addresses, unless `--plaintext` is set.

use std::sync::Arc;

use anyhow::Context as _;
use regent_server::{Credentials, Files, HttpClientAuth, has_log, key_files};
use regent_tls::OwnIssuer;
use regent_types::NodeId;
use regent_types::keys::Keyring;

use super::config::ServerConfig;
use crate::certificates::check_host;
use crate::join_token::JoinToken;
use crate::secrets;
use crate::settings::required;
use crate::usage_error::UsageError;

/// Returns true if the node has the key of the CA, or gets it when it joins. Rejects the settings that then have no effect.
pub(super) fn issues_certificate(config: &ServerConfig) -> Result<bool, UsageError> {
    let has_keyring = config
        .data
        .as_ref()
        .is_some_and(|data| data.join(key_files::KEYRING).exists());
    let gets_keyring = match config.join_token_file.as_deref() {
        Some(file) if file.is_file() => secrets::read(file).is_ok_and(|text| JoinToken::has_prefix(&text)),
        // A pipe can be read only once, and a missing file is reported later. Only such a token needs no --join.
        Some(_) => config.join.is_none() && config.tls_cert.is_none() && config.members.is_none(),
        None => false,
    };
    if config.tls_ca_key.is_none() && !has_keyring && !gets_keyring {
        return match config.tls_hosts {
            Some(_) => Err(UsageError(
                "--tls-hosts has no effect without --tls-ca-key: remove it".to_owned(),
            )),
            None => Ok(false),
        };
    }
    let others = [
        ("--tls-cert", config.tls_cert.is_some()),
        ("--tls-key", config.tls_key.is_some()),
        ("--cluster-secret-file", config.cluster_secret_file.is_some()),
        ("--tls-require-client-cert", config.tls_require_client_cert),
        ("--plaintext", config.plaintext),
    ];
    match others.into_iter().find(|(_, is_set)| *is_set) {
        Some((flag, _)) => Err(UsageError(format!(
            "the nodes of this cluster issue their own certificates: remove {flag}"
        ))),
        None => Ok(true),
    }
}

/// Issues the certificate of the node. The first start copies the CA of --tls-ca-key into the data directory.
pub(super) fn issue(config: &ServerConfig, node: NodeId) -> anyhow::Result<Arc<Credentials>> {
    let data = required(config.data.as_deref(), "data")?;
    let file = data.join(key_files::KEYRING);
    let stored = key_files::read_keyring(data)
        .with_context(|| format!("cannot read {}; copy that file from another node", file.display()))?;
    let keyring = match &stored {
        Some(stored) if has_log(data) || config.tls_ca_key.is_none() => stored.clone(),
        Some(_) | None => {
            let certificate = required(config.tls_ca.as_deref(), "tls-ca")?;
            Keyring::new(secrets::read_with_key(
                certificate,
                required(config.tls_ca_key.as_deref(), "tls-ca-key")?,
            )?)
        }
    };
    let issuer = OwnIssuer {
        keyring: Arc::new(keyring.clone()),
        file,
        hosts: hosts(config)?,
    };
    let credentials = Credentials::issue(issuer, node);
    let credentials =
        credentials.context("the node cannot issue its certificate; check the CA, its key and the clock")?;

    if stored.as_ref() != Some(&keyring) || !data.join(key_files::CA).exists() {
        secrets::create_folder(data)?;
        key_files::write_keyring(data, &keyring)
            .with_context(|| format!("cannot write to {}", data.display()))?;
    }
    Ok(Arc::new(credentials))
}

/// Returns the names for the certificate that the node issues.
pub(super) fn hosts(config: &ServerConfig) -> anyhow::Result<Vec<String>> {
    let url = regent_client::parse_server(&config.advertised_http(required(config.http, "http")?)?)?;
    let mut hosts = vec![
        url.host_str()
            .unwrap_or_default()
            .trim_matches(['[', ']'])
            .to_owned(),
    ];
    let further = config
        .tls_hosts
        .iter()
        .flat_map(|list| list.split(','))
        .map(str::trim);
    hosts.extend(further.filter(|host| !host.is_empty()).map(str::to_owned));
    for host in &hosts {
        check_host(host).map_err(UsageError)?;
    }
    Ok(hosts)
}

/// Loads the certificates from files, or returns `None` if the node may run without TLS.
pub(crate) fn load(config: &ServerConfig, node: NodeId) -> Result<Option<Arc<Credentials>>, UsageError> {
    let files = match (&config.tls_cert, &config.tls_key, &config.tls_ca) {
        (Some(cert), Some(key), Some(ca)) => Files {
            cert: cert.clone(),
            key: key.clone(),
            ca: ca.clone(),
        },
        (None, None, None) => return allow_plaintext(config).map(|()| None),
        (cert, key, ca) => {
            let missing: Vec<&str> = [("--tls-cert", cert), ("--tls-key", key), ("--tls-ca", ca)]
                .into_iter()
                .filter_map(|(flag, file)| file.is_none().then_some(flag))
                .collect();
            return Err(UsageError(format!(
                "--tls-cert, --tls-key and --tls-ca must be set together: add {}",
                missing.join(" and ")
            )));
        }
    };
    if config.plaintext {
        return Err(UsageError(
            "--plaintext cannot be used with --tls-cert: remove one of them".to_owned(),
        ));
    }
    let clients = if config.tls_require_client_cert {
        HttpClientAuth::Required
    } else {
        HttpClientAuth::Disabled
    };
    Credentials::load(files, node, clients)
        .map(|credentials| Some(Arc::new(credentials)))
        .map_err(|error| UsageError(error.to_string()))
}

/// Rejects a node without certificates that would send secrets over a network.
fn allow_plaintext(config: &ServerConfig) -> Result<(), UsageError> {
    if config.tls_require_client_cert {
        return Err(UsageError(
            "--tls-require-client-cert requires a certificate: set --tls-cert, --tls-key and --tls-ca"
                .to_owned(),
        ));
    }
    if config.plaintext {
        return Ok(());
    }
    for (flag, address) in [("--http", config.http), ("--peer", config.peer)] {
        if let Some(address) = address.filter(|address| !address.ip().is_loopback()) {
            return Err(UsageError(format!(
                "{flag} {address} is not a loopback address, and without TLS this node would send secrets over the \
                 network in plain text: set --tls-ca and --tls-ca-key (`regent ca` creates the files), \
                 or allow it with --plaintext"
            )));
        }
    }
    Ok(())
}
