//! `regent token`: API tokens of users and agents, and join tokens.

use clap::Subcommand;
use regent_client::Client;
use regent_types::agent::Senders;
use regent_types::auth::{ApiToken, CreateToken, Role};
use regent_types::duration::HumanDuration;
use regent_types::{TokenId, UserName};

use super::senders;
use crate::output::{self, Format, or_dash};
use crate::{join_token, pairs};

/// Default lifetime of a join token: one hour.
pub const JOIN_TOKEN_LIFETIME: HumanDuration = HumanDuration(60 * 60 * 1_000);

const CREATE_HELP: &str = "\
A join token admits one node, or as many agents as --uses says, and is valid for 24h at most. The
agent ID may end with `*` to match several. An API token expires and is revoked with the token that
creates it, unless it is permanent.

Examples:
  regent token create --description ci --expires-in 12h   API token for the authenticated user
  regent token create --join 'agent:build-*' > join       Token for `regent agent run --join-token-file join`
  regent token create --join 'agent:web-*' --uses 200 --label role=web --sender ci";

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Create a token and print it. It cannot be shown again.
    #[command(after_help = CREATE_HELP)]
    Create {
        /// Owner of the token [default: the authenticated user].
        #[arg(long, value_name = "NAME", conflicts_with = "join")]
        user: Option<UserName>,
        /// Description, shown in `regent token list`.
        #[arg(long, value_name = "TEXT", default_value = "", hide_default_value = true)]
        description: String,
        /// Lifetime of the token, such as 12h [default: that of the current token, or 1h for a join token].
        #[arg(long, value_name = "DURATION")]
        expires_in: Option<HumanDuration>,
        /// Let the token outlive the one that creates it, such as for a service; requires the role operator.
        #[arg(long, conflicts_with = "join")]
        permanent: bool,
        /// Create a join token for a new node (`node`) or agent (`agent:ID`).
        #[arg(long, value_name = "FOR")]
        join: Option<String>,
        /// Number of agents that a join token for `agent:PREFIX*` admits, up to 1000 [default: 1].
        #[arg(long, value_name = "N", requires = "join")]
        uses: Option<u32>,
        /// Label that each of those agents gets, and cannot change; repeatable.
        #[arg(long = "label", value_name = "KEY=VALUE", value_parser = pairs::label, requires = "join")]
        labels: Vec<(String, String)>,
        /// User, or `group:NAME`, who may send custom actions to those agents; repeatable.
        #[arg(long = "sender", value_name = "NAME", value_parser = senders::parse, requires = "join")]
        senders: Vec<Senders>,
    },
    /// List tokens without their secrets.
    List,
    /// Revoke a token.
    Revoke {
        /// ID of the token, from `regent token list`.
        id: TokenId,
    },
}

const COLUMNS: [&str; 7] = [
    "ID",
    "FOR",
    "ROLE",
    "CREATED BY",
    "AGE",
    "EXPIRES AT",
    "DESCRIPTION",
];

fn row(t: &ApiToken) -> Vec<String> {
    let user = t.user.as_ref().map(|u| format!("user:{u}"));
    let subject = user.or_else(|| t.agent_id.as_ref().map(|a| format!("agent:{a}")));
    let subject = subject.or_else(|| t.join.as_ref().map(|what| format!("join:{what}")));
    vec![
        t.id.to_string(),
        or_dash(subject.as_ref()),
        t.role.map_or("-", Role::as_str).to_owned(),
        or_dash(t.created_by.as_ref()),
        output::age(t.created_at),
        or_dash(t.expires_at.as_ref()),
        t.description.clone(),
    ]
}

/// Sends the request and prints the response.
pub(crate) async fn run(client: &Client, command: Command, format: Format) -> anyhow::Result<()> {
    match command {
        Command::Create {
            user,
            description,
            expires_in,
            permanent,
            join,
            uses,
            labels,
            senders,
        } => {
            let body = CreateToken {
                user,
                description,
                expires_in: expires_in.or(join.is_some().then_some(JOIN_TOKEN_LIFETIME)),
                permanent,
                join,
                uses,
                labels: pairs::unique("--label", labels)?,
                senders: senders::all(senders),
            };
            // A machine of a fleet has nothing but this token, so it gets the form with the addresses and the CA.
            let token = if body.labels.is_empty() && body.senders.is_none() {
                client.create_token(&body).await?
            } else {
                join_token::create(client, &body).await?
            };
            if let (None, Some(at)) = (body.expires_in, token.expires_at) {
                output::note(&format!(
                    "this token expires with the one that created it, at {at} at the latest; an operator can \
                     create one with --permanent for a local user"
                ));
            }
            print_secret(format, &token)
        }
        Command::List => output::records(format, &client.all_tokens().await?, &COLUMNS, row),
        Command::Revoke { id } => Ok(client.delete_token(&id).await?),
    }
}

/// Lists the tokens that a deleted user has created, and that are still valid.
pub(super) async fn list_remaining(client: &Client, user: &UserName, format: Format) -> anyhow::Result<()> {
    // Fails for an admin who has deleted herself.
    let Ok(mut tokens) = client.all_tokens().await else {
        output::note(&format!(
            "tokens that {user} has created for others may remain; see `regent token list`"
        ));
        return Ok(());
    };
    tokens.retain(|token| token.created_by.as_ref() == Some(user));
    if tokens.is_empty() {
        return Ok(());
    }
    output::note(&format!(
        "warning: {user} may know the following tokens, which remain valid. End each with `regent token revoke ID`. If an agent \
         uses it, first restart that agent with a new one from `regent agent token`"
    ));
    output::records(format, &tokens, &COLUMNS, row)
}

/// Prints the secret of a new token. The table format prints nothing else, so that scripts can use it directly.
pub(super) fn print_secret(format: Format, token: &ApiToken) -> anyhow::Result<()> {
    let secret = token.token.as_deref();
    let printed = match format {
        Format::Json | Format::Yaml => output::document(format, token),
        Format::Table | Format::Name => {
            // A repeated request returns the token without its secret.
            output::line(secret.unwrap_or("(the secret was only shown when the token was created)"))
                .map_err(Into::into)
        }
    };
    // Also an error if the reader has closed the output: the secret cannot be shown again.
    printed.map_err(|error| {
        anyhow::anyhow!(
            "{error:#}; the secret of the new token {0} is lost: revoke it with `regent token revoke {0}` and create another",
            token.id
        )
    })
}
