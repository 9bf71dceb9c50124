//! Joins a node to a running cluster before the node starts.
//!
//! The node's data directory gets a random name, with which the node asks the cluster to be admitted. The directory then
//! stores the answer, so that a restart does not join again.

use std::path::Path;

use regent_raft::{MemberInfo, StartError};
use regent_types::NodeId;
use regent_types::cluster::JoinResponse;
use regent_types::machine::{JoinMachine, JoiningNode};

/// Reason why a node could not join.
#[derive(Debug, thiserror::Error)]
pub enum JoinError {
    /// The data directory cannot be used.
    #[error(transparent)]
    DataDirectory(#[from] StartError),
    /// The cluster's response is invalid.
    #[error("the cluster's response has no valid data directory name for node {0}")]
    InvalidResponse(NodeId),
}

/// Data directory of a node that joins a cluster.
pub struct Joining {
    folder: regent_raft::JoiningFolder,
    node: NodeId,
}

impl Joining {
    /// Opens the data directory, and names it if it is new.
    ///
    /// # Errors
    /// The directory is in use, damaged, or belongs to another node.
    pub async fn open(data: &Path, node: NodeId) -> Result<Self, JoinError> {
        let folder = regent_raft::JoiningFolder::open(data, node).await?;
        Ok(Self { folder, node })
    }

    /// Returns the id of the cluster that the directory already belongs to.
    pub fn cluster(&self) -> Option<&str> {
        self.folder.cluster()
    }

    /// Returns the request to join. `peer` and `http` are the addresses at which other machines will reach the node.
    pub fn request(&self, peer: &str, http: &str) -> JoinMachine {
        let node = JoiningNode {
            id: Some(self.node),
            incarnation: folder_name::write(self.folder.incarnation()),
            peer: peer.to_owned(),
            http: http.to_owned(),
        };
        JoinMachine {
            name: None,
            node: Some(node),
            agent_token: None,
            replaces: None,
        }
    }

    /// Stores the response of the cluster.
    ///
    /// # Errors
    /// The response is invalid or cannot be stored.
    pub async fn admitted(&mut self, joined: &JoinResponse) -> Result<(), JoinError> {
        let members = joined.members.iter().map(|member| {
            Ok(MemberInfo {
                id: member.id,
                incarnation: folder_name::read(&member.incarnation)
                    .ok_or(JoinError::InvalidResponse(member.id))?,
                peer: member.peer.clone(),
                http: member.http.clone(),
            })
        });
        let members: Vec<MemberInfo> = members.collect::<Result<_, JoinError>>()?;
        // `regent join` chooses the name before the directory has a log, and leaves the response in that directory.
        let own = members.iter().find(|member| member.id == self.node);
        self.folder
            .set_incarnation(own.ok_or(JoinError::InvalidResponse(self.node))?.incarnation);
        Ok(self
            .folder
            .settle(&joined.cluster_id, joined.revision, members)
            .await?)
    }

    /// Closes the directory, so that the node can start with it.
    pub async fn close(self) {
        self.folder.close().await;
    }
}

/// Text form of a data directory's name: 32 hexadecimal digits.
pub mod folder_name {
    pub fn write(name: [u8; 16]) -> String {
        format!("{:032x}", u128::from_be_bytes(name))
    }

    pub fn read(text: &str) -> Option<[u8; 16]> {
        let is_valid = text.len() == 32 && text.bytes().all(|byte| byte.is_ascii_hexdigit());
        let name = is_valid.then(|| u128::from_str_radix(text, 16).ok()).flatten()?;
        Some(name.to_be_bytes())
    }
}

#[cfg(test)]
mod tests {
    use super::folder_name::{read, write};

    #[test]
    fn folder_name_survives_a_round_trip() {
        let name = [0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 255];
        assert_eq!(read(&write(name)), Some(name));
        let invalid = ["g".repeat(32), "0".repeat(33), format!("+{}", "0".repeat(31))];
        for text in ["", "12"].into_iter().chain(invalid.iter().map(String::as_str)) {
            assert_eq!(read(text), None, "{text:?}");
        }
    }
}
