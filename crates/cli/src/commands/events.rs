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
        Format::Table => Ok(output::line(line(event))?),
    }
}

fn line(event: &Event) -> String {
    let field = |key: &str| event.record.get(key)?.as_str();
    // The id of a command says nothing about it.
    let purpose = match (field("action"), field("agentId")) {
        (Some(action), Some(agent)) => format!(" ({action} on {agent})"),
        _ => String::new(),
    };
    format!(
        "{}  {:<14} {:<22} {}{purpose}  {}  by {}{}",
        event.time,
        event.id,
        event.kind,
        event.subject,
        field("state").or(field("status")).unwrap_or_default(),
        event.by,
        event.reason.as_deref().map_or_default(|why| format!(": {why}"))
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn line_of_a_command_names_its_action_and_agent() {
        let event = serde_json::json!({ "id": "7.0", "revision": 7, "time": "2026-01-01T00:00:00Z", "kind": "command.failed",
            "subject": "cmd-7", "by": "agent:web", "record": { "action": "deploy", "agentId": "web", "status": "failed" } });
        let line = line(&serde_json::from_value(event).unwrap());
        assert!(
            line.ends_with("cmd-7 (deploy on web)  failed  by agent:web"),
            "{line}"
        );
    }
}
