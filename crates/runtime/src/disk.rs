//! Arguments of [`Runtime::disk_usage`], and the two ways to implement it: from outside of a session, or inside.

use std::io;
use std::path::PathBuf;

use futures::StreamExt as _;
pub use regent_linux::disk::{Amount, DiskSpace, DiskUsage};
use regent_types::exec::Channel;
use regent_types::stream::ExecRequest;
use regent_types::{HomeId, SessionName, StartId};
use serde::{Deserialize, Serialize};

use crate::{Runtime, RuntimeError};

/// Size after which the output of a session is ignored.
const MAX_OUTPUT_BYTES: usize = 64 << 10;

/// Session to measure. Only its home is measured if the start does not exist.
#[derive(Debug, Clone, PartialEq, Eq)]
#[allow(missing_docs, reason = "the names say everything")]
pub struct DiskTarget {
    pub session: SessionName,
    pub start_id: StartId,
    pub home: HomeId,
}

/// Limit of a session's disk space.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskLimit {
    /// The limit.
    pub bytes: u64,
    /// Bytes that the session may keep although they exceed the limit. `None` until its home has been measured.
    pub tolerated: Option<u64>,
}

/// Returns the space of the file systems that contain these folders. Leaves out those that cannot be read.
pub async fn space_of(folders: Vec<PathBuf>) -> Vec<DiskSpace> {
    crate::run_blocking(move || folders.iter().flat_map(|folder| DiskSpace::of(folder)).collect()).await
}

/// Measures folders of this machine. The first one is the home. Ignores others that do not exist.
pub async fn measure(folders: &[PathBuf]) -> Result<DiskUsage, RuntimeError> {
    regent_linux::disk::measure(folders).await.map_err(failed)
}

/// Like [`measure`], with the `du` of a running container. The session can falsify the result.
pub async fn measure_inside(
    runtime: &dyn Runtime,
    target: &DiskTarget,
    folders: &[PathBuf],
) -> Result<DiskUsage, RuntimeError> {
    let script = r#"PATH=/bin:/usr/bin:$PATH; du -sx -k -- "$@"; echo; du -sx --inodes -- "$@""#;
    let mut command = ["/bin/sh", "-c", script, "sh"].map(str::to_owned).to_vec();
    command.extend(folders.iter().map(|folder| folder.to_string_lossy().into_owned()));
    let request = ExecRequest {
        command,
        ..ExecRequest::default()
    };
    let mut program = runtime.exec(&target.session, target.start_id, &request).await?;
    let mut output = Vec::new();
    let mut read = 0;
    while read < MAX_OUTPUT_BYTES
        && let Some(Ok((channel, bytes))) = program.output.next().await
    {
        read += bytes.len();
        if channel == Channel::Stdout {
            output.extend(bytes);
        }
    }
    let output = String::from_utf8_lossy(&output);
    let (bytes, files) = output.split_once("\n\n").unwrap_or_default();
    regent_linux::disk::parse(folders, bytes, files).map_err(failed)
}

/// Returns the error of a failed measurement.
pub fn failed(source: io::Error) -> RuntimeError {
    RuntimeError::Io {
        what: "cannot measure disk space".to_owned(),
        source,
    }
}
