//! `regent secret`: values that sessions get as variables. No argument takes a value, because others can see arguments.

use std::io::{self, IsTerminal as _, Read as _, Write as _};

use anyhow::Context as _;
use clap::Subcommand;
use regent_client::Client;
use regent_types::SecretName;
use regent_types::secret::{Secret, SecretScope};

use crate::os;
use crate::output::{self, Format};

/// Bytes of the input that are read. Nodes refuse less, and name their limit.
const MAX_INPUT_BYTES: u64 = 128 << 10;
const CTRL_C: u8 = 3;
const CTRL_D: u8 = 4;
const CTRL_U: u8 = 21;
const BACKSPACE: u8 = 8;
const DELETE: u8 = 127;

const SET_HELP: &str = "\
A value of one line loses the line breaks after it. No command shows a value again.

Examples:
  regent secret set openai                                     Type or paste it, then press Ctrl-D
  regent secret set deploy-key < id_ed25519                    Read it from a file
  regent session create demo --secret OPENAI_API_KEY=openai    Use it as a variable";

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Create a secret or replace its value, from standard input.
    #[command(after_help = SET_HELP)]
    Set {
        /// Name of the secret.
        name: SecretName,
        #[command(flatten)]
        scope: ScopeArgs,
    },
    /// List secrets without their values.
    List {
        #[command(flatten)]
        scope: ScopeArgs,
    },
    /// Delete a secret. Sessions that use it keep running, but cannot start again.
    Delete {
        /// Name of the secret.
        name: SecretName,
        #[command(flatten)]
        scope: ScopeArgs,
    },
}

#[derive(Debug, Clone, Copy, clap::Args)]
pub(crate) struct ScopeArgs {
    /// Use the secrets of templates in place of your own; requires the role operator.
    #[arg(long)]
    for_templates: bool,
}

impl From<ScopeArgs> for SecretScope {
    fn from(args: ScopeArgs) -> Self {
        if args.for_templates {
            Self::Templates
        } else {
            Self::User
        }
    }
}

const COLUMNS: [&str; 2] = ["NAME", "UPDATED AT"];

fn row(secret: &Secret) -> Vec<String> {
    vec![secret.name.to_string(), secret.updated_at.to_string()]
}

/// Sends the request and prints the response.
pub(crate) async fn run(client: &Client, command: Command, format: Format) -> anyhow::Result<()> {
    match command {
        Command::Set { name, scope } => {
            let secret = client.set_secret(scope.into(), &name, read_value(&name)?).await?;
            output::record(format, &secret, &COLUMNS, row)?;
            output::note(if scope.for_templates {
                "sessions get this value at their next start, unless `regent cluster status` asks to update them"
            } else {
                "sessions get this value at their next start"
            });
            Ok(())
        }
        Command::List { scope } => {
            output::records(format, &client.all_secrets(scope.into()).await?, &COLUMNS, row)
        }
        Command::Delete { name, scope } => Ok(client.delete_secret(scope.into(), &name).await?),
    }
}

fn read_value(name: &SecretName) -> anyhow::Result<String> {
    let mut bytes = Vec::new();
    if io::stdin().is_terminal() {
        bytes = ask_for_value(name).context("cannot read the value from the terminal")?;
    } else {
        io::stdin().take(MAX_INPUT_BYTES).read_to_end(&mut bytes)?;
    }
    anyhow::ensure!(
        (bytes.len() as u64) < MAX_INPUT_BYTES,
        "the value is too long for a secret, which can have 64 KiB"
    );
    let text = String::from_utf8(bytes).context("the value is not text; encode binary data with base64")?;
    // Editors on Windows put a byte order mark before the text.
    let text = text.strip_prefix('\u{feff}').unwrap_or(&text);
    Ok(without_final_breaks(text).to_owned())
}

/// Reads the terminal up to Ctrl-D, without showing it. If a line break ended the value, the shell would run the remaining lines of
/// a pasted key, and keep them in its history.
fn ask_for_value(name: &SecretName) -> io::Result<Vec<u8>> {
    let terminal = os::RawTerminal::enter()?;
    write!(
        io::stderr(),
        "Type or paste the value of {name}, then press Ctrl-D: "
    )?;
    let mut value = Vec::new();
    let mut previous = 0;
    let mut key = [0];
    let typed = loop {
        if os::read_stdin(&mut key)? == 0 {
            break Err(io::ErrorKind::UnexpectedEof.into());
        }
        match key[0] {
            CTRL_C => break Err(io::Error::other("interrupted; nothing was stored")),
            CTRL_D => break Ok(value),
            CTRL_U => value.clear(),
            // The rest of an overlong paste must not reach the shell either.
            _ if value.len() as u64 >= MAX_INPUT_BYTES => {}
            BACKSPACE | DELETE => value.truncate(
                value
                    .iter()
                    .rposition(|byte| !is_continuation(*byte))
                    .unwrap_or(0),
            ),
            b'\n' if previous == b'\r' => {}
            b'\r' => value.push(b'\n'),
            byte => value.push(byte),
        }
        previous = key[0];
    };
    drop(terminal);
    writeln!(io::stderr())?;
    typed
}

/// Returns true for the bytes of a character in UTF-8 after its first one.
fn is_continuation(byte: u8) -> bool {
    (0x80..0xc0).contains(&byte)
}

/// Removes the line breaks after a single line. A longer text keeps them, because programs reject a private key without one.
fn without_final_breaks(text: &str) -> &str {
    let line = text.trim_end_matches(['\r', '\n']);
    if line.contains('\n') { text } else { line }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_single_line_loses_its_line_breaks() {
        for (input, value) in [
            ("a\n", "a"),
            ("a\n\n", "a"),
            ("a\r\n\r\n", "a"),
            (" a ", " a "),
            ("a\nb\n\n", "a\nb\n\n"),
        ] {
            assert_eq!(without_final_breaks(input), value);
        }
    }
}
