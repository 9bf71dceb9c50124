//! `regent user`: users, passwords, roles, groups and quotas.

use std::path::PathBuf;

use clap::Subcommand;
use regent_client::Client;
use regent_types::UserName;
use regent_types::auth::{CreateUser, PatchQuota, Quota, Role, SetPassword, User};

use super::quota::QuotaArgs;
use crate::cluster_client::read_password;
use crate::output::{self, Format};
use crate::secrets;
use crate::usage_error::UsageError;

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Create a user.
    Create {
        /// User name.
        name: UserName,
        /// Role: `user`, `operator` or `admin`.
        #[arg(long, default_value = "user", value_parser = role)]
        role: Role,
        #[command(flatten)]
        quota: QuotaArgs,
        /// File with the password, or `-` for standard input [default: prompt].
        #[arg(long, value_name = "FILE")]
        password_file: Option<PathBuf>,
        /// Create a user for a service, which cannot log in. Give it a token with `regent token create --user`.
        #[arg(long, conflicts_with = "password_file")]
        no_password: bool,
    },
    /// List users.
    List,
    /// Delete a user with all their sessions, tokens and leases.
    Delete {
        /// User name.
        name: UserName,
    },
    /// Change the password of a user and end their logins.
    Passwd {
        /// User name.
        name: UserName,
        /// File with the new password, or `-` for standard input [default: prompt].
        #[arg(long, value_name = "FILE")]
        password_file: Option<PathBuf>,
        /// File with the current password; required to change your own.
        #[arg(long, value_name = "FILE")]
        current_password_file: Option<PathBuf>,
        /// Also revoke the user's API tokens that were not created by a login.
        #[arg(long)]
        revoke_tokens: bool,
    },
    /// Change the role of a user. It applies to their existing tokens immediately.
    ///
    /// For the user of an identity provider, this limits the role that its rules give. `admin` lifts the limit.
    Role {
        /// User name.
        name: UserName,
        /// Role: `user`, `operator` or `admin`.
        #[arg(value_parser = role)]
        role: Role,
    },
    /// Replace the groups of a user.
    Groups {
        /// User name.
        name: UserName,
        /// All groups of the user.
        #[arg(required_unless_present = "none")]
        groups: Vec<String>,
        /// Remove the user from all groups.
        #[arg(long, conflicts_with = "groups")]
        none: bool,
    },
    /// Change limits of a user. The others stay, and `none` returns one to the default quota.
    Quota {
        /// User name.
        name: UserName,
        #[command(flatten)]
        quota: QuotaArgs,
        /// Return all limits to the default quota.
        #[arg(long, conflicts_with = "QuotaArgs")]
        none: bool,
    },
}

fn role(text: &str) -> Result<Role, String> {
    [Role::User, Role::Operator, Role::Admin]
        .into_iter()
        .find(|r| r.as_str() == text)
        .ok_or_else(|| "unknown role: use user, operator or admin".to_owned())
}

const COLUMNS: [&str; 10] = [
    "NAME", "ROLE", "SESSIONS", "CPU", "MEMORY", "DISK", "GPUS", "AGE", "PROVIDER", "GROUPS",
];

fn row(u: &User) -> Vec<String> {
    vec![
        u.username.to_string(),
        u.role.as_str().to_owned(),
        output::used_of(&u.used.sessions, u.quota.sessions.as_ref()),
        output::used_of(&u.used.cpu, u.quota.cpu.as_ref()),
        output::used_of(&u.used.memory, u.quota.memory.as_ref()),
        output::used_of(
            &output::or_dash(u.used.disk.as_ref()),
            u.quota.disk.map(|max| max.to_string()).as_ref(),
        ),
        output::used_of(&u.used.gpu, u.quota.gpu.as_ref()),
        output::age(u.created_at),
        output::or_dash(u.provider.as_ref()),
        u.groups.join(","),
    ]
}

/// Sends the request and prints the response.
pub(crate) async fn run(client: &Client, command: Command, format: Format) -> anyhow::Result<()> {
    match command {
        Command::Create {
            name,
            role,
            quota,
            password_file,
            no_password,
        } => {
            let password = if no_password {
                None
            } else {
                Some(read_password(password_file.as_deref(), "Password: ")?)
            };
            let user = client
                .create_user(&CreateUser {
                    username: name,
                    password,
                    role,
                    quota: PatchQuota::from(quota).applied_to(Quota::default()),
                })
                .await?;
            output::record(format, &user, &COLUMNS, row)
        }
        Command::List => output::records(format, &client.all_users().await?, &COLUMNS, row),
        Command::Delete { name } => {
            client.delete_user(&name).await?;
            super::token::list_remaining(client, &name, format).await
        }
        Command::Passwd {
            name,
            password_file,
            current_password_file,
            revoke_tokens,
        } => {
            let current_password = current_password_file.as_deref().map(secrets::read).transpose()?;
            let password = read_password(password_file.as_deref(), "New password: ")?;
            let body = SetPassword {
                password,
                current_password,
                revoke_tokens,
            };
            client.set_password(&name, &body).await?;
            // Fails if this command was authenticated by a login that the new password has ended.
            let tokens = client.all_tokens().await.unwrap_or_default();
            let remaining = tokens
                .iter()
                .filter(|token| token.user.as_ref() == Some(&name))
                .count();
            if remaining > 0 {
                output::note(&format!(
                    "{remaining} API tokens of {name} are still valid; use --revoke-tokens to revoke them too"
                ));
            }
            Ok(())
        }
        Command::Role { name, role } => {
            output::record(format, &client.set_role(&name, role).await?, &COLUMNS, row)
        }
        Command::Groups { name, groups, .. } => {
            output::record(format, &client.set_groups(&name, groups).await?, &COLUMNS, row)
        }
        Command::Quota { name, none: true, .. } => Ok(client.set_quota(&name, &Quota::default()).await?),
        Command::Quota { name, quota, .. } => {
            let patch = PatchQuota::from(quota);
            if patch == PatchQuota::default() {
                let message =
                    "name a limit, as in --memory 8Gi, or use --none; `regent user list` shows the limits";
                return Err(UsageError(message.to_owned()).into());
            }
            client.patch_quota(&name, &patch).await?;
            Ok(())
        }
    }
}
