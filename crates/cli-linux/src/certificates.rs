//! `regent ca`: creates the CA with which nodes issue their own certificates, for installations without `regent init`.
//!
//! Invariant: an existing CA is never replaced.

use std::path::PathBuf;

use regent_tls::{Authority, CA_DAYS};
use serde::Serialize;

use crate::usage_error::UsageError;
use crate::{output, secrets};

/// Maximum lifetime in days: 100 years.
const MAX_DAYS: i64 = 36_500;
/// Domain of the names that identify nodes to each other. Users cannot request names in it.
const RESERVED_DOMAIN: &str = ".regent.internal";

/// Flags of `regent ca`.
#[derive(Debug, clap::Args)]
pub(crate) struct CaArgs {
    /// Directory for ca.pem (certificate, public) and ca.key (private key).
    #[arg(long, value_name = "DIR")]
    out: PathBuf,
    /// Lifetime of the CA in days.
    #[arg(long, value_name = "N", default_value_t = CA_DAYS, value_parser = clap::value_parser!(u32).range(1..=MAX_DAYS))]
    days: u32,
}

/// A file that was written, for the output of the command.
#[derive(Debug, Serialize)]
struct WrittenFile {
    file: PathBuf,
    #[serde(rename = "what")]
    description: &'static str,
}

/// Runs `regent ca`.
pub(crate) fn create_ca(args: &CaArgs, format: output::Format) -> anyhow::Result<()> {
    let certificate = args.out.join("ca.pem");
    let key = args.out.join("ca.key");
    if key.exists() {
        return Err(UsageError(format!(
            "{} already contains a CA, and replacing it would invalidate all its certificates: choose another directory, \
             or remove {}",
            args.out.display(),
            key.display()
        ))
        .into());
    }
    let ca = Authority::create(args.days)?;
    secrets::create_folder(&args.out)?;
    secrets::write_all(&[
        (&certificate, &ca.certificate, secrets::PUBLIC),
        // Written last, because this file counts as proof of a complete CA.
        (&key, &ca.key, secrets::PRIVATE),
    ])?;

    let files = [
        WrittenFile {
            file: key,
            description: "private key of the CA, for --tls-ca-key",
        },
        WrittenFile {
            file: certificate,
            description: "CA certificate for all nodes, agents and clients",
        },
    ];
    output::records(format, &files, &["FILE", "DESCRIPTION"], |written| {
        vec![written.file.display().to_string(), written.description.to_owned()]
    })
}

/// Checks a host name for a node certificate. Rejects wildcards, which would also be valid for hosts that are not nodes.
pub(crate) fn check_host(host: &str) -> Result<(), String> {
    if host.ends_with(RESERVED_DOMAIN) {
        return Err(format!(
            "{host:?} is in the domain {RESERVED_DOMAIN}, which is reserved: use the address under which clients connect \
             to the node"
        ));
    }
    if regent_tls::is_host(host) {
        Ok(())
    } else {
        Err(format!(
            "{host:?} is neither an IP address nor a host name: remove ports, paths and wildcards"
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn existing_ca_is_not_replaced() {
        let folder = tempfile::tempdir().unwrap();
        std::fs::write(folder.path().join("ca.key"), "").unwrap();
        let args = CaArgs {
            out: folder.path().to_owned(),
            days: 1,
        };
        let error = create_ca(&args, output::Format::Json).unwrap_err();
        assert!(error.to_string().contains("already contains a CA"), "{error}");
    }

    #[test]
    fn only_plain_hosts_get_into_a_certificate() {
        for (host, reason) in [
            ("10.0.0.1:8000", "neither an IP address nor a host name"),
            ("https://a", "neither an IP address nor a host name"),
            ("*.example.org", "neither an IP address nor a host name"),
            ("node-2.regent.internal", "is reserved"),
        ] {
            let error = check_host(host).unwrap_err();
            assert!(error.contains(reason), "{host}: {error}");
        }
    }
}
