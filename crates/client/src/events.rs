//! Stream of cluster events.

use futures::stream::BoxStream;
#[cfg(doc)]
use regent_types::Code;
use regent_types::event::Event;

use crate::event_stream::{self, StartAt};
use crate::request::ApiRequest;
use crate::{Client, Error};

/// Filter for events. The default matches all new events.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct EventFilter {
    /// Start after the event with this id (`REVISION.N`), or with the oldest available event (`oldest`) [default: new
    /// events only].
    pub after: Option<String>,
    /// Kinds of events, such as `session.running`, or record types, such as `session` [default: all].
    pub kinds: Vec<String>,
}

impl Client {
    /// Streams events as they occur.
    ///
    /// The stream reconnects automatically without missing or repeating an event. It ends after a permanent error:
    /// [`Code::Gone`] if the next events are no longer available, or a missing permission.
    ///
    /// ```no_run
    /// # async fn example(client: regent_client::Client) -> Result<(), Box<dyn std::error::Error>> {
    /// use futures::TryStreamExt as _;
    /// use regent_client::types::event::Change;
    ///
    /// let mut events = client.events(Default::default());
    /// while let Some(event) = events.try_next().await? {
    ///     if let Change::Session(session) = event.change() {
    ///         println!("{} is {}", session.name, session.state.as_str());
    ///     }
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn events(&self, filter: EventFilter) -> BoxStream<'static, Result<Event, Error>> {
        let kinds = (!filter.kinds.is_empty()).then(|| ("kinds", filter.kinds.join(",")));
        let request = ApiRequest::get(["events"]).query(kinds);
        event_stream::open(self, request, StartAt::NewEvents, filter.after)
    }
}
