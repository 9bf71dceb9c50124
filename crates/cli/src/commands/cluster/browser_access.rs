//! `regent cluster browser-access`: the names and the certificate under which browsers reach the cluster.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use regent_client::Client;
use regent_types::browser_access::{AcmeSettings, BrowserAccess, CertificateSource, SetBrowserAccess};
use regent_types::duration::HumanDuration;

use crate::output::{self, Format, or_dash};
use crate::secrets::read_with_key;

const SET_HELP: &str = "\
Both names need DNS records with the addresses of all nodes; that of the sessions is a wildcard.
Machines from `regent init` and `regent join` open the port of the console's URL, usually 443.

With --acme, each node needs the program /etc/regent/dns-hook (--dns-hook). It is called with
`present` or `cleanup`, the name of a TXT record, and its value.

Example:
  regent cluster browser-access set --console-url https://regent.example.org \\
      --session-domain example-sessions.net --acme admin@example.org";

const LETS_ENCRYPT: &str = "https://acme-v02.api.letsencrypt.org/directory";
/// Time for which the command waits for a certificate, beyond the delay for DNS. The cluster continues without it.
const ORDER_TIMEOUT: Duration = Duration::from_mins(5);

#[derive(Debug, clap::Subcommand)]
pub(crate) enum Command {
    /// Set the names and the certificate for all nodes, without a restart.
    #[command(after_help = SET_HELP)]
    Set(Box<SetArgs>),
    /// Show the names, and the state of the certificate.
    Get,
    /// Print the CA that browsers must trust after `set --trial`.
    Ca,
    /// Remove the settings, and close the port.
    Remove,
}

#[derive(Debug, clap::Args)]
#[command(group = clap::ArgGroup::new("source").required(true))]
pub(crate) struct SetArgs {
    /// URL of the web console, such as `https://regent.example.org`.
    #[arg(long, value_name = "URL")]
    console_url: String,
    /// Domain under which each session has a host name. Use one that has no other sites, because of their cookies.
    #[arg(long, value_name = "DOMAIN")]
    session_domain: String,

    /// Order and renew the certificate with ACME, with this contact. Accepts the terms of the service.
    #[arg(long, value_name = "EMAIL", group = "source", help_heading = "Certificate")]
    acme: Option<String>,
    /// Use your own certificate, followed by its intermediate certificates. Repeat the command to renew it.
    #[arg(
        long,
        value_name = "FILE",
        group = "source",
        requires = "key",
        help_heading = "Certificate"
    )]
    cert: Option<PathBuf>,
    /// Private key of --cert.
    #[arg(long, value_name = "FILE", requires = "cert", help_heading = "Certificate")]
    key: Option<PathBuf>,
    /// Sign the certificate with a CA for only these names, which each browser has to trust.
    #[arg(long, group = "source", help_heading = "Certificate")]
    trial: bool,
    /// Use no certificate and open no port, because a reverse proxy has both.
    #[arg(long, group = "source", help_heading = "Certificate")]
    external: bool,

    /// Directory of the ACME service.
    #[arg(long, value_name = "URL", default_value = LETS_ENCRYPT, requires = "acme", help_heading = "ACME")]
    acme_directory: String,
    /// CA of that service's own HTTPS certificate [default: the trust store of the nodes].
    #[arg(long, value_name = "FILE", requires = "acme", help_heading = "ACME")]
    acme_ca: Option<PathBuf>,
    /// Time after the hook until all name servers have the record.
    #[arg(
        long,
        value_name = "DURATION",
        default_value = "1m",
        requires = "acme",
        help_heading = "ACME"
    )]
    dns_delay: HumanDuration,
}

pub(super) async fn run(client: &Client, command: Command, format: Format) -> anyhow::Result<()> {
    match command {
        Command::Set(args) => {
            let deadline = Instant::now() + ORDER_TIMEOUT + args.dns_delay.duration();
            client.set_browser_access(&args.into_request()?).await?;
            show(&wait_for_certificate(client, deadline).await?, format)
        }
        Command::Get => show(&client.browser_access().await?, format),
        Command::Ca => {
            let ca = client
                .browser_access()
                .await?
                .trial_ca
                .context("the cluster has a CA for browsers only after `set --trial`")?;
            super::keys::print(format, "certificate", &ca)
        }
        Command::Remove => Ok(client.remove_browser_access().await?),
    }
}

impl SetArgs {
    fn into_request(self) -> anyhow::Result<SetBrowserAccess> {
        let mut request = SetBrowserAccess {
            console_url: self.console_url,
            session_domain: self.session_domain,
            source: if self.trial {
                CertificateSource::Trial
            } else {
                CertificateSource::External
            },
            certificate: None,
            acme: None,
        };
        if let Some((certificate, key)) = self.cert.zip(self.key) {
            request.source = CertificateSource::Own;
            request.certificate = Some(read_with_key(&certificate, &key)?);
        }
        if let Some(email) = self.acme {
            let ca = self
                .acme_ca
                .map(std::fs::read_to_string)
                .transpose()
                .context("cannot read the file of --acme-ca")?;
            request.source = CertificateSource::Acme;
            request.acme = Some(AcmeSettings {
                directory: self.acme_directory,
                email,
                ca,
                dns_delay: self.dns_delay,
            });
        }
        Ok(request)
    }
}

async fn wait_for_certificate(client: &Client, deadline: Instant) -> anyhow::Result<BrowserAccess> {
    let mut access = client.browser_access().await?;
    if access.is_renewing {
        output::note("the settings are stored; waiting for the certificate");
        let ordered = tokio::time::timeout_at(deadline.into(), client.wait_for_browser_certificate()).await;
        access =
            ordered.context("the order is still under way; see `regent cluster browser-access get`")??;
    }
    if access.is_renewing
        && let Some(error) = access.error
    {
        anyhow::bail!(
            "the order has failed. The cluster retries it later, or at once if you repeat this command: {}",
            output::printable(&error)
        );
    }
    if access.source == CertificateSource::Trial {
        output::note(
            "import the output of `regent cluster browser-access ca` into each browser, as an authority",
        );
    }
    Ok(access)
}

fn show(access: &BrowserAccess, format: Format) -> anyhow::Result<()> {
    output::record(
        format,
        access,
        &["CONSOLE", "SESSIONS", "CERTIFICATE", "EXPIRES", "ERROR"],
        |access| {
            vec![
                access.console_url.clone(),
                format!("*.{}", access.session_domain),
                access.source.as_str().to_owned(),
                or_dash(access.expires_at.as_ref()),
                or_dash(access.error.as_ref()),
            ]
        },
    )
}
