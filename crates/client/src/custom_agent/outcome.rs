//! The frame that reports the end of a run. It is kept as text, so that the JSON of a result reaches the cluster as it was written.

use regent_types::command::MAX_JSON_BYTES;
use regent_types::frame::{AgentFrame, Complete, FailedFrame};
use regent_types::{CommandId, Time, json_text};
use serde_json::{Value, json};
use tokio_tungstenite::tungstenite::Utf8Bytes;

use super::handler::ActionResult;

/// A `complete` or `failed` frame. Cheap to clone.
#[derive(Clone)]
pub(super) struct Outcome(Utf8Bytes);

impl Outcome {
    /// Leaves out a result that the cluster would refuse.
    pub(super) fn complete(command_id: CommandId, run: u32, result: ActionResult) -> Self {
        let checked = match result {
            ActionResult::Json(json) => json_text::check(&json, MAX_JSON_BYTES).map(|()| json),
            ActionResult::Omitted(why) => Err(why),
        };
        let omitted = checked.as_ref().err().map(|why| format!("the result {why}"));
        let frame = AgentFrame::Complete(Complete {
            command_id,
            run: Some(run),
            // A node that does not know `omitted` stores this note.
            result: omitted
                .as_ref()
                .map_or(Value::Null, |why| json!({ "omitted": why })),
            omitted,
        });
        let mut text = frame.to_text(Time(0));
        if let Ok(json) = checked {
            let member = |object: &str, name: &str| {
                let found = json_text::members(object).find(|(key, _)| key == name);
                found.expect("a `complete` frame has a payload with a result").1
            };
            let payload = member(&text, "payload").start;
            let null = member(&text[payload..], "result");
            text.replace_range(payload + null.start..payload + null.end, &json);
        }
        Self(text.into())
    }

    pub(super) fn failed(failure: FailedFrame) -> Self {
        Self(AgentFrame::Failed(failure).to_text(Time(0)).into())
    }

    pub(super) fn text(&self) -> Utf8Bytes {
        self.0.clone()
    }
}
