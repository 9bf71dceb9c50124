//! Selects the init process of a session's container, and finds out why its program cannot run.
//!
//! A program that runs as process 1 ignores SIGTERM unless it installs a handler, and most programs do not reap
//! orphans. The engine's own init (`docker run --init`) therefore runs as process 1, unless the image brings an init of
//! its own: most of those refuse to start with any other process id.

use bollard::errors::Error;
use bollard::models::ContainerCreateBody;
use bollard::query_parameters::{InspectImageOptions, LogsOptionsBuilder};
use futures::StreamExt as _;
use regent_linux::watchdog::START_ERROR;
use tokio::time::{Duration, Instant};

use crate::backend::{Backend, POLL_INTERVAL};
use crate::names::RELAY_FOLDER;

/// Path at which the engine mounts its init in a container.
const ENGINE_INIT: &str = "/sbin/docker-init";

/// Names of init programs. `init` is the one of s6-overlay, which many desktop images use.
const KNOWN_INITS: [&str; 9] = [
    "catatonit",
    "docker-init",
    "dumb-init",
    "init",
    "my_init",
    "s6-svscan",
    "systemd",
    "tini",
    "tini-static",
];

/// Timeout for the engine's init to execute the program.
const EXECUTE_TIMEOUT: Duration = Duration::from_secs(5);

/// Number of log lines that are searched for an error of the engine's init.
const LOG_LINES: &str = "5";

/// Maximum size of `/etc/passwd` and `/etc/group`. Fits 100,000 users.
const MAX_USER_FILE_BYTES: i64 = 8 << 20;
/// Part of the error for an `/etc/passwd` or `/etc/group` that is too large or not a regular file.
pub(crate) const ODD_USER_FILE: &str = "is not a small regular file";
/// Bits of a mode that are 0 for a regular file: `fs.ModeType` of Go.
const GO_FILE_TYPE: u32 = 0x8f28_0000;

impl Backend {
    /// Returns whether the engine's init must run in this container.
    pub(crate) async fn needs_init(&self, container: &ContainerCreateBody) -> bool {
        if !self.engine_info.has_init {
            return false;
        }
        let mut program = container.entrypoint.clone();
        if program.is_none()
            && let Some(image) = &container.image
            && let Ok(image) = self
                .docker
                .inspect_image(image, None::<InspectImageOptions>)
                .await
        {
            let config = image.config.unwrap_or_default();
            program = config.entrypoint.filter(|words| !words.is_empty()).or(config.cmd);
        }
        !program.is_some_and(|words| is_init(&words))
    }

    /// Rejects a stopped container whose lists of users would harm the engine. It reads them at each start, without a limit and
    /// under the lock of the container, so a pipe would block all listings of the agent.
    pub(crate) async fn check_user_files(&self, id: &str) -> Result<(), Error> {
        for path in ["/etc/passwd", "/etc/group"] {
            let file = match self.stat(id, path).await? {
                None => continue,
                Some(link) if !link.link_target.is_empty() => self.stat(id, &link.link_target).await?,
                file => file,
            };
            let is_small_regular_file = file
                .is_some_and(|file| file.file_mode & GO_FILE_TYPE == 0 && file.size <= MAX_USER_FILE_BYTES);
            if !is_small_regular_file {
                let why = format!("{path} {ODD_USER_FILE}; restart the session, or repair its image");
                return Err(std::io::Error::other(why).into());
            }
        }
        Ok(())
    }

    /// Returns the error of the engine's init if it could not execute the program of a container that was just started.
    /// The engine itself reports success as soon as its init runs.
    pub(crate) async fn execution_error(&self, id: &str) -> Option<String> {
        let deadline = Instant::now() + EXECUTE_TIMEOUT;
        while Instant::now() < deadline {
            // This call fails once the container has exited.
            let Ok(top) = self.docker.top_processes(id, None).await else {
                break;
            };
            // The init forks first. The child shows the init's command line until it executes the program.
            // The same holds for gate and watchdog. An exiting process shows its name in brackets.
            let is_program = |row: &Vec<String>| {
                let others = [ENGINE_INIT, RELAY_FOLDER, "["];
                row.last()
                    .is_some_and(|command| !others.iter().any(|other| command.starts_with(other)))
            };
            if top.processes.is_some_and(|rows| rows.iter().any(is_program)) {
                return None;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        let options = LogsOptionsBuilder::new().stderr(true).tail(LOG_LINES).build();
        let mut log = self.docker.logs(id, Some(options));
        while let Some(Ok(line)) = log.next().await {
            if let Some(error) = fatal_error(&line.to_string()) {
                return Some(error.to_owned());
            }
        }
        None
    }
}

fn is_init(command: &[String]) -> bool {
    let program = command.first().and_then(|path| path.rsplit('/').next());
    program.is_some_and(|program| KNOWN_INITS.contains(&program))
}

/// Extracts the message from an error of the watchdog, or from a log line such as
/// `[FATAL tini (7)] exec /no/such/program failed: No such file or directory`.
fn fatal_error(line: &str) -> Option<&str> {
    let of_init = || Some(line.strip_prefix("[FATAL tini (")?.split_once(")] ")?.1);
    line.strip_prefix(START_ERROR).or_else(of_init).map(str::trim_end)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn programs_that_are_an_init_are_recognized() {
        for (command, expected) in [
            (&["/init"][..], true),
            (&["/usr/bin/tini", "--", "/start"], true),
            (&["/usr/bin/initdb"], false),
            (&["sh", "-c", "/init"], false),
            (&[], false),
        ] {
            let command: Vec<String> = command.iter().map(ToString::to_string).collect();
            assert_eq!(is_init(&command), expected, "{command:?}");
        }
    }
}
