//! Passes a request for a file to a node that has its store.
//!
//! Each request has its own stream on the peer port, so it delays no message of Raft. The header of the stream is the request as
//! JSON. Then come frames with a length: the content from the caller; the result as JSON and the content from the other node.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt as _;
use regent_node::replica::Node;
use regent_raft::{Stream, StreamHandler};
use regent_types::NodeId;
use regent_types::save::MAX_FILE_BYTES;
use serde_json::json;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::timeout;

use crate::store::{FileRequest, HomeStore, StoreError};

/// Timeout of a request to one store. Agents try another node a little later.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);

/// Serves a request with this node's store if that is the right one, and otherwise through another member.
pub(crate) async fn serve(
    node: &Node,
    own: Option<&HomeStore>,
    request: &FileRequest,
    content: Bytes,
) -> Result<Bytes, StoreError> {
    let mut members: Vec<_> = {
        let view = node.view();
        let holders = view.state.stores().filter(|(_, store)| store.id == request.store);
        holders
            .map(|(id, store)| (store.problem.is_some(), id != node.id(), id))
            .collect()
    };
    // A machine without power refuses no connection, so each file would wait for the timeout.
    let status = node.status();
    members.retain(|(_, _, id)| {
        status
            .members
            .iter()
            .any(|member| member.id == *id && member.reachable)
    });
    members.sort();
    for (_, is_other, member) in members {
        let attempt = async {
            if !is_other && let Some(store) = own {
                store.serve(request, content.clone()).await
            } else {
                ask(node, member, request, &content)
                    .await
                    .unwrap_or(Err(StoreError::Unreachable))
            }
        };
        match timeout(REQUEST_TIMEOUT, attempt).await {
            Ok(Err(StoreError::Unreachable)) | Err(_) => {}
            Ok(result) => return result,
        }
    }
    Err(StoreError::Unreachable)
}

async fn ask(
    node: &Node,
    member: NodeId,
    request: &FileRequest,
    content: &[u8],
) -> io::Result<Result<Bytes, StoreError>> {
    let mut stream = node
        .open_stream(member, json!(request).to_string().into())
        .await
        .map_err(io::Error::other)?;
    send(&mut stream, content).await?;
    let result: Result<(), StoreError> = serde_json::from_slice(&receive(&mut stream).await?)?;
    let content = receive(&mut stream).await?;
    Ok(result.map(|()| content))
}

/// Returns the handler for a stream of another node, or `None` if the header is no request for a file.
pub fn accept(store: &Arc<HomeStore>, header: &[u8]) -> Option<StreamHandler> {
    let store = store.clone();
    let request: FileRequest = serde_json::from_slice(header).ok()?;
    Some(Box::new(move |mut stream| {
        let answer = async move {
            let result = store.serve(&request, receive(&mut stream).await?).await;
            send(
                &mut stream,
                json!(result.as_ref().map(drop)).to_string().as_bytes(),
            )
            .await?;
            send(&mut stream, &result.unwrap_or_default()).await
        };
        // The other node reports a failure.
        timeout(REQUEST_TIMEOUT, answer).map(drop).boxed()
    }))
}

async fn send(stream: &mut Stream, frame: &[u8]) -> io::Result<()> {
    stream
        .writer
        .write_u32(frame.len().try_into().map_err(io::Error::other)?)
        .await?;
    stream.writer.write_all(frame).await?;
    stream.writer.flush().await
}

async fn receive(stream: &mut Stream) -> io::Result<Bytes> {
    let length = Some(stream.reader.read_u32().await?).filter(|length| *length <= MAX_FILE_BYTES);
    let mut frame = vec![0; length.ok_or(io::ErrorKind::FileTooLarge)? as usize];
    stream.reader.read_exact(&mut frame).await?;
    Ok(frame.into())
}

#[cfg(test)]
mod tests {
    use regent_golden::Examples;
    use serde::Serialize;
    use serde::de::DeserializeOwned;

    use super::*;

    /// Nodes of the previous version read these messages during an upgrade.
    #[test]
    fn messages_keep_their_bytes() {
        fn add<T: Serialize + DeserializeOwned>(examples: &mut Examples, name: &str) {
            let encode = |value: &T| serde_json::to_vec(value).ok();
            examples.add(name, encode, |bytes| serde_json::from_slice(bytes).unwrap());
        }

        let mut examples = Examples::default();
        add::<FileRequest>(&mut examples, "request");
        add::<Result<(), StoreError>>(&mut examples, "result");
        examples.assert_golden(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/golden/files.txt"));
    }
}
