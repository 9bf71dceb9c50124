//! Streams a backup of the whole state at one revision, with bounded memory, and serves the key that opens it.
//!
//! The file ends with a checksum over its content, which the reader verifies. An interrupted stream therefore
//! cannot be mistaken for a complete backup, even if HTTP does not report the interruption.

use std::io::{self, BufWriter, Write};
use std::time::Duration;

use age::pq::Recipient;
use axum::body::Body;
use axum::http::{HeaderValue, StatusCode, header};
use axum::response::Response;
use bytes::Bytes;
use regent_node::api::error::{ApiError, Result};
use regent_node::api::openapi::{Binary, WriteProblems};
use regent_node::api::query::{Consistency, NoQuery, Query, Read};
use regent_node::api::response;
use regent_node::replica::Backup;
use regent_node::request::ReadRequest;
use regent_save_stores::recovery::encryption;
use regent_state::Permission;
use regent_state::operation::AuditedRequest;
use regent_types::cluster::RecoveryKey;
use regent_types::{Code, Revision};
use serde::Deserialize;
use tokio::runtime::Handle;
use tokio::sync::{Semaphore, mpsc};
use utoipa::IntoParams;

/// Concurrent backups per process. Each occupies a thread and keeps an old state in memory.
const MAX_BACKUPS: usize = 2;
static STREAMS: Semaphore = Semaphore::const_new(MAX_BACKUPS);
/// Size of one chunk of the stream, in bytes.
const CHUNK_BYTES: usize = 256 << 10;
/// Chunks that are buffered for a slow reader.
const MAX_CHUNKS: usize = 4;
/// Timeout after which a stalled reader is disconnected.
const READER_TIMEOUT: Duration = Duration::from_secs(30);
/// Time for which a stale backup waits for its event. A node notices the loss of its quorum only after some seconds.
const STALE_AUDIT_TIMEOUT: Duration = Duration::from_secs(3);
/// `Retry-After` in seconds when too many backups are in progress.
const RETRY_AFTER: u64 = 10;

/// Query of `GET /cluster/backup`.
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(crate) struct BackupQuery {
    /// `stale` reads the state of this node, even without a quorum.
    #[serde(default)]
    #[param(inline)]
    consistency: Consistency,
    /// Minimum revision of the backup.
    min_index: Option<Revision>,
    /// Public key from `age-keygen -pq` for which the backup is also encrypted, so that the caller can verify it.
    recipient: Option<String>,
}

/// Get the recovery key
///
/// The key opens all backups, and all saves in the stores. An event records the request. Answers 409 if the cluster has never had a
/// store, and lacks the key of its CA. Requires the role admin.
#[utoipa::path(get, path = "/api/v1/cluster/recovery-key", tag = "cluster", operation_id = "getRecoveryKey",
    responses((status = 200, description = "The key", body = RecoveryKey), WriteProblems))]
pub(crate) async fn recovery_key(request: ReadRequest, _: NoQuery) -> Result<Response> {
    request
        .view(Read::default())
        .await?
        .authorize(Permission::ReadRecoveryKey)?;
    // Clients repeat this answer, so a script can ask directly after the first start.
    let api = &request.api;
    let gets_key = api.options().home_store.is_some() || api.options().keyring().is_some();
    if gets_key && api.node().view().state.recovery_key().is_none() {
        return Err(regent_node::api::error::not_serving(
            "the recovery key is being created; try again",
        ));
    }
    request.audit(AuditedRequest::RecoveryKey).await?;
    let view = request.api.read().await?;
    let key = view
        .state
        .recovery_key()
        .expect("the log rejects the request without a key");
    Ok(response::json(
        StatusCode::OK,
        view.revision,
        &RecoveryKey { key: key.to_text() },
    ))
}

/// Download a backup
///
/// Streams the whole state. By default it contains every write acknowledged before the request. With
/// `consistency=stale` it contains the state of this node, which works without a quorum. It is encrypted with the
/// recovery key if the cluster has one. An event records the request. Requires the role admin.
#[utoipa::path(get, path = "/api/v1/cluster/backup", tag = "cluster", operation_id = "downloadBackup",
    params(BackupQuery),
    responses((status = 200, description = "Backup file for `regent cluster restore`", body = inline(Binary),
        content_type = "application/octet-stream"), WriteProblems))]
pub(crate) async fn get(request: ReadRequest, Query(query): Query<BackupQuery>) -> Result<Response> {
    let read = Read {
        consistency: query.consistency,
        min_index: query.min_index,
    };
    let is_stale = read.consistency == Consistency::Stale;
    let snapshot = request.view(read).await?;
    snapshot.authorize(Permission::TakeBackup)?;
    let recipient = query.recipient.map(|text| text.parse::<Recipient>()).transpose();
    let recipient =
        recipient.map_err(|_| ApiError::field("recipient", "must be a public key from `age-keygen -pq`"))?;
    let Some(cluster) = snapshot.view.state.cluster_id() else {
        return Err(regent_node::api::error::not_serving(
            "the cluster is not initialised yet",
        ));
    };
    let Ok(permit) = STREAMS.try_acquire() else {
        return Err(ApiError::busy(
            format!("{MAX_BACKUPS} backups of this node are already in progress; try again later"),
            RETRY_AFTER,
        ));
    };
    let backup = snapshot.view.backup();
    let name = format!("regent-{cluster}-{}.backup", backup.state.revision());
    if is_stale {
        try_audit(&request).await?;
    } else {
        request.audit(AuditedRequest::Backup).await?;
    }

    let (sender, receiver) = mpsc::channel(MAX_CHUNKS);
    tokio::task::spawn_blocking(move || {
        let _permit = permit;
        stream(&backup, recipient, &sender);
    });
    let chunks = futures::stream::unfold(receiver, async |mut receiver| {
        let chunk = receiver.recv().await?;
        Some((chunk, receiver))
    });
    let mut response = Response::new(Body::from_stream(chunks));
    let headers = response.headers_mut();
    headers.insert(
        header::CONTENT_TYPE,
        HeaderValue::from_static("application/octet-stream"),
    );
    let attachment = HeaderValue::try_from(format!("attachment; filename=\"{name}\""));
    headers.insert(
        header::CONTENT_DISPOSITION,
        attachment.expect("cluster ids and revisions are plain text"),
    );
    response::stream(&mut response, snapshot.revision());
    Ok(response)
}

/// Records the request if the cluster has a quorum. Other failures reject the request.
async fn try_audit(request: &ReadRequest) -> Result<()> {
    let audit = request.audit(AuditedRequest::Backup);
    let Ok(Err(failure)) = tokio::time::timeout(STALE_AUDIT_TIMEOUT, audit).await else {
        return Ok(());
    };
    let is_unavailable = matches!(
        failure.code(),
        Code::NoLeader | Code::NoQuorum | Code::NotServing | Code::OutcomeUnknown
    );
    if is_unavailable { Ok(()) } else { Err(failure) }
}

/// Writes the backup. An error is sent as the last chunk, which aborts the response.
fn stream(backup: &Backup, recipient: Option<Recipient>, chunks: &mpsc::Sender<io::Result<Bytes>>) {
    let mut output = BufWriter::with_capacity(
        CHUNK_BYTES,
        ChunkWriter {
            chunks,
            runtime: Handle::current(),
        },
    );
    let written = encryption::write(backup, recipient, &mut output).and_then(|()| output.flush());
    // Discards buffered bytes of an incomplete file.
    drop(output.into_parts());
    if let Err(error) = written {
        tracing::warn!(%error, "failed to stream a backup");
        // The reader may have disconnected.
        let _ = chunks.try_send(Err(error));
    }
}

/// Sends each write as one chunk. Blocks while the buffer is full.
struct ChunkWriter<'a> {
    chunks: &'a mpsc::Sender<io::Result<Bytes>>,
    runtime: Handle,
}

impl Write for ChunkWriter<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let chunk = Bytes::copy_from_slice(bytes);
        let send = tokio::time::timeout(READER_TIMEOUT, self.chunks.send(Ok(chunk)));
        match self.runtime.block_on(send) {
            Ok(Ok(())) => Ok(bytes.len()),
            Ok(Err(_)) => Err(io::Error::new(
                io::ErrorKind::BrokenPipe,
                "the reader disconnected",
            )),
            Err(_) => Err(io::Error::new(
                io::ErrorKind::TimedOut,
                format!("the reader stalled for {READER_TIMEOUT:?}"),
            )),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
