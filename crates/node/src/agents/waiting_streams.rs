//! Streams that wait for the connection of an agent.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use regent_stream::BoxedDuplex;
use regent_types::{AgentId, Code, Problem};
use tokio::sync::oneshot;

/// Streams of this node that wait for their agents, by secret. Cheap to clone.
#[derive(Clone, Default)]
pub struct WaitingStreams {
    by_secret: Arc<Mutex<BTreeMap<u128, Waiting>>>,
}

struct Waiting {
    agent: AgentId,
    arrived: oneshot::Sender<BoxedDuplex>,
}

/// A stream that waits for its agent. Dropping it makes its secret invalid.
pub struct WaitingStream {
    streams: WaitingStreams,
    pub secret: u128,
    arrived: oneshot::Receiver<BoxedDuplex>,
}

impl WaitingStreams {
    /// Registers a stream that only this agent can claim.
    pub fn register(&self, agent: &AgentId) -> WaitingStream {
        let (sender, arrived) = oneshot::channel();
        let secret = rand::random();
        let waiting = Waiting {
            agent: agent.clone(),
            arrived: sender,
        };
        self.by_secret.lock().insert(secret, waiting);
        WaitingStream {
            streams: self.clone(),
            secret,
            arrived,
        }
    }

    /// Returns the sender for the agent's connection. Each stream can be claimed once.
    pub fn claim(&self, secret: u128, agent: &AgentId) -> Result<oneshot::Sender<BoxedDuplex>, Box<Problem>> {
        let mut by_secret = self.by_secret.lock();
        match by_secret.get(&secret) {
            Some(waiting) if waiting.agent != *agent => Err(Box::new(Problem::new(
                Code::Forbidden,
                format!("agent {agent} does not run the session of this stream"),
            ))),
            Some(_) => Ok(by_secret.remove(&secret).expect("found above").arrived),
            None => Err(Box::new(Problem::new(
                Code::StreamNotFound,
                "no client waits for this stream any more",
            ))),
        }
    }
}

impl WaitingStream {
    /// Returns the agent's connection, or `None` if it broke before the upgrade to a WebSocket.
    pub async fn arrived(mut self) -> Option<BoxedDuplex> {
        (&mut self.arrived).await.ok()
    }
}

impl Drop for WaitingStream {
    fn drop(&mut self) {
        self.streams.by_secret.lock().remove(&self.secret);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_the_agent_of_the_session_can_claim_a_stream_once() {
        let streams = WaitingStreams::default();
        let (agent, other) = (AgentId::new("a").unwrap(), AgentId::new("b").unwrap());
        let waiting = streams.register(&agent);
        let secret = waiting.secret;
        let refusal = |agent| streams.claim(secret, agent).map(|_| ()).unwrap_err().code;
        assert_eq!(refusal(&other), Code::Forbidden);
        let claimed = streams.claim(secret, &agent).unwrap();
        assert_eq!(refusal(&agent), Code::StreamNotFound);
        drop(claimed);
        assert!(waiting.arrived().await.is_none());

        let waiting = streams.register(&agent);
        let secret = waiting.secret;
        drop(waiting);
        assert!(streams.claim(secret, &agent).is_err(), "the client has gone");
    }
}
