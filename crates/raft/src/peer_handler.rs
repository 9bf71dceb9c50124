//! Handles the requests of other nodes, and calls between the nodes' services.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use regent_types::NodeId;
use tokio::sync::SetOnce;

use crate::context::{Halt, NodeContext};
use crate::error::StartError;
use crate::health::elections;
use crate::health::monitor::Monitor;
use crate::machine::Raft;
use crate::membership::identity_store::IdentityStore;
use crate::membership::manifest::IdentityReply;
use crate::offload::Offload;
use crate::propose::Proposals;
use crate::read::Reads;
use crate::state::State;
use crate::transport::listener::{PeerHandler, wait_for_raft};
use crate::transport::peers::AcceptedConnection;
use crate::transport::tunnel::StreamHandler;
use crate::transport::wire::{MAX_CALL, Request, Response};

/// Answers calls of other nodes. The server implements this; see [`Node::call`](crate::Node::call).
pub trait PeerService: Send + Sync + 'static {
    /// Answers a call from node `from`. The caller receives an error as
    /// [`CallError::Refused`](crate::CallError::Refused).
    fn call(&self, from: NodeId, body: Bytes) -> BoxFuture<'_, Result<Bytes, String>>;

    /// Accepts a byte stream from another node; see [`Node::open_stream`](crate::Node::open_stream). Returns the task that
    /// serves it, or the reason for a refusal.
    fn accept_stream(&self, header: Bytes) -> Result<StreamHandler, String> {
        let _ = header;
        Err("this node accepts no streams".to_owned())
    }
}

/// Passes each request of another node to the part of this node that it is for.
pub(crate) struct NodePeerHandler {
    pub(crate) context: Arc<NodeContext>,
    pub(crate) proposals: Arc<Proposals>,
    pub(crate) reads: Arc<Reads>,
    pub(crate) monitor: Arc<Monitor>,
    pub(crate) identity_store: Arc<IdentityStore>,
    pub(crate) service: Arc<dyn PeerService>,
    /// Data folder, where received snapshots are stored.
    pub(crate) data: PathBuf,
    pub(crate) offload: Offload,
}

impl NodePeerHandler {
    async fn respond(&self, from: NodeId, request: Request) -> Response {
        if matches!(request, Request::Vote(_)) {
            // The first election of a cluster has no pre-vote, so it can begin before openraft runs here. After a refusal,
            // the candidate would wait for a whole election timeout.
            wait_for_raft(&self.context.raft).await;
        }
        let raft = self.context.raft.get();
        match (request, raft) {
            (Request::Ping, _) => Response::Done,
            (Request::Identify, _) => Response::Identity(IdentityReply {
                incarnation: self.context.identity.incarnation(),
                member: self.context.member.clone(),
                manifest: self.context.identity.manifest(),
            }),
            (Request::StoreManifest(manifest), _) => {
                match self.identity_store.store_manifest(manifest).await {
                    Ok(()) => Response::Done,
                    Err(error) => Response::Failed(error),
                }
            }
            (Request::Status(report), _) => {
                self.monitor.receive_report(from, report);
                Response::Status(self.monitor.report())
            }
            (Request::Call(body), _) => Response::Call(match self.service.call(from, body).await {
                Ok(body) if body.len() > MAX_CALL => Err("the response is too large".to_owned()),
                result => result,
            }),
            (Request::Propose { timeout_ms, bodies }, _) => {
                let timeout = clamp_timeout(timeout_ms);
                Response::Propose(self.proposals.propose_forwarded(timeout, bodies).await)
            }
            (Request::ReadIndex { timeout_ms }, _) => {
                let timeout = clamp_timeout(timeout_ms);
                Response::ReadIndex(self.reads.read_index_for_peer(timeout).await)
            }
            (Request::Vote(request), Some(raft)) => {
                match elections::answer_vote(&self.context, raft, request.into()).await {
                    Ok(response) => Response::Vote(response.into()),
                    Err(error) => Response::Failed(error.to_string()),
                }
            }
            (Request::PreVote(request), Some(_)) => {
                Response::Vote(elections::answer_pre_vote(&self.context, &request.into()).into())
            }
            (Request::Append(request), Some(raft)) => {
                let request = request.into();
                if elections::proves_lost_entries(&self.context, &request) {
                    self.identity_store.mark_rolled_back().await;
                    let why = StartError::RolledBack(self.context.node).to_string();
                    self.context.halt(Halt::Failed(why.clone()));
                    return Response::Failed(why);
                }
                match elections::answer_heartbeat(&self.context, raft, request).await {
                    Ok(response) => Response::Append(response.into()),
                    Err(error) => Response::Failed(error.to_string()),
                }
            }
            (Request::TransferLeader(request), Some(raft)) => {
                match raft.handle_transfer_leader(request.into()).await {
                    Ok(Ok(())) => Response::Done,
                    Ok(Err(refusal)) => Response::Failed(refusal.to_string()),
                    Err(error) => Response::Failed(error.to_string()),
                }
            }
            (
                Request::Vote(_) | Request::PreVote(_) | Request::Append(_) | Request::TransferLeader(_),
                None,
            ) => Response::Failed("openraft is not running on this node".to_owned()),
        }
    }
}

impl PeerHandler for NodePeerHandler {
    fn handle(self: Arc<Self>, from: NodeId, request: Request) -> BoxFuture<'static, Response> {
        Box::pin(async move { self.respond(from, request).await })
    }

    fn raft(&self) -> &SetOnce<Raft> {
        &self.context.raft
    }

    fn accept_stream(&self, header: Bytes) -> Result<StreamHandler, String> {
        self.service.accept_stream(header)
    }

    fn data(&self) -> &Path {
        &self.data
    }

    fn state(&self) -> Arc<dyn State> {
        self.context.published.load().state.clone()
    }

    fn offload(&self) -> Offload {
        self.offload
    }

    fn record_contact(&self, from: NodeId) {
        if let Some(peer) = self.context.peers.get(from) {
            peer.record_contact();
        }
    }

    fn accept_connection(&self, from: NodeId) -> Option<AcceptedConnection> {
        let accepted = self.context.peers.get(from)?.accept();
        let is_leading = self.context.leadership.borrow().own.is_some();
        if is_leading && let Some(raft) = self.context.raft.get().cloned() {
            // The peer may have been restarted: send it the missing entries without waiting for the end of the backoff.
            tokio::spawn(async move { raft.trigger().reset_backoff([from.0]).await });
        }
        Some(accepted)
    }
}

/// Limits the timeout that another node sent with a request.
fn clamp_timeout(timeout_ms: u64) -> Duration {
    const MAX_TIMEOUT: Duration = Duration::from_mins(1);
    Duration::from_millis(timeout_ms).min(MAX_TIMEOUT)
}
