//! Places the data and the peer ports of one cluster's members.

use std::io;
use std::path::{Path, PathBuf};

use tempfile::TempDir;

use crate::cloud::Cloud;
use crate::relay::Relay;

pub(crate) struct Site {
    /// Folder for logs and secrets. It also holds the data, unless the members have their own disks.
    pub(crate) folder: PathBuf,
    disks: Vec<TempDir>,
    relay: Option<Relay>,
}

impl Site {
    pub(crate) fn new(folder: &Path, cloud: Option<&Cloud>) -> io::Result<Self> {
        let disks = cloud.iter().flat_map(|cloud| &cloud.disks);
        Ok(Self {
            folder: folder.to_owned(),
            disks: disks.map(TempDir::new_in).collect::<io::Result<_>>()?,
            relay: cloud.map(|cloud| cloud.relay),
        })
    }

    /// Returns the parent of a member's data folder.
    pub(super) fn disk(&self, member: usize) -> &Path {
        self.disks.get(member).map_or(&self.folder, TempDir::path)
    }

    /// Returns the ports through which other members reach the given peer ports.
    pub(super) fn advertise(&self, ports: &[u16]) -> io::Result<Vec<u16>> {
        match self.relay {
            Some(relay) => ports.iter().map(|port| relay.listen(*port)).collect(),
            None => Ok(ports.to_vec()),
        }
    }
}
