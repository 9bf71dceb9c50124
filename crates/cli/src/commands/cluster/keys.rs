//! `regent cluster rotate-keys`, and the commands that print a key or a link.

use std::time::Duration;

use anyhow::Context as _;
use regent_client::{Client, Error};
use regent_types::Code;
use regent_types::auth::CreateToken;
use regent_types::browser_access::CertificateSource;

use crate::cluster_client::follow_ca_rotation;
use crate::commands::token::JOIN_TOKEN_LIFETIME;
use crate::output::{self, Format};

pub(super) const ROTATE_HELP: &str = "\
Replaces the CA, the key of cookies, and the key of new backups and saves. All nodes must run.
Leases and sessions continue, but users have to reload the pages of their sessions. Each home is
uploaded once more at its next save, so the stores need room for that.

The command prints a new recovery key. Keep it: the old one does not open later backups and saves.";

/// Shown after a node was removed.
pub const ROTATION_ADVICE: &str = "Its disk still has the keys of the cluster. Unless you erase it, run `sudo regent cluster rotate-keys` on a node.";

/// Time for which the command waits for the nodes. The rotation continues without it.
const ROTATION_TIMEOUT: Duration = Duration::from_mins(1);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

pub(super) async fn rotate(client: &Client, format: Format) -> anyhow::Result<()> {
    let old = client.ca().await?;
    client.rotate_keys().await?;

    // The key comes first, because it is already in use, even if the rest fails.
    match (unless_absent(client.recovery_key().await)?, format) {
        (Some(key), Format::Table) => print_recovery_key(&key.key)?,
        (Some(key), _) => print(format, "key", &key.key)?,
        (None, _) => {}
    }
    let Some(old) = old else {
        output::note(
            "the cluster has neither the key of its CA nor the files of its secret; replace those yourself",
        );
        return Ok(());
    };
    let finished = async {
        while client
            .ca()
            .await?
            .is_some_and(|ca| ca.is_rotating || ca.certificate == old.certificate)
        {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        anyhow::Ok(())
    };
    let finished = tokio::time::timeout(ROTATION_TIMEOUT, finished).await;
    finished.context("a node has not stored the new keys yet; see `regent cluster status`")??;
    follow_ca_rotation(client).await;

    output::note_lines(
        "all nodes have the new keys. Agents and stored logins update their CA files; give other clients the output of `regent \
         cluster ca`.\nRegent cannot replace the secrets of identity providers, templates, buckets and DNS hooks.",
    );
    match unless_absent(client.browser_access().await)?.map(|access| access.source) {
        Some(CertificateSource::Own) => {
            output::note("replace your certificate for browsers, and revoke the old one");
        }
        Some(CertificateSource::Trial) => {
            output::note("browsers need the new CA from `regent cluster browser-access ca`");
        }
        Some(CertificateSource::Acme) => {
            output::note("ordering a new certificate for browsers; the old one is valid until it expires");
        }
        Some(CertificateSource::External) | None => {}
    }
    Ok(())
}

/// Prints the recovery key with its purpose.
pub fn print_recovery_key(key: &str) -> anyhow::Result<()> {
    output::line("Put this recovery key into your password manager now. Only it opens the backups and")?;
    output::line("the saves of all homes if the cluster is lost.")?;
    Ok(key
        .lines()
        .try_for_each(|line| output::line(format!("    {line}")))?)
}

/// Returns a link that logs a browser in as an admin.
pub async fn console_link(client: &Client) -> anyhow::Result<String> {
    let request = CreateToken {
        join: Some("console".to_owned()),
        description: "link to the console".to_owned(),
        expires_in: Some(JOIN_TOKEN_LIFETIME),
        ..CreateToken::default()
    };
    let token = client
        .create_token(&request)
        .await?
        .token
        .context("the response was lost; repeat this command")?;
    let url = match unless_absent(client.browser_access().await)? {
        Some(access) => access.console_url,
        None => client.servers().swap_remove(0),
    };
    Ok(format!("{url}/console/#link={token}"))
}

/// Prints lines of text, or a document with one field.
pub(super) fn print(format: Format, field: &str, text: &str) -> anyhow::Result<()> {
    match format {
        Format::Json | Format::Yaml => output::document(format, &serde_json::json!({ field: text })),
        Format::Table | Format::Name => Ok(text.lines().try_for_each(output::line)?),
    }
}

/// Returns `None` if the cluster answers that it has no such key or setting.
fn unless_absent<T>(result: Result<T, Error>) -> Result<Option<T>, Error> {
    match result {
        Err(error) if error.code() == Some(Code::WrongState) => Ok(None),
        result => result.map(Some),
    }
}
