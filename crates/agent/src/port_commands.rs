//! Starts the commands of ports on demand, and looks for the programs that they require.
//!
//! Both are scripts that `exec` runs in the session, so they work alike in all runtimes. The agent keeps no record: a command runs
//! as long as the session has a shell with the port in its name. So it outlives the agent, and has the limits of its session.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::StreamExt as _;
use parking_lot::Mutex;
use regent_runtime::exec::{self, ASSIGNED_PORT, MAIN_PID};
use regent_runtime::{Runtime, RuntimeError};
use regent_stream::BoxedDuplex;
use regent_types::exec::Channel;
use regent_types::stream::{ExecRequest, PortTarget};
use regent_types::template::ManifestPort;
use regent_types::{SessionName, StartId};
use tokio::time::{Instant, sleep, timeout};

/// Interval of connection attempts while a command starts.
const CONNECT_INTERVAL: Duration = Duration::from_millis(100);
/// Interval at which a waiting connection checks that the command still runs.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// Time for which the search for programs may delay a start or a wake.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(5);
/// Limit of the output of a script, which the session can replace.
const MAX_OUTPUT_BYTES: usize = 16 << 10;

/// Prints those of its arguments that are no programs.
const FIND_MISSING: &str = r#"for program; do command -v "$program" > /dev/null || echo "$program"; done"#;
/// Takes `PORT`, `log` and an optional command. Prints `runs` or `ended`, after it has started the command if necessary.
///
/// `&` would make the command ignore SIGINT. So its shell starts in the foreground, and then ends its parent. Afterwards that shell
/// ends what the command has left in the process group, which could keep the port open. It survives a `pkill -f` for the command.
const START: &str = r#"export PORT; name="regent-port-$PORT:"
for file in /proc/[0-9]*/cmdline; do
  line=; read -r line 2> /dev/null < "$file"
  case $line in *"$name"*) echo runs; exit; esac
done
[ $# != 0 ] || { echo ended; exit; }
(: >> "$log") 2> /dev/null || log=/dev/null
run='kill -KILL $PPID; trap : TERM; group=$1; shift; "$@"; echo "regent: the command of port $PORT has ended with code $?"; kill -TERM -$group'
(/bin/sh -c "$run" "$name" $$ "$@" < /dev/null >> "$log" 2>&1; :)
echo runs"#;

/// One start of a session.
#[derive(Clone, Copy)]
pub(crate) struct RunningSession<'a> {
    pub(crate) runtime: &'a dyn Runtime,
    pub(crate) name: &'a SessionName,
    pub(crate) start_id: StartId,
}

/// Lets the connections of a session start commands one after the other, so that none starts twice.
#[derive(Default)]
pub(crate) struct PortCommands {
    turns: Mutex<BTreeMap<SessionName, Weak<tokio::sync::Mutex<()>>>>,
}

impl PortCommands {
    /// Connects to a port. If no program listens, starts its command, and waits until `deadline`.
    pub(crate) async fn open(
        &self,
        session: RunningSession<'_>,
        port: &ManifestPort,
        deadline: Instant,
    ) -> Result<BoxedDuplex, RuntimeError> {
        if let Some(stream) = session.connect(port).await? {
            return Ok(stream);
        }
        if let Some(program) = session.find_missing(&port.requires).await?.first() {
            return Err(RuntimeError::WrongState {
                session: session.name.clone(),
                action: "open this port of",
                state: format!("lacks the program {program}, which an operator can install"),
            });
        }
        let turn = self.turn_of(session.name);
        let guard = turn.lock().await;
        let mut runs = session.start(port.container_port, &port.command).await?;
        drop(guard);

        let mut checked_at = Instant::now();
        while runs && Instant::now() < deadline {
            sleep(CONNECT_INTERVAL).await;
            if let Some(stream) = session.connect(port).await? {
                return Ok(stream);
            }
            if checked_at.elapsed() >= CHECK_INTERVAL {
                runs = session.start(port.container_port, &[]).await?;
                checked_at = Instant::now();
            }
        }
        let reason = if runs {
            "its program is still starting"
        } else {
            "its command has ended; the log of the session has the output"
        };
        Err(RuntimeError::PortUnreachable {
            session: session.name.clone(),
            target: PortTarget(Some(port.container_port)),
            reason: reason.to_owned(),
        })
    }

    fn turn_of(&self, session: &SessionName) -> Arc<tokio::sync::Mutex<()>> {
        let mut turns = self.turns.lock();
        turns.retain(|_, turn| turn.strong_count() > 0);
        let turn = turns.get(session).and_then(Weak::upgrade).unwrap_or_default();
        turns.insert(session.clone(), Arc::downgrade(&turn));
        turn
    }
}

impl RunningSession<'_> {
    /// Returns the programs that the session lacks, or none if it does not answer in time.
    pub(crate) async fn missing_programs(self, required: &BTreeSet<String>) -> Vec<String> {
        let required: Vec<_> = required.iter().cloned().collect();
        let found = timeout(SEARCH_TIMEOUT, self.find_missing(&required)).await;
        found.ok().and_then(Result::ok).unwrap_or_default()
    }

    async fn find_missing(self, required: &[String]) -> Result<Vec<String>, RuntimeError> {
        if required.is_empty() {
            return Ok(Vec::new());
        }
        let output = self.run(FIND_MISSING, required).await?;
        let missing = required
            .iter()
            .filter(|name| output.lines().any(|line| line == *name));
        Ok(missing.cloned().collect())
    }

    /// Returns `None` if no program listens.
    async fn connect(self, port: &ManifestPort) -> Result<Option<BoxedDuplex>, RuntimeError> {
        let target = PortTarget(Some(port.container_port));
        match self.runtime.open(self.name, self.start_id, target).await {
            Err(RuntimeError::PortUnreachable { .. }) => Ok(None),
            opened => opened.map(Some),
        }
    }

    /// Starts the command of a port unless it runs. Returns whether it runs now. An empty command only checks.
    async fn start(self, port: u16, command: &[String]) -> Result<bool, RuntimeError> {
        let settings = format!("PORT=${{{ASSIGNED_PORT}{port}:-{port}}} log=/proc/${{{MAIN_PID}:-1}}/fd/1");
        match self.run(&format!("{settings}\n{START}"), command).await?.trim() {
            "runs" => Ok(true),
            "ended" => Ok(false),
            _ => Err(RuntimeError::WrongState {
                session: self.name.clone(),
                action: "start the command of a port in",
                state: "has no working /bin/sh, or cannot start another process".to_owned(),
            }),
        }
    }

    /// Returns the standard output of a script, after its end.
    async fn run(self, script: &str, arguments: &[String]) -> Result<String, RuntimeError> {
        let request = ExecRequest {
            command: exec::script(script, arguments),
            ..ExecRequest::default()
        };
        let mut program = self.runtime.exec(self.name, self.start_id, &request).await?;
        let mut output = Vec::new();
        let mut received = 0;
        while received < MAX_OUTPUT_BYTES
            && let Some(Ok((channel, bytes))) = program.output.next().await
        {
            received += bytes.len();
            if channel == Channel::Stdout {
                output.extend_from_slice(&bytes);
            }
        }
        // Dropping a program before its exit would send SIGHUP to the process group, and so to the command.
        let _ = program.exit.await;
        Ok(String::from_utf8_lossy(&output).into_owned())
    }
}
