//! `regent session logs`: prints the log of a session.

use std::io::IsTerminal as _;

use futures::StreamExt as _;
use regent_client::{Client, LogOptions};
use regent_types::SessionName;

use crate::output;
use crate::terminal_filter::{Permit, TerminalFilter};

pub(super) const LOGS_HELP: &str = "\
Examples:
  regent session logs web                       Print the log
  regent session logs -f --tail 20 web          Print the last 20 lines, and new ones until the session ends
  regent session logs --since 5m -t web         Print the lines of the last 5 minutes with their times";

/// Flags of `regent session logs`.
#[derive(Debug, clap::Args)]
pub(crate) struct LogsArgs {
    /// Print new lines until the session ends.
    #[arg(short, long)]
    follow: bool,
    /// Print only this many lines before the end of the log.
    #[arg(short = 'n', long, value_name = "LINES")]
    tail: Option<u64>,
    /// Print only lines after this time, or after this duration before now, such as 5m.
    #[arg(long, value_name = "TIME")]
    since: Option<String>,
    /// Print the log of the previous start of the session.
    #[arg(short, long, conflicts_with = "follow")]
    previous: bool,
    /// Print the time of each line.
    #[arg(short, long)]
    timestamps: bool,
    /// Name of the session.
    name: SessionName,
}

pub(super) async fn run(client: &Client, args: LogsArgs) -> anyhow::Result<()> {
    let options = LogOptions {
        follow: args.follow,
        tail: args.tail,
        since: args.since,
        previous: args.previous,
        timestamps: args.timestamps,
    };
    let log = client.session_logs(&args.name, options);
    let mut filter = TerminalFilter::new(&output::stdout(), Permit::Text);
    tokio::select! {
        ended = output::follow(log.boxed(), move |lines| Ok(output::bytes(&filter.pass(&lines))?)) => return ended,
        // Drops the filter, which resets the terminal.
        Ok(()) = tokio::signal::ctrl_c(), if output::stdout().is_terminal() => {}
    }
    Ok(signal_hook::low_level::emulate_default_handler(
        signal_hook::consts::SIGINT,
    )?)
}
