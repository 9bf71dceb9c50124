//! The next action for a session that does not run. Nodes derive it for each caller, and clients only show it.

use serde::{Deserialize, Serialize};

use crate::{SessionName, lenient};

/// Advice for the caller about a session that does not run, or has an offline machine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase")]
pub struct NextAction {
    /// Request that the cluster would accept from this caller now.
    #[serde(deserialize_with = "lenient::or_unknown")]
    pub request: NextRequest,
    /// Whole sentences about its effect, or about the reason why there is none. They name no command.
    pub explanation: String,
    /// Text of a button that sends the request; `null` for `none`.
    pub label: Option<String>,
    /// Command that sends the request; `null` for `none`.
    pub command: Option<String>,
}

/// Request about a session: `wake`, or a `restart` that is plain or has `update`, `fromSave` or `emptyHome`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase")]
pub enum NextRequest {
    /// The caller can only wait, or ask an operator.
    None,
    /// Wakes it.
    Wake,
    /// Starts it again with its files.
    Restart,
    /// Starts it with the current template.
    Update,
    /// Starts it on another machine, with its last save.
    FromSave,
    /// Starts it without its files.
    EmptyHome,
}

impl NextAction {
    /// Key of the advice in a problem document.
    pub const KEY: &str = "next";

    /// Adds the label and the command of a request.
    pub fn new(session: &SessionName, request: NextRequest, explanation: impl Into<String>) -> Self {
        let texts = match request {
            NextRequest::None => None,
            NextRequest::Wake => Some(("Wake", "wake", "")),
            NextRequest::Restart => Some(("Restart", "restart", "")),
            NextRequest::Update => Some(("Restart with the current template", "restart", " --update")),
            NextRequest::FromSave => Some(("Continue from the last save", "restart", " --from-save")),
            NextRequest::EmptyHome => Some(("Restart with an empty home", "restart", " --empty-home")),
        };
        Self {
            request,
            explanation: explanation.into(),
            label: texts.map(|(label, _, _)| label.to_owned()),
            command: texts.map(|(_, verb, flag)| format!("regent session {verb} {session}{flag}")),
        }
    }

    /// Returns the advice for a shell.
    pub fn with_command(&self) -> String {
        match (&self.label, &self.command) {
            (Some(label), Some(command)) => format!("{} {label}: `{command}`", self.explanation),
            _ => self.explanation.clone(),
        }
    }
}

impl lenient::Fallback for NextRequest {
    const UNKNOWN: Self = Self::None;
}
