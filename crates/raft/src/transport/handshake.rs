//! Handshake of a peer connection: authenticates both sides with the cluster secret.
//!
//! | from | frame |
//! | --- | --- |
//! | client | [`Hello`]: identity and nonce |
//! | server | [`Challenge`]: identity and nonce |
//! | client | proof |
//! | server | proof, or the reason for the rejection |
//! | client | its configured members |
//! | server | accepted, or the reason for the rejection |
//!
//! A proof is an HMAC over the first two frames with the cluster secret as the key. The secret is never sent,
//! and a recorded proof cannot be replayed. The client must prove itself first: anyone can connect to a
//! server, and must not receive an HMAC to brute-force the secret with. For the same reason, the client sends
//! its member list only to an authenticated server.
//!
//! Each side then checks the other's node id and data folder (see [`NodeIdentity`]). Until the cluster is formed,
//! the server also compares the configured members of both. With TLS, the claimed node ids must match the
//! certificates.

use std::time::Duration;

use futures::SinkExt;
use hmac::{Hmac, KeyInit, Mac};
use regent_types::NodeId;
use serde::{Deserialize, Serialize};
use sha2::Sha256;
use tokio::time::timeout;

use super::connection::{Connection, ConnectionError};
use super::wire::{Hello, Nonce, PROTOCOL, Purpose, decode, encode};
use crate::codec::CodecError;
use crate::membership::identity::NodeIdentity;
use crate::membership::manifest::Incarnation;
use crate::membership::refusal::Refusal;
use crate::options::ClusterSecret;
use crate::sockets::Stream;

/// Timeout of the whole handshake, which takes six messages.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(3);

/// Maximum frame size during the handshake. Limits the memory that an unauthenticated client can use.
const HANDSHAKE_MAX_FRAME: usize = 16 * 1024;

// Make the proofs of both sides differ, so that a proof cannot be sent back to its sender.
const SERVER_LABEL: &[u8] = b"regent peer server 1";
const CLIENT_LABEL: &[u8] = b"regent peer client 1";

pub(crate) type Proof = [u8; 32];

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Challenge {
    node: u64,
    incarnation: Incarnation,
    nonce: Nonce,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum ServerReply {
    Challenge(Challenge),
    /// Protocol version of the server. This is the only information that an unauthenticated peer with another
    /// version receives.
    Protocol(u8),
}

/// The server's response to the client's proof: its own proof, or the reason for the rejection.
pub(crate) type ServerProof = Result<Proof, Refusal>;

fn proof(mac: Hmac<Sha256>) -> Proof {
    mac.finalize().into_bytes().into()
}

fn mac(secret: &ClusterSecret, label: &[u8], hello: &[u8], challenge: &Challenge) -> Hmac<Sha256> {
    let mut mac = Hmac::<Sha256>::new_from_slice(secret.bytes()).expect("HMAC takes keys of every length");
    mac.update(label);
    mac.update(&(hello.len() as u64).to_le_bytes());
    mac.update(hello);
    mac.update(&challenge.node.to_le_bytes());
    mac.update(&challenge.incarnation.0);
    mac.update(&challenge.nonce);
    mac
}

/// Connects to node `to` at `addr`, authenticates both sides and checks that they may communicate.
pub(crate) async fn dial(
    identity: &NodeIdentity,
    to: NodeId,
    addr: &str,
    purpose: Purpose,
) -> Result<Connection, ConnectionError> {
    let attempt = async {
        let stream = identity.sockets().connect(addr).await?;
        let mut connection = Connection::new(stream, to, HANDSHAKE_MAX_FRAME);
        connection.check_certificate()?;
        let cluster = identity.cluster_name();
        let incarnation = identity.incarnation();
        let hello = encode(&Hello::new(
            purpose,
            cluster,
            identity.node().0,
            to.0,
            incarnation,
        ));
        connection.writer.send(hello.clone()).await?;

        let challenge = match decode::<ServerReply>(&connection.first().await?) {
            Ok(ServerReply::Challenge(challenge)) => challenge,
            // The reply of a server with another protocol starts with its own version.
            Ok(ServerReply::Protocol(theirs)) | Err(CodecError::Version { found: theirs, .. }) => {
                return Err(Refusal::Protocol {
                    theirs,
                    ours: PROTOCOL,
                }
                .into());
            }
            Err(error) => return Err(error.into()),
        };
        let secret = identity.secret();
        connection
            .send(&proof(mac(secret, CLIENT_LABEL, &hello, &challenge)))
            .await?;
        let theirs = connection.receive::<ServerProof>().await??;
        mac(secret, SERVER_LABEL, &hello, &challenge)
            .verify_slice(&theirs)
            .map_err(|_| Refusal::Secret)?;
        if challenge.node != to.0 {
            return Err(Refusal::WrongNode {
                wanted: to,
                found: NodeId(challenge.node),
            }
            .into());
        }

        connection.send(&identity.members_text()).await?;
        let verdict = connection.receive::<Result<(), Refusal>>().await?;
        // A node of another cluster also has an unknown data folder, but has not lost its data.
        if !matches!(verdict, Err(Refusal::Cluster { .. })) {
            identity.check_server(to, challenge.incarnation)?;
        }
        verdict?;
        connection.set_max_frame(purpose.max_frame());
        Ok(connection)
    };
    timeout(HANDSHAKE_TIMEOUT, attempt)
        .await
        .map_err(|_| ConnectionError::Silent)?
}

/// Server side of [`dial`]: verifies the client's proof first, then sends its own.
pub(crate) async fn accept(
    identity: &NodeIdentity,
    stream: Stream,
) -> Result<(Connection, Purpose), ConnectionError> {
    let attempt = async {
        let stream = identity.sockets().receive(stream).await?;
        let mut connection = Connection::new(stream, NodeId(0), HANDSHAKE_MAX_FRAME);
        let first = connection.first().await?;
        // The hello of another protocol version may not decode, so check only the version byte.
        if first.first() != Some(&PROTOCOL) {
            connection.send(&ServerReply::Protocol(PROTOCOL)).await?;
            return Err(Refusal::Protocol {
                theirs: first.first().copied().unwrap_or(0),
                ours: PROTOCOL,
            }
            .into());
        }
        let hello: Hello = decode(&first)?;
        connection.peer = NodeId(hello.from);

        let challenge = Challenge {
            node: identity.node().0,
            incarnation: identity.incarnation(),
            nonce: rand::random(),
        };
        let expected = mac(identity.secret(), CLIENT_LABEL, &first, &challenge);
        let own = proof(mac(identity.secret(), SERVER_LABEL, &first, &challenge));
        connection.send(&ServerReply::Challenge(challenge)).await?;
        let theirs: Proof = connection.receive().await?;
        if expected.verify_slice(&theirs).is_err() {
            connection.send(&ServerProof::Err(Refusal::Secret)).await?;
            return Err(Refusal::Secret.into());
        }
        connection.send(&ServerProof::Ok(own)).await?;

        let members: String = connection.receive().await?;
        let verdict = connection
            .check_certificate()
            .and_then(|()| identity.check_client(&hello, &members));
        connection.send(&verdict).await?;
        verdict?;
        connection.set_max_frame(hello.purpose.max_frame());
        Ok((connection, hello.purpose))
    };
    timeout(HANDSHAKE_TIMEOUT, attempt)
        .await
        .map_err(|_| ConnectionError::Silent)?
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::sync::Arc;

    use tokio::net::{TcpListener, TcpStream};

    use super::*;
    use crate::membership::manifest::IdentityRecord;
    use crate::membership::member_table::MemberTable;
    use crate::sockets::Tcp;

    fn identity(node: u64) -> NodeIdentity {
        let members: BTreeMap<NodeId, String> =
            [(NodeId(1), "a".to_owned()), (NodeId(2), "b".to_owned())].into();
        let member_table = MemberTable::empty(0);
        NodeIdentity::new(
            IdentityRecord::new(NodeId(node)),
            members,
            member_table,
            ClusterSecret::new("the secret of this cluster").unwrap(),
            Arc::new(Tcp),
        )
    }

    async fn server() -> (TcpListener, String) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addr = listener.local_addr().unwrap().to_string();
        (listener, addr)
    }

    #[tokio::test]
    async fn two_members_authenticate_each_other() {
        let (listener, addr) = server().await;
        let (client, server) = (identity(2), identity(1));
        let accepted = async {
            let (stream, _) = listener.accept().await.unwrap();
            accept(&server, Stream::from_tcp(stream).unwrap()).await
        };
        let (dialed, accepted) = tokio::join!(dial(&client, NodeId(1), &addr, Purpose::Identity), accepted);
        assert_eq!(dialed.unwrap().peer, NodeId(1));
        let (connection, purpose) = accepted.unwrap();
        assert_eq!((connection.peer, purpose), (NodeId(2), Purpose::Identity));
    }

    /// The server must not send an HMAC of the secret to an unauthenticated client, because the secret could
    /// be brute-forced with it. A recorded proof must fail with the next nonce.
    #[tokio::test]
    async fn missing_secret_and_replayed_proof_are_refused() {
        let (listener, addr) = server().await;
        let server = identity(1);
        let secret = ClusterSecret::new("the secret of this cluster").unwrap();
        let mut old_proof = None;
        for attempt in ["no proof", "valid proof", "replayed proof"] {
            let client = async {
                let stream = Stream::from_tcp(TcpStream::connect(&addr).await.unwrap()).unwrap();
                let mut connection = Connection::new(stream, NodeId(1), HANDSHAKE_MAX_FRAME);
                let name = identity(2).cluster_name();
                let hello = encode(&Hello::new(Purpose::Identity, name, 2, 1, Incarnation([2; 16])));
                connection.writer.send(hello.clone()).await.unwrap();
                let ServerReply::Challenge(challenge) = connection.receive().await.unwrap() else {
                    panic!("both sides use the same protocol version");
                };
                let valid = || proof(mac(&secret, CLIENT_LABEL, &hello, &challenge));
                let given: Proof = match attempt {
                    "no proof" => [0; 32],
                    "valid proof" => *old_proof.insert(valid()),
                    _ => old_proof.unwrap(),
                };
                connection.send(&given).await.unwrap();
                connection.receive::<ServerProof>().await.unwrap()?;
                connection.send(&identity(2).members_text()).await.unwrap();
                connection.receive::<Result<(), Refusal>>().await.unwrap()
            };
            let accepted = async {
                let (stream, _) = listener.accept().await.unwrap();
                accept(&server, Stream::from_tcp(stream).unwrap()).await
            };
            let (received, accepted) = tokio::join!(client, accepted);
            if attempt == "valid proof" {
                assert_eq!(received, Ok(()));
                assert!(accepted.is_ok());
            } else {
                assert_eq!(received, Err(Refusal::Secret), "{attempt}");
                assert!(
                    matches!(accepted, Err(ConnectionError::Refused(Refusal::Secret))),
                    "{attempt}"
                );
            }
        }
    }

    #[tokio::test]
    async fn reply_in_another_protocol_names_both_versions() {
        let (listener, addr) = server().await;
        let (client, other) = (identity(2), PROTOCOL + 1);
        let newer_server = async {
            let stream = Stream::from_tcp(listener.accept().await.unwrap().0).unwrap();
            let mut connection = Connection::new(stream, NodeId(2), HANDSHAKE_MAX_FRAME);
            connection.first().await.unwrap();
            let reply = bytes::Bytes::from(crate::codec::encode(other, &ServerReply::Protocol(other)));
            connection.writer.send(reply).await.unwrap();
        };
        let (dialed, ()) = tokio::join!(dial(&client, NodeId(1), &addr, Purpose::Control), newer_server);
        assert!(matches!(
            dialed,
            Err(ConnectionError::Refused(Refusal::Protocol { theirs, ours: PROTOCOL })) if theirs == other
        ));
    }

    #[tokio::test]
    async fn peer_with_other_protocol_version_learns_ours() {
        let (listener, addr) = server().await;
        let server = identity(1);
        let client = async {
            let stream = Stream::from_tcp(TcpStream::connect(&addr).await.unwrap()).unwrap();
            let mut connection = Connection::new(stream, NodeId(1), HANDSHAKE_MAX_FRAME);
            let foreign = bytes::Bytes::from_static(&[PROTOCOL + 1, 0, 0]);
            connection.writer.send(foreign).await.unwrap();
            connection.receive::<ServerReply>().await.unwrap()
        };
        let accepted = async {
            let (stream, _) = listener.accept().await.unwrap();
            accept(&server, Stream::from_tcp(stream).unwrap()).await
        };
        let (received, accepted) = tokio::join!(client, accepted);
        assert!(matches!(received, ServerReply::Protocol(PROTOCOL)));
        assert!(accepted.is_err());
    }
}
