//! Lets an agent prove in a request that it has a certain connection.
//!
//! A token of an agent works from anywhere and leaves no trace, but each connection is in the log. So all requests about homes
//! need the key of the leading connection, which only its `welcome` contains. Each node can check it, because it derives from the
//! cluster's secret.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use hmac::{Hmac, KeyInit as _, Mac as _};
use regent_types::save::ConnectionKey;
use regent_types::{AgentId, Epoch};
use sha2::Sha256;

/// Source of the keys of all connections.
#[derive(Clone, derive_more::Debug)]
#[debug("...")]
pub struct ConnectionKeys(Hmac<Sha256>);

impl ConnectionKeys {
    pub fn new(secret: &[u8]) -> Self {
        Self(Hmac::new_from_slice(secret).expect("HMAC takes keys of every length"))
    }

    pub(crate) fn issue(&self, agent: &AgentId, epoch: Epoch) -> ConnectionKey {
        ConnectionKey(URL_SAFE_NO_PAD.encode(self.mac(agent, epoch).finalize().into_bytes()))
    }

    pub fn accepts(&self, agent: &AgentId, epoch: Epoch, key: &ConnectionKey) -> bool {
        let bytes = URL_SAFE_NO_PAD.decode(&key.0);
        bytes.is_ok_and(|bytes| self.mac(agent, epoch).verify_slice(&bytes).is_ok())
    }

    fn mac(&self, agent: &AgentId, epoch: Epoch) -> Hmac<Sha256> {
        self.0
            .clone()
            .chain_update(format!("regent connection key {agent} {epoch}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_belongs_to_one_connection() {
        let keys = ConnectionKeys::new(b"secret");
        let [a, b] = ["a", "b"].map(|id| AgentId::new(id).unwrap());
        let key = keys.issue(&a, Epoch(1));
        assert!(keys.accepts(&a, Epoch(1), &key));
        assert!(!keys.accepts(&a, Epoch(2), &key));
        assert!(!keys.accepts(&b, Epoch(1), &key));
        assert!(!keys.accepts(&a, Epoch(1), &ConnectionKey::default()));
    }
}
