//! Appends each event to a file, as a line of JSON (`--audit-log`).
//!
//! Every node has all events in its state, which serves as the buffer. So a slow disk delays only this task. If the state has
//! dropped events before they were written, a line `audit.gap` says so.
//!
//! The file is opened for each batch, which follows a rotation. Its last line tells where to continue after a crash or an error.
//! A rotated file is empty, so the data folder has a copy of that line.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use regent_node::problems::{NodeProblems, ProblemCode};
use regent_node::replica::Node;
use regent_state::{Event, EventId, State};
use regent_types::Time;
use serde_json::{Value, json};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::events::record;
use crate::events::view::parse_event_id;

/// Interval between batches. The state keeps the events of several seconds at the highest rate.
const WRITE_INTERVAL: Duration = Duration::from_millis(200);
/// Interval between attempts after an error.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Delay of the file from which it is a problem.
const MAX_DELAY: Duration = Duration::from_secs(10);
/// Events in one batch.
const MAX_BATCH: usize = 2_000;
/// Size of the end of a file that is searched for its last line. Exceeds two of the longest lines.
const TAIL_BYTES: u64 = 512 << 10;
/// Fields of records that lines contain. Others may have secrets, such as arguments, variables, payloads and output.
/// Lists that users control are missing too, because they would let one user fill the disk.
const FIELDS: &str = "action agentId agents allowExec allowedGroups allowedNetworks allowedUsers audiences baseImage clientId \
                      createdBy expiresAt formerClusterIds groups groupsClaim home id issuer join jwksUrl keys maxRole network ownedNames \
                      owner provider quota replicas role rules scheduling sessionId subject template trustEmail user userClaim users";

#[derive(Clone)]
pub struct AuditLog {
    path: PathBuf,
    /// File with a copy of the last line.
    last_line: PathBuf,
    /// Lowest id that is not written yet. `None` if the files must tell.
    next: Option<EventId>,
    /// End of the last gap that was marked.
    marked: EventId,
    /// True if the last batch is from before this node joined. A new node applies old entries faster than it writes their events.
    is_before_join: bool,
}

impl AuditLog {
    /// Fails if the path is wrong. A full disk must not prevent the start.
    pub fn new(path: &Path, data: &Path) -> io::Result<Self> {
        // Opening a pipe would wait for its reader.
        let is_special = path.exists() && !path.is_file() && !path.is_dir();
        if !is_special
            && let Err(error) = open(path)
            && !matches!(
                error.kind(),
                io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded
            )
        {
            return Err(error);
        }
        Ok(Self {
            path: path.to_owned(),
            last_line: data.join("last-audit-event"),
            next: None,
            marked: EventId::default(),
            is_before_join: false,
        })
    }

    /// Writes events until `stop` is cancelled. The next start writes those that the last batch has missed.
    pub async fn run(mut self, node: Node, problems: NodeProblems, stop: CancellationToken) {
        let mut complete_at = Instant::now();
        let mut has_failed = false;
        let path = self.path.clone();
        let report = |why: &str| {
            let message = format!("it cannot write its audit log {}: {why}", path.display());
            problems.set(ProblemCode::AuditLogFailing, Some(message));
        };
        let delay = metrics::gauge!("regent_audit_log_delay_seconds");
        loop {
            let is_last = stop.is_cancelled();
            let view = node.view();
            let mut is_behind = !self.is_complete(&view.state);
            if is_behind {
                let (sender, mut done) = oneshot::channel();
                let mut log = self.clone();
                let is_member = view.state.member(&node.id()).is_some();
                // Not a task of the runtime, whose end would wait for the disk. A failure closes the channel.
                let _ = std::thread::Builder::new().spawn(move || {
                    let written = log.write(&view.state);
                    log.is_before_join = !is_member;
                    let _ = sender.send(written.map(|()| (!log.is_complete(&view.state), log)));
                });
                let written = loop {
                    delay.set(complete_at.elapsed());
                    match timeout(WRITE_INTERVAL, &mut done).await {
                        Ok(written) => break written.map_err(io::Error::other).flatten(),
                        Err(_) if stop.is_cancelled() => return,
                        Err(_) if complete_at.elapsed() > MAX_DELAY => {
                            report("the disk is too slow, or does not answer");
                        }
                        Err(_) => {}
                    }
                };
                if let Err(error) = &written {
                    report(&error.to_string());
                    if !has_failed {
                        tracing::error!(path = %path.display(), %error, "failed to write the audit log; retrying");
                    }
                }
                has_failed = written.is_err();
                (is_behind, self) = written.unwrap_or((true, Self { next: None, ..self }));
            }
            if is_last {
                return;
            } else if !is_behind {
                complete_at = Instant::now();
                delay.set(0);
                problems.set(ProblemCode::AuditLogFailing, None);
                stop.run_until_cancelled(sleep(WRITE_INTERVAL)).await;
            } else if has_failed {
                stop.run_until_cancelled(sleep(RETRY_INTERVAL)).await;
            }
        }
    }

    fn is_complete(&self, state: &State) -> bool {
        state.cluster_id().is_none()
            || self.next.is_some_and(|next| {
                state.events_floor() <= next.max(self.marked) && state.events().from(next).next().is_none()
            })
    }

    /// Appends one batch.
    fn write(&mut self, state: &State) -> io::Result<()> {
        let mut file = open(&self.path)?;
        let cluster = json!(state.cluster_id());
        let mut next = self.next.map_or_else(|| self.recover(&mut file, &cluster), Ok)?;
        let mut lines = Vec::new();
        let floor = state.events_floor();
        let has_gap = floor > next.max(self.marked);
        if has_gap {
            let from = next.to_string();
            let before = floor.to_string();
            lines.push(json!({ "cluster": cluster, "time": Time(state.now()), "kind": "audit.gap", "from": from, "before": before }));
        }
        let is_loss = has_gap && next != EventId::default() && !self.is_before_join;
        for (id, event) in state.events().from(next).take(MAX_BATCH) {
            lines.push(line(*id, event, state));
            next = id.next();
        }
        let texts: Vec<_> = lines.iter().map(|line| format!("{line}\n")).collect();
        let size = file.metadata()?.len();
        // After a failed sync, lines can be readable but not durable. And a rotation may take the file before the next attempt.
        // If this fails too, `recover` ends the line.
        self.append(&mut file, &texts.concat())
            .inspect_err(|_| drop(file.set_len(size)))?;
        if is_loss {
            metrics::counter!("regent_audit_log_gaps_total").increment(1);
            tracing::error!(before = %floor, "the audit log has missed events; look for them on another node");
        }
        self.next = Some(next);
        self.marked = floor;
        if let Some(last) = texts.last() {
            let new = self.last_line.with_extension("new");
            // Without the copy, events are repeated at worst.
            let _ = fs::write(&new, last).and_then(|()| fs::rename(new, &self.last_line));
        }
        Ok(())
    }

    fn append(&self, file: &mut File, text: &str) -> io::Result<()> {
        file.write_all(text.as_bytes())?;
        if !file.metadata()?.is_file() {
            return Ok(());
        }
        file.sync_data()?;
        // The name of a new file. A folder can be write-only, and some file systems cannot sync one.
        match File::open(std::path::absolute(&self.path)?.with_file_name("."))
            .and_then(|folder| folder.sync_all())
        {
            Err(error)
                if matches!(
                    error.kind(),
                    io::ErrorKind::PermissionDenied | io::ErrorKind::InvalidInput
                ) =>
            {
                Ok(())
            }
            synced => synced,
        }
    }

    /// Removes an incomplete line, and returns the id after the last line of this cluster.
    fn recover(&self, file: &mut File, cluster: &Value) -> io::Result<EventId> {
        let size = file.metadata()?.len();
        let mut tail = vec![0; size.min(TAIL_BYTES).try_into().expect("the tail is small")];
        if size > 0 {
            File::open(&self.path)?.read_exact_at(&mut tail, size.saturating_sub(TAIL_BYTES))?;
        }
        let mut lines = tail.rsplit(|byte| *byte == b'\n');
        let torn = lines.next().unwrap_or_default();
        let is_own = torn.iter().zip(br#"{""#).all(|(byte, own)| byte == own);
        // The file may be append-only.
        if !torn.is_empty() && (!is_own || file.set_len(size - torn.len() as u64).is_err()) {
            file.write_all(b"\n")?;
        }
        let after = |line: &[u8]| {
            let line = serde_json::from_slice::<Value>(line)
                .ok()
                .filter(|line| line["cluster"] == *cluster)?;
            let id = |field: &str| parse_event_id(line[field].as_str()?);
            id("id").map(EventId::next).or(id("from"))
        };
        let copy = fs::read(&self.last_line).unwrap_or_default();
        Ok(lines.find_map(after).max(after(&copy)).unwrap_or_default())
    }
}

fn open(path: &Path) -> io::Result<File> {
    File::options().append(true).create(true).mode(0o640).open(path)
}

fn line(id: EventId, event: &Event, state: &State) -> Value {
    let mut record = record::view(&event.record, state).map_or(Value::Null, |record| record.fields.into());
    if let Some(spec) = record.pointer_mut("/manifest/spec") {
        record = spec.take();
    }
    if let Some(record) = record.as_object_mut() {
        record.retain(|field, value| !value.is_null() && FIELDS.split(' ').any(|known| known == field));
    }
    json!({
        "cluster": state.cluster_id(), "id": id.to_string(), "time": Time::from(event.at), "kind": event.name(),
        "subject": event.record.subject(), "by": event.actor, "tokenId": event.token, "reason": event.reason, "record": record,
    })
}

#[cfg(test)]
mod tests {
    use regent_state::operation::{AuditedRequest, InitCluster};
    use regent_state::{Caller, EVENT_RETENTION_MS, Leadership, Meta, Operation, Request};
    use regent_types::NodeId;

    use super::*;

    fn apply(state: &mut State, operation: Operation) {
        let leadership = Leadership::default();
        let meta = Meta {
            leadership,
            at: state.now() + 2 * EVENT_RETENTION_MS,
        };
        state
            .apply(
                &meta,
                &Request {
                    caller: Caller::Node(NodeId(1)),
                    idempotency: None,
                    operation,
                },
            )
            .unwrap();
    }

    fn cluster(id: &str) -> State {
        let mut state = State::new();
        let init = InitCluster {
            cluster_id: id.parse().unwrap(),
            admin: "admin".parse().unwrap(),
            password_hash: None,
            token: None,
        };
        apply(&mut state, Operation::InitCluster(init));
        state
    }

    #[test]
    fn only_unwritten_events_leave_a_gap() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("audit");
        // Restarts, writes and rotates.
        let write = |state: &State| {
            let mut log = AuditLog::new(&path, folder.path()).unwrap();
            log.write(state).unwrap();
            assert!(log.is_complete(state));
            let text = fs::read_to_string(&path).unwrap();
            fs::remove_file(&path).unwrap();
            text.lines()
                .map(|line| serde_json::from_str(line).unwrap())
                .collect::<Vec<Value>>()
        };
        let (mut state, event) = (cluster("a"), Operation::AuditedRequest(AuditedRequest::Backup));
        let first = write(&state).len();
        apply(&mut state, Operation::Prune);
        assert!(write(&state).is_empty());

        for operation in [event.clone(), Operation::Prune, event] {
            apply(&mut state, operation);
        }
        let [gap, next] = write(&state).try_into().unwrap();
        assert_eq!(
            json!([gap["kind"], gap["from"], gap["before"], next["id"]]),
            json!(["audit.gap", format!("1.{first}"), "3.1", "5.0"])
        );
        assert_eq!(write(&cluster("b")).len(), first);
    }
}
