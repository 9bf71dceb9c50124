//! `regent provider`: identity providers, through which users and jobs log in.

use std::path::{Path, PathBuf};

use anyhow::Context as _;
use clap::Subcommand;
use regent_client::{Client, DevicePoll};
use regent_types::provider::{IdentityProvider, LinkAccounts, ProviderSpec, TestProvider};
use regent_types::{ProviderName, UserName};
use serde_json::json;

use super::apply::documents::{self, Document};
use super::apply::findings::Findings;
use super::apply::provider::Settings;
use super::login::{device_flow, read_jwt};
use crate::output::{self, Format, or_dash};
use crate::secrets;

const APPLY_HELP: &str = "\
Example of a file:
  name: company
  issuer: https://login.example.org
  clientId: regent
  userClaim: email
  groupsClaim: groups
  rules:
    - { claims: { groups: staff }, role: user }";

const LINK_HELP: &str = "\
Examples:
  regent provider link company --all                      The provider has a new URL, and the same accounts
  regent provider link okta --all --from old --by-name    The company has another provider
  regent provider link company --user anna --subject ID   Anna has a new account";

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Create or replace an identity provider from a file.
    #[command(after_help = APPLY_HELP)]
    Apply {
        /// YAML or JSON file with the name and settings, or `-` for standard input.
        #[arg(long, short)]
        file: PathBuf,
        /// File with the OIDC client secret, in place of the key `clientSecret`.
        #[arg(long, value_name = "FILE")]
        client_secret_file: Option<PathBuf>,
    },
    /// List identity providers.
    List,
    /// Print an identity provider as JSON or YAML, without its client secret. The output can be edited and applied again,
    /// unless the provider has changed since.
    Get {
        /// Name of the provider.
        name: ProviderName,
    },
    /// Show the claims of a sign-in, the rule that matches, and the resulting user. Creates nothing.
    ///
    /// Exits with 1 if the sign-in would fail.
    Test {
        /// Name of the provider.
        name: ProviderName,
        /// File with a JWT, or `-` for standard input [default: sign in through a browser].
        #[arg(long, value_name = "FILE")]
        jwt_file: Option<PathBuf>,
    },
    /// Link existing users to accounts at a provider. They keep their names and homes, and must sign in again.
    #[command(after_help = LINK_HELP, group(clap::ArgGroup::new("users").args(["user", "all"]).required(true)))]
    Link {
        /// Provider of the new accounts.
        name: ProviderName,
        /// Link only this user. A local user loses their password.
        #[arg(long)]
        user: Option<UserName>,
        /// Link all users of the provider.
        #[arg(long)]
        all: bool,
        /// With --all, take the users of this provider instead.
        #[arg(long, value_name = "PROVIDER", conflicts_with = "user")]
        from: Option<ProviderName>,
        /// Claim `sub` of the new account [default: that of the old one].
        #[arg(long, conflicts_with_all = ["all", "by_name"])]
        subject: Option<String>,
        /// Give each user to the first account that signs in with the same name. Safe only if people cannot choose names.
        #[arg(long)]
        by_name: bool,
    },
    /// Delete an identity provider and end the logins of its users.
    Delete {
        /// Name of the provider.
        name: ProviderName,
    },
}

const COLUMNS: [&str; 4] = ["NAME", "ISSUER", "CLIENT", "RULES"];

fn row(p: &IdentityProvider) -> Vec<String> {
    vec![
        p.name.to_string(),
        p.spec.issuer.clone(),
        or_dash(p.spec.client_id.as_ref()),
        p.spec.rules.len().to_string(),
    ]
}

/// Sends the request and prints the response.
pub(crate) async fn run(client: &Client, command: Command, format: Format) -> anyhow::Result<()> {
    match command {
        Command::Apply {
            file,
            client_secret_file,
        } => {
            let applied = apply(client, &file, client_secret_file.as_deref()).await?;
            output::record(format, &applied, &COLUMNS, row)
        }
        Command::List => output::records(format, &client.providers().await?.providers, &COLUMNS, row),
        Command::Get { name } => output::document(format, &client.provider(&name).await?),
        Command::Test { name, jwt_file } => test(client, &name, jwt_file, format).await,
        Command::Link {
            name,
            user,
            all,
            from,
            subject,
            by_name,
        } => {
            let from = all.then(|| from.unwrap_or(name.clone()));
            let done = client
                .link_accounts(
                    &name,
                    &LinkAccounts {
                        user,
                        from,
                        subject,
                        by_name,
                    },
                )
                .await?;
            output::record(format, &done, &["LINKED"], |done| vec![done.linked.to_string()])
        }
        Command::Delete { name } => Ok(client.delete_provider(&name).await?),
    }
}

async fn test(
    client: &Client,
    name: &ProviderName,
    jwt_file: Option<PathBuf>,
    format: Format,
) -> anyhow::Result<()> {
    // Also fails early for callers other than admins.
    let ProviderSpec {
        rules,
        client_id,
        device_client_id,
        issuer,
        audiences,
        ..
    } = client.provider(name).await?.spec;
    anyhow::ensure!(
        client_id.is_some() || jwt_file.is_some(),
        "provider {name} has no clientId: use --jwt-file"
    );
    let expected = json!({ "iss": issuer, "aud": if jwt_file.is_some() { audiences } else { Vec::from_iter(device_client_id.or(client_id)) } });
    let ask = async |body| client.test_provider(name, &body).await;
    let result = match jwt_file {
        None => {
            device_flow(client, name, async |code| {
                ask(TestProvider::DeviceCode(code)).await
            })
            .await?
        }
        Some(file) => match ask(TestProvider::Jwt(read_jwt(&file)?)).await? {
            DevicePoll::Done(result) => *result,
            DevicePoll::Pending(_) => anyhow::bail!("the node has sent no result"),
        },
    };
    if format == Format::Table {
        let mut lines = vec!["Claims:".to_owned()];
        lines.extend(
            result
                .claims
                .iter()
                .map(|(name, value)| format!("  {name}: {value}")),
        );
        lines.extend(
            result
                .missing_claims
                .iter()
                .map(|name| format!("  ({name} is missing or unverified)")),
        );
        let rule = result
            .rule
            .and_then(|index| Some(format!("number {}, {}", index + 1, json!(rules.get(index)?))));
        lines.push(format!("Rule:    {}", or_dash(rule.as_ref())));
        if let Some(user) = &result.user {
            let state = if user.id.0 == 0 { "new" } else { "exists" };
            lines.push(format!("User:    {} ({state})", user.username));
            lines.push(format!("Role:    {}", user.role.as_str()));
            lines.push(format!("Groups:  {}", user.groups.join(", ")));
        }
        lines.extend(result.refusal.as_ref().map(|_| format!("Accepts: {expected}")));
        lines.iter().try_for_each(output::line)?;
    } else {
        output::document(format, &result)?;
    }
    result.refusal.map_or(Ok(()), |reason| {
        anyhow::bail!("the sign-in would fail: {}", output::printable(&reason))
    })
}

/// Stores the provider of a file. It always writes, because that is the only way to replace a secret.
async fn apply(client: &Client, file: &Path, secret_file: Option<&Path>) -> anyhow::Result<IdentityProvider> {
    let mut findings = Findings::default();
    let found = documents::read(&[file.to_owned()], &mut findings)?;
    let invalid = || format!("invalid provider in {}", file.display());
    anyhow::ensure!(findings.failures() == 0, "{}", invalid());
    let Ok([document]) = <[Document; 1]>::try_from(found) else {
        anyhow::bail!(
            "{} must have exactly one provider; `regent apply` takes several",
            file.display()
        );
    };
    let mut settings = Settings::parse(document).with_context(invalid)?;
    if let Some(path) = secret_file {
        settings.set_client_secret(secrets::read(path)?);
    }
    settings.store(client).await
}
