//! Prints warnings of the client library on stderr, such as "no node answers". Commands have no log that would show them.

use std::fmt::{Debug, Write as _};

use tracing::field::{Field, Visit};
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::Layer as _;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::layer::{Context, SubscriberExt as _};
use tracing_subscriber::util::SubscriberInitExt as _;

use crate::output;

/// Starts printing warnings. Must be called once per process.
pub fn start() {
    let warnings = Targets::new().with_target("regent_client", Level::WARN);
    tracing_subscriber::registry()
        .with(StderrLayer.with_filter(warnings))
        .init();
}

struct StderrLayer;

impl<S: Subscriber> tracing_subscriber::Layer<S> for StderrLayer {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let mut text = EventText::default();
        event.record(&mut text);
        output::note(&format!("{}{}", text.message, text.fields));
    }
}

/// Text of an event, printed as `MESSAGE: VALUE`.
#[derive(Default)]
struct EventText {
    message: String,
    fields: String,
}

impl Visit for EventText {
    fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
        let _ = if field.name() == "message" {
            write!(self.message, "{value:?}")
        } else {
            write!(self.fields, ": {value:?}")
        };
    }
}
