//! Options shared by many commands, such as `--url` and `--output`.
//!
//! Every command accepts all of them, so that a script can pass the same options everywhere.
//! [`hide_ignored`] removes them from the help of commands that ignore them.

use std::path::PathBuf;

use clap::Arg;
use regent_client::{ClientCertificate, Trust, parse_server};

use crate::output;
use crate::usage_error::UsageError;

const HEADING: &str = "Global options";

/// Options that every command accepts.
#[derive(Clone, Debug, clap::Args)]
pub struct GlobalOptions {
    /// URLs of cluster nodes, tried in turn [default: those of the context, or 127.0.0.1:8000].
    #[arg(
        long,
        global = true,
        env = "REGENT_URL",
        hide_env_values = true,
        value_name = "URL,...",
        help_heading = HEADING
    )]
    pub url: Option<String>,
    /// Name of a stored login [default: the current one].
    #[arg(long, global = true, value_name = "NAME", help_heading = HEADING)]
    pub context: Option<String>,
    /// Output format.
    #[arg(
        long,
        short,
        global = true,
        env = "REGENT_OUTPUT",
        hide_env_values = true,
        value_name = "FORMAT",
        value_enum,
        default_value_t,
        help_heading = HEADING
    )]
    pub output: output::Format,
    /// Print only names, like `--output name`.
    #[arg(long, short, global = true, help_heading = HEADING)]
    pub quiet: bool,
    /// CA file for verifying node certificates [default: system trust store].
    #[arg(
        long,
        global = true,
        env = "REGENT_CA_FILE",
        hide_env_values = true,
        value_name = "FILE",
        help_heading = HEADING
    )]
    pub ca_file: Option<PathBuf>,
    /// Client certificate, for nodes that run with --tls-require-client-cert.
    #[arg(
        long,
        global = true,
        env = "REGENT_CERT_FILE",
        hide_env_values = true,
        value_name = "FILE",
        help_heading = HEADING
    )]
    pub cert_file: Option<PathBuf>,
    /// Private key of the client certificate.
    #[arg(
        long,
        global = true,
        env = "REGENT_KEY_FILE",
        hide_env_values = true,
        value_name = "FILE",
        help_heading = HEADING
    )]
    pub key_file: Option<PathBuf>,
    /// TOML file with the settings of a node or agent.
    #[arg(
        long,
        global = true,
        env = "REGENT_CONFIG",
        hide_env_values = true,
        value_name = "FILE",
        help_heading = HEADING
    )]
    pub config: Option<PathBuf>,
    /// Log format.
    #[arg(
        long,
        global = true,
        env = "REGENT_LOG_FORMAT",
        hide_env_values = true,
        value_name = "FORMAT",
        value_enum,
        default_value_t,
        help_heading = HEADING
    )]
    pub log_format: LogFormat,
}

/// Format of log lines.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, clap::ValueEnum)]
#[expect(missing_docs, reason = "clap would print them in the help of each command")]
pub enum LogFormat {
    #[default]
    Text,
    Json,
}

impl GlobalOptions {
    /// Returns the URLs in `--url`, if it is set.
    pub fn urls(&self) -> anyhow::Result<Option<Vec<String>>> {
        self.url.as_deref().map(parse_urls).transpose()
    }
}

/// Parses a list of at least one URL, and normalises them so that they can be compared.
pub fn parse_urls(list: &str) -> anyhow::Result<Vec<String>> {
    let urls = list.split(',').map(str::trim).filter(|url| !url.is_empty());
    let urls = urls.map(base_url).collect::<anyhow::Result<Vec<_>>>()?;
    anyhow::ensure!(
        !urls.is_empty(),
        "--url (REGENT_URL) is empty: set it to the URL of a node"
    );
    Ok(urls)
}

/// Returns the URL of the node. Users also paste the address of a page of its console.
fn base_url(text: &str) -> anyhow::Result<String> {
    let url = parse_server(text)?;
    if url.path_segments().and_then(|mut path| path.next()) == Some("console") {
        return Ok(url.origin().ascii_serialization());
    }
    Ok(url.as_str().trim_end_matches('/').to_owned())
}

/// Returns TLS settings with this CA and this client certificate. Rejects a certificate without its key.
pub fn trust(
    ca: Option<&PathBuf>,
    cert: Option<&PathBuf>,
    key: Option<&PathBuf>,
) -> Result<Trust, UsageError> {
    let identity = match (cert, key) {
        (None, None) => None,
        (Some(cert), Some(key)) => Some(ClientCertificate {
            cert: cert.clone(),
            key: key.clone(),
        }),
        _ => {
            return Err(UsageError(
                "a client certificate requires its private key: set both --cert-file and --key-file, or neither"
                    .to_owned(),
            ));
        }
    };
    Ok(Trust {
        ca: ca.cloned(),
        identity,
    })
}

/// Hides each global option from the help of commands that ignore it.
pub fn hide_ignored(root: clap::Command) -> clap::Command {
    let options: Vec<Arg> = root
        .get_arguments()
        .filter(|option| option.is_global_set())
        .cloned()
        .collect();
    let root = root.mut_args(|option| {
        let is_ignored = option.is_global_set() && !is_used(&[], option.get_id().as_str());
        option.hide(is_ignored)
    });
    root.mut_subcommands(|command| hide_in(command, &[], &options))
}

/// Adds its own copies of the global options to a command, where clap would add copies that are always visible.
fn hide_in(command: clap::Command, parents: &[&str], options: &[Arg]) -> clap::Command {
    let name = command.get_name().to_owned();
    let path = [parents, &[name.as_str()]].concat();
    let copies = options.iter().map(|option| {
        let is_used = is_used(&path, option.get_id().as_str());
        option.clone().hide(!is_used)
    });
    command
        .args(copies)
        .mut_subcommands(|command| hide_in(command, &path, options))
}

/// Returns whether a global option has an effect on a command. An empty path is `regent` itself.
fn is_used(path: &[&str], option: &str) -> bool {
    let runs_service = matches!(path, ["server"] | ["agent", "run" | "serve"]);
    let connects = !matches!(
        path,
        [
            "init"
                | "join"
                | "leave"
                | "dev"
                | "server"
                | "ca"
                | "context"
                | "ssh-config"
                | "completion"
                | "man"
                | "version"
                | "internal",
            ..
        ] | ["cluster", "restore" | "recover" | "read-store"]
            | ["template", "install"]
    );
    let prints_records = !matches!(
        path,
        [
            "init"
                | "join"
                | "leave"
                | "dev"
                | "server"
                | "completion"
                | "man"
                | "debug"
                | "logout"
                | "ssh"
                | "ssh-config"
                | "internal",
            ..
        ] | ["context", "use"]
            | ["agent", "run" | "serve" | "delete"]
            | ["lease", "hold" | "release" | "force-release"]
            | ["lease", "prefix", "delete"]
            | ["template" | "provider", "delete"]
            | ["template", "install"]
            | ["token", "revoke"]
            | ["user", "delete" | "passwd" | "quota"]
    );
    match option {
        "config" => runs_service || path == ["debug"],
        "log_format" => runs_service,
        "output" => prints_records,
        "quiet" => matches!(
            path,
            [.., "list"]
                | ["session" | "user", "create"]
                | ["session", "delete" | "restart" | "hibernate" | "wake"]
        ),
        "url" if path == ["agent", "serve"] => true,
        "url" | "context" => connects && !runs_service,
        _ => connects,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn address_of_the_console_names_its_node() {
        let urls = parse_urls("https://a:8000/console/homes?x#y, b/console, https://console/behind/proxy/");
        assert_eq!(
            urls.unwrap(),
            ["https://a:8000", "https://b", "https://console/behind/proxy"]
        );
    }
}
