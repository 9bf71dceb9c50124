//! Asks the agent of a session for its current use of CPU and memory.

use std::time::Duration;

use regent_state::record::Session;
use regent_types::observe::SessionUsage;
use regent_types::stream::StreamTarget;
use regent_types::{Code, Problem};
use tokio::io::AsyncReadExt as _;

use super::broker::{SessionTarget, StreamBroker};

/// Timeout for the result, which the agent sends together with its reply.
const RESULT_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum size of the result. It has fewer than 160 bytes.
const MAX_RESULT_BYTES: u64 = 4 << 10;

/// Measures a running session, which takes one or two seconds.
pub async fn measure(streams: &StreamBroker, session: &Session) -> Result<SessionUsage, Problem> {
    let target = SessionTarget {
        session: session.name.clone(),
        start: session.start(),
        target: StreamTarget::Usage,
    };
    let mut stream = streams.open(&target).await?.take(MAX_RESULT_BYTES);
    let mut result = Vec::new();
    // An incomplete result is no valid JSON.
    let _ = tokio::time::timeout(RESULT_TIMEOUT, stream.read_to_end(&mut result)).await;
    serde_json::from_slice(&result)
        .map_err(|_| Problem::new(Code::AgentUnreachable, "the agent sent no measurement; try again"))
}
