//! Requests and responses of Raft as they are sent to peers, and their conversions from and to openraft's types.
//!
//! [`crate::formats`] explains why Regent has its own types. The tests of this module fix their bytes.

use openraft::raft;
use serde::{Deserialize, Serialize};

use crate::config::{self, TypeConfig};
use crate::formats::{LogId, Membership, Vote};
use crate::parts::Part;

/// Request for a vote or a pre-vote.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct VoteRequest {
    vote: Vote,
    /// Last entry of the candidate.
    last: Option<LogId>,
}

impl From<raft::VoteRequest<TypeConfig>> for VoteRequest {
    fn from(request: raft::VoteRequest<TypeConfig>) -> Self {
        Self {
            vote: request.vote.into(),
            last: request.last_log_id.map(Into::into),
        }
    }
}

impl From<VoteRequest> for raft::VoteRequest<TypeConfig> {
    fn from(request: VoteRequest) -> Self {
        Self {
            vote: request.vote.into(),
            last_log_id: request.last.map(Into::into),
            // The voter sets this itself, in `elections::answer_vote`.
            leadership_transfer_from: None,
        }
    }
}

/// Response to a [`VoteRequest`].
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct VoteResponse {
    /// Vote of the voter after the request.
    vote: Vote,
    granted: bool,
    /// Last entry of the voter.
    last: Option<LogId>,
}

impl From<raft::VoteResponse<TypeConfig>> for VoteResponse {
    fn from(response: raft::VoteResponse<TypeConfig>) -> Self {
        Self {
            vote: response.vote.into(),
            granted: response.vote_granted,
            last: response.last_log_id.map(Into::into),
        }
    }
}

impl From<VoteResponse> for raft::VoteResponse<TypeConfig> {
    fn from(response: VoteResponse) -> Self {
        Self {
            vote: response.vote.into(),
            vote_granted: response.granted,
            last_log_id: response.last.map(Into::into),
        }
    }
}

/// Request of the leader to append entries. A heartbeat has no entries.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct AppendRequest {
    vote: Vote,
    /// Entry before `entries`, which the follower must have.
    previous: Option<LogId>,
    entries: Vec<Entry>,
    committed: Option<LogId>,
}

impl From<raft::AppendEntriesRequest<TypeConfig>> for AppendRequest {
    fn from(request: raft::AppendEntriesRequest<TypeConfig>) -> Self {
        Self {
            vote: request.vote.into(),
            previous: request.prev_log_id.map(Into::into),
            entries: request.entries.into_iter().map(Into::into).collect(),
            committed: request.leader_commit.map(Into::into),
        }
    }
}

impl From<AppendRequest> for raft::AppendEntriesRequest<TypeConfig> {
    fn from(request: AppendRequest) -> Self {
        Self {
            vote: request.vote.into(),
            prev_log_id: request.previous.map(Into::into),
            entries: request.entries.into_iter().map(Into::into).collect(),
            leader_commit: request.committed.map(Into::into),
        }
    }
}

#[derive(Debug, Serialize, Deserialize)]
struct Entry {
    id: LogId,
    payload: Payload,
}

#[derive(Debug, Serialize, Deserialize)]
enum Payload {
    Blank,
    Part(Part),
    Membership(Membership),
}

impl From<config::Entry> for Entry {
    fn from(entry: config::Entry) -> Self {
        Self {
            id: entry.log_id.into(),
            payload: match entry.payload {
                config::Payload::Blank => Payload::Blank,
                config::Payload::Normal(part) => Payload::Part(part),
                config::Payload::Membership(membership) => Payload::Membership(Membership(membership)),
            },
        }
    }
}

impl From<Entry> for config::Entry {
    fn from(entry: Entry) -> Self {
        Self {
            log_id: entry.id.into(),
            payload: match entry.payload {
                Payload::Blank => config::Payload::Blank,
                Payload::Part(part) => config::Payload::Normal(part),
                Payload::Membership(Membership(membership)) => config::Payload::Membership(membership),
            },
        }
    }
}

/// Response to an [`AppendRequest`].
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum AppendResponse {
    /// The follower has accepted the leader's log up to this entry.
    Accepted(Option<LogId>),
    /// The follower lacks the entry before those of the request.
    Conflict {
        missing: LogId,
        /// Samples of the follower's log, which shorten the leader's search for the last common entry.
        samples: Option<Vec<LogId>>,
    },
    /// The follower has voted for a later candidate.
    HigherVote(Vote),
}

impl From<raft::AppendResult<TypeConfig>> for AppendResponse {
    fn from(result: raft::AppendResult<TypeConfig>) -> Self {
        match result {
            Ok(last) => Self::Accepted(last.map(Into::into)),
            Err(raft::AppendError::Conflict { log_id, hint }) => Self::Conflict {
                missing: log_id.into(),
                samples: hint.map(|hint| hint.log_ids.into_iter().map(Into::into).collect()),
            },
            Err(raft::AppendError::HigherVote(vote)) => Self::HigherVote(vote.into()),
        }
    }
}

impl From<AppendResponse> for raft::AppendResult<TypeConfig> {
    fn from(response: AppendResponse) -> Self {
        match response {
            AppendResponse::Accepted(last) => Ok(last.map(Into::into)),
            AppendResponse::Conflict { missing, samples } => Err(raft::AppendError::Conflict {
                log_id: missing.into(),
                hint: samples.map(|ids| raft::ConflictHint::new(ids.into_iter().map(Into::into).collect())),
            }),
            AppendResponse::HigherVote(vote) => Err(raft::AppendError::HigherVote(vote.into())),
        }
    }
}

/// Announcement of the leader that another node is to replace it.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct TransferRequest {
    vote: Vote,
    successor: u64,
    /// Last entry of the leader. The successor waits for it before it starts an election.
    last: Option<LogId>,
}

impl From<raft::TransferLeaderRequest<TypeConfig>> for TransferRequest {
    fn from(request: raft::TransferLeaderRequest<TypeConfig>) -> Self {
        Self {
            vote: Vote::from(*request.from_leader()),
            successor: *request.to_node_id(),
            last: request.last_log_id().copied().map(Into::into),
        }
    }
}

impl From<TransferRequest> for raft::TransferLeaderRequest<TypeConfig> {
    fn from(request: TransferRequest) -> Self {
        Self::new(
            request.vote.into(),
            request.successor,
            request.last.map(Into::into),
        )
    }
}

#[cfg(test)]
mod tests;
