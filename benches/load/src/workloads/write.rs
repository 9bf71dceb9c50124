//! Durable writes of 256 bytes, one per request, to all records. The clients are spread over all members.

use std::io::Write as _;
use std::ops::Range;
use std::sync::Arc;

use bytes::{BufMut as _, BytesMut};

use super::disk_use::DiskUse;
use super::result::RowResult;
use super::settings::Settings;
use crate::cluster::etcd::Etcd;
use crate::cluster::regent::Regent;
use crate::cluster::{Cluster, MEMBERS};
use crate::grpc::{Call, Channel};
use crate::http::Connection;
use crate::load::{self, Client};
use crate::rpc::{PutRequest, PutResponse};

/// Maximum number of connections to etcd. More clients share them, as etcd's own clients do.
const ETCD_CONNECTIONS: usize = 64;
/// Size of a value in bytes.
const VALUE: usize = 256;

pub(super) async fn run(
    cluster: &Cluster,
    clients: usize,
    settings: &Settings,
) -> anyhow::Result<Vec<RowResult>> {
    let result = match cluster {
        Cluster::Etcd(etcd) => {
            let channels = channels(etcd, clients).await?;
            let puts = puts(&channels, clients, 0..etcd.records)?;
            measure(cluster, puts, settings).await?
        }
        Cluster::Regent(regent) => {
            let patches = patches(regent, &ALL_MEMBERS, clients, 0..regent.sessions.len()).await?;
            measure(cluster, patches, settings).await?
        }
    };
    Ok(vec![result])
}

async fn measure(
    cluster: &Cluster,
    clients: Vec<impl Client>,
    settings: &Settings,
) -> anyhow::Result<RowResult> {
    let pids = cluster.pids();
    let load = load::run_clients(&pids, clients, 1, settings.plan);
    let Some(cloud) = &settings.cloud else {
        return Ok(RowResult::new(0, &load.await?));
    };
    let (seen, disks) = tokio::try_join!(load, DiskUse::measure(cluster, cloud, settings.plan))?;
    let mut result = RowResult::new(0, &seen);
    disks.write(&mut result.values);
    Ok(result)
}

pub(super) const ALL_MEMBERS: [usize; MEMBERS] = [0, 1, 2];

/// Creates clients that write to etcd.
pub(super) fn puts(channels: &[Channel], clients: usize, records: Range<usize>) -> anyhow::Result<Vec<Put>> {
    let puts = RecordSequence::all(clients, records).map(|records| {
        let channel = channels[records.client % channels.len()].clone();
        anyhow::Ok(Put {
            call: channel.method(PUT)?,
            channel,
            records,
            mark: 0,
            value: BytesMut::new(),
        })
    });
    puts.collect()
}

const PUT: &str = "/etcdserverpb.KV/Put";

/// Opens connections for a number of clients, to all members in turn.
pub(super) async fn channels(etcd: &Etcd, clients: usize) -> anyhow::Result<Vec<Channel>> {
    let mut channels = Vec::new();
    for n in 0..clients.min(ETCD_CONNECTIONS) {
        channels.push(Channel::open(etcd.members[n % etcd.members.len()].address).await?);
    }
    Ok(channels)
}

/// Sequence of records for one client. All clients together use all records.
#[derive(Debug, Clone, Copy)]
pub(super) struct RecordSequence {
    pub(super) client: usize,
    pub(super) clients: usize,
    /// First record, and number of records.
    pub(super) from: usize,
    pub(super) count: usize,
}

impl RecordSequence {
    pub(super) fn all(clients: usize, records: Range<usize>) -> impl Iterator<Item = Self> {
        (0..clients).map(move |client| Self {
            client,
            clients,
            from: records.start,
            count: records.len(),
        })
    }

    pub(super) fn record(self, n: u64) -> usize {
        let n = usize::try_from(n).unwrap_or(usize::MAX);
        self.from + n.wrapping_mul(self.clients).wrapping_add(self.client) % self.count.max(1)
    }

    /// Returns an id that no other request of these clients has.
    pub(super) fn write_id(self, n: u64) -> u64 {
        n.wrapping_mul(self.clients as u64)
            .wrapping_add(self.client as u64)
    }
}

/// A client that writes to etcd.
pub(super) struct Put {
    channel: Channel,
    call: Call<PutRequest, PutResponse>,
    records: RecordSequence,
    /// Combined with the id of each write.
    pub(super) mark: u64,
    value: BytesMut,
}

impl Client for Put {
    async fn request(&mut self, n: u64) -> anyhow::Result<usize> {
        let write_id = self.mark | self.records.write_id(n);
        self.value.reserve(VALUE);
        for part in 0..VALUE / 32 {
            write!((&mut self.value).writer(), "{write_id:016x}{part:016x}")?;
        }
        let request = PutRequest {
            key: Etcd::key(self.records.record(n)),
            value: self.value.split().freeze(),
            lease: 0,
        };
        self.call.call(&request).await?;
        Ok(0)
    }

    async fn reopen(&mut self) -> anyhow::Result<()> {
        self.channel = self.channel.again().await?;
        self.call = self.channel.method(PUT)?;
        Ok(())
    }
}

/// Creates clients that write to Regent. They connect to these members in turn.
pub(super) async fn patches(
    regent: &Regent,
    members: &[usize],
    clients: usize,
    records: Range<usize>,
) -> anyhow::Result<Vec<Patch>> {
    let paths = paths(regent, "");
    let mut patches = Vec::new();
    for records in RecordSequence::all(clients, records) {
        patches.push(Patch {
            connection: regent.connect(members[records.client % members.len()]).await?,
            paths: paths.clone(),
            records,
            mark: 0,
            body: Vec::new(),
        });
    }
    Ok(patches)
}

/// Returns the path of each session, followed by a query.
pub(super) fn paths(regent: &Regent, query: &str) -> Arc<[String]> {
    regent
        .sessions
        .iter()
        .map(|name| format!("/api/v1/sessions/{name}{query}"))
        .collect()
}

/// A client that writes to Regent.
pub(super) struct Patch {
    connection: Connection,
    paths: Arc<[String]>,
    records: RecordSequence,
    /// Combined with the id of each write.
    pub(super) mark: u64,
    body: Vec<u8>,
}

impl Client for Patch {
    async fn request(&mut self, n: u64) -> anyhow::Result<usize> {
        tags(&mut self.body, self.mark | self.records.write_id(n))?;
        let path = &self.paths[self.records.record(n)];
        self.connection.request("PATCH", path, &self.body).await?.ok()?;
        Ok(0)
    }

    async fn reopen(&mut self) -> anyhow::Result<()> {
        self.connection.reopen().await
    }
}

/// Writes eight tags of 32 bytes, which contain the id.
pub(super) fn tags(body: &mut Vec<u8>, write_id: u64) -> anyhow::Result<()> {
    body.clear();
    body.extend_from_slice(b"{\"tags\":[");
    for tag in 0..VALUE / 32 {
        let comma = if tag == 0 { "" } else { "," };
        write!(body, "{comma}\"{write_id:016x}{tag:016x}\"")?;
    }
    body.extend_from_slice(b"]}");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tags_are_json_with_256_bytes() {
        let mut body = Vec::new();
        tags(&mut body, 7).unwrap();
        let value: serde_json::Value = serde_json::from_slice(&body).unwrap();
        let tags = value["tags"].as_array().unwrap();
        assert_eq!(
            tags.iter().map(|tag| tag.as_str().unwrap().len()).sum::<usize>(),
            VALUE
        );
    }

    #[test]
    fn clients_use_all_records() {
        let all: Vec<_> = RecordSequence::all(3, 5..17)
            .flat_map(|turn| (0..4).map(move |n| turn.record(n)))
            .collect();
        let mut sorted = all.clone();
        sorted.sort_unstable();
        assert_eq!(sorted, (5..17).collect::<Vec<_>>(), "{all:?}");
    }
}
