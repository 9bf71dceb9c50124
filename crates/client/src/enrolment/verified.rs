//! Finds the cluster of a long join token, by the hash of its CA. Agents and new machines both use it.

use std::time::Duration;

use regent_dial::Proxies;
use regent_tls::{JoinToken, Trust};

use super::{EnrolmentError, invalid, with_causes};
use crate::Client;

/// Time that each member has to present the CA.
const CA_TIMEOUT: Duration = Duration::from_secs(5);

/// A cluster with the CA that the token names.
#[derive(derive_more::Debug)]
#[debug("VerifiedCluster")]
pub struct VerifiedCluster {
    /// Certificate of that CA in PEM format.
    pub ca: String,
    secret: String,
    proxies: Proxies,
}

impl VerifiedCluster {
    /// Downloads the CA from the first member that has the right one. Sends no secret.
    ///
    /// # Errors
    /// [`EnrolmentError::ClusterNotFound`], or [`EnrolmentError::Invalid`] for a bad URL.
    pub async fn find(token: &JoinToken, proxies: Proxies) -> Result<Self, EnrolmentError> {
        let mut failures = Vec::new();
        let mut is_retryable = false;
        for url in &token.urls {
            let stranger =
                Client::with_tls([url], None, regent_tls::accept_any_certificate(), proxies.clone());
            match stranger.map_err(invalid)?.with_timeout(CA_TIMEOUT).ca().await {
                Ok(Some(ca)) if regent_tls::fingerprint(&ca.certificate) == token.ca_hash => {
                    return Ok(Self {
                        ca: ca.certificate,
                        secret: token.secret.clone(),
                        proxies,
                    });
                }
                Ok(_) => failures.push(format!(
                    "{url} has another CA than the token. If the keys were rotated since, create a new token; otherwise another \
                     server has that address"
                )),
                Err(error) => {
                    is_retryable |= error.is_retryable();
                    failures.push(format!(
                        "{}; check that the node runs, and that the firewall lets this machine reach it",
                        with_causes(&error)
                    ));
                }
            }
        }
        Err(EnrolmentError::ClusterNotFound {
            failures,
            is_retryable,
        })
    }

    /// Returns a client that trusts only this CA, and sends the secret of the token to these members.
    ///
    /// # Errors
    /// [`EnrolmentError::Invalid`] unless all URLs begin with `https://`.
    pub fn client(&self, urls: &[String]) -> Result<Client, EnrolmentError> {
        require_https(urls)?;
        let tls = Trust::from_pem(&self.ca).map_err(invalid)?;
        Client::with_tls(urls, Some(self.secret.clone()), tls, self.proxies.clone()).map_err(invalid)
    }
}

pub(super) fn require_https(urls: &[String]) -> Result<(), EnrolmentError> {
    match urls.iter().find(|url| !url.starts_with("https://")) {
        Some(url) => Err(invalid(format!(
            "{url} is not an https URL, so the join token would be sent in plain text"
        ))),
        None => Ok(()),
    }
}
