//! `regent events`: streams cluster events.

use regent_client::{Client, EventFilter};
use regent_types::event::Event;

use crate::output::{self, Format};

const HELP: &str = "\
Examples:
  regent events --kind session,agent     Stream new events about sessions and agents
  regent events --after oldest -o json   Print all stored events, then new ones, as JSON lines";

/// Flags of `regent events`.
#[derive(Debug, clap::Args)]
#[command(after_help = HELP)]
pub(crate) struct EventsArgs {
    /// Start after this event, or `oldest` for all stored events [default: new events only].
    #[arg(long, value_name = "EVENT_ID")]
    after: Option<String>,
    /// Show only these kinds, such as session or session.created; repeatable.
    #[arg(long = "kind", value_name = "KIND,...", value_delimiter = ',')]
    kinds: Vec<String>,
}

/// Prints events until the command is interrupted. Reconnects to another node if the connection is lost.
pub(crate) async fn run(client: &Client, args: EventsArgs, format: Format) -> anyhow::Result<()> {
    let events = client.events(EventFilter {
        after: args.after,
        kinds: args.kinds,
    });
    output::follow(events, |event| print(format, &event)).await
}

/// Prints one event on one line.
pub(super) fn print(format: Format, event: &Event) -> anyhow::Result<()> {
    match format {
        Format::Json | Format::Yaml => output::item(format, event),
        Format::Name => Ok(output::line(&event.subject)?),
        Format::Table => {
            let state = ["state", "status"]
                .iter()
                .find_map(|key| event.record.get(key)?.as_str());
            let reason = event.reason.as_deref().map(|why| format!(": {why}"));
            Ok(output::line(format!(
                "{}  {:<14} {:<22} {}  {}  by {}{}",
                event.time,
                event.id,
                event.kind,
                event.subject,
                state.unwrap_or_default(),
                event.by,
                reason.unwrap_or_default()
            ))?)
        }
    }
}
