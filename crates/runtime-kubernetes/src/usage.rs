//! Measures a session by reading its control group from inside its container (decision 0040).
//!
//! The session controls the shell that runs the script. So the output is limited, and is only shown to users.

use std::time::Duration;

use futures::StreamExt as _;
use regent_linux::usage;
use regent_runtime::disk::{self, DiskTarget, DiskUsage};
use regent_runtime::{Runtime, RuntimeError, StartId};
use regent_types::SessionName;
use regent_types::observe::SessionUsage;
use regent_types::stream::ExecRequest;
use serde_json::Value;

use crate::backend::Backend;
use crate::merge::items;
use crate::names::HOME_VOLUME;
use crate::record::pod_manifest;

/// Prints two readings, separated by an empty line. Each line begins with the name of its file.
const SCRIPT: &str = r#"PATH=$PATH:/bin:/usr/bin; cd /sys/fs/cgroup
show() { for f in "$@"; do [ -r $f ] && while read -r line; do echo "${f##*/} $line"; done <$f; done; }
cpu() { show /proc/uptime cpu.stat cpuacct/cpuacct.usage; }
cpu; sleep 1 || exit; echo; cpu
show memory.current memory.stat memory/memory.usage_in_bytes memory/memory.stat
set -- /proc/[0-9]*; echo "processes $(($# - 1))""#;
/// Size after which the output is ignored. The script prints about 4 KiB.
const MAX_OUTPUT_BYTES: usize = 64 << 10;

impl Backend {
    /// Measures the pod of a running session.
    pub(crate) async fn usage(
        &self,
        session: &SessionName,
        start_id: StartId,
    ) -> Result<SessionUsage, RuntimeError> {
        let request = ExecRequest {
            command: ["/bin/sh", "-c", SCRIPT].map(str::to_owned).into(),
            ..ExecRequest::default()
        };
        let mut program = self.exec(session, start_id, &request).await?;
        let mut output = Vec::new();
        while output.len() < MAX_OUTPUT_BYTES
            && let Some(Ok((_, bytes))) = program.output.next().await
        {
            output.extend_from_slice(&bytes);
        }
        parse(&String::from_utf8_lossy(&output)).ok_or_else(|| RuntimeError::WrongState {
            session: session.clone(),
            action: "measure",
            state: "has just ended, or lacks /bin/sh, sleep or /sys/fs/cgroup; use `kubectl top pod`"
                .to_owned(),
        })
    }

    /// Measures the volumes of a running session and its `/tmp`.
    pub(crate) async fn disk_usage(
        &self,
        runtime: &dyn Runtime,
        target: &DiskTarget,
    ) -> Result<DiskUsage, RuntimeError> {
        let config_map = self
            .client
            .config_maps()
            .get(&self.scope()?.object(&target.session))
            .await?;
        let manifest = config_map.as_ref().map_or_default(pod_manifest);
        let pod = &manifest["spec"];
        // Other volumes, such as a shared dataset, do not count against the limit of the session. The home is the first mount.
        let is_own = |name: &Value| {
            name == HOME_VOLUME
                || items(&pod["volumes"])
                    .any(|volume| volume["name"] == *name && volume["emptyDir"].is_object())
        };
        let mounts = items(&pod["containers"][0]["volumeMounts"]).filter(|mount| is_own(&mount["name"]));
        let paths = mounts.filter_map(|mount| mount["mountPath"].as_str());
        let paths = paths
            .filter(|path| !["/dev/shm", "/tmp"].contains(path))
            .chain(["/tmp"]);
        disk::measure_inside(runtime, target, &paths.map(Into::into).collect::<Vec<_>>()).await
    }
}

fn parse(output: &str) -> Option<SessionUsage> {
    let (first, last) = output.split_once("\n\n")?;
    let uptime = |reading| {
        let seconds = file(reading, "uptime").split(' ').next()?.parse().ok()?;
        Duration::try_from_secs_f64(seconds).ok()
    };
    let cpu_time = |reading| usage::cpu_time(|name| file(reading, name));
    let used = cpu_time(last)?.saturating_sub(cpu_time(first)?);
    Some(SessionUsage {
        cpu_millis: usage::cpu_millis(used, uptime(last)?.saturating_sub(uptime(first)?))?,
        memory_bytes: usage::memory(|name| file(last, name))?,
        processes: file(last, "processes").parse().ok()?,
        disk_bytes: None,
    })
}

/// Returns the content of a file in a reading.
fn file(reading: &str, name: &str) -> String {
    let lines = reading
        .lines()
        .filter_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
    lines.collect::<Vec<_>>().join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_versions_of_control_groups_are_read() {
        let v2 = "uptime 7.50 1.00\ncpu.stat usage_usec 100000\ncpu.stat user_usec 1\n\n\
            uptime 9.50 2.00\ncpu.stat usage_usec 600000\nmemory.current 900\n\
            memory.stat active_file 50\nmemory.stat inactive_file 100\nprocesses 3\n";
        let v1 = "uptime 7.50 1.00\ncpuacct.usage 100000000\n\nuptime 9.50 2.00\ncpuacct.usage 600000000\n\
            memory.usage_in_bytes 900\nmemory.stat inactive_file 100\nprocesses 3\n";
        let expected = SessionUsage {
            disk_bytes: None,
            cpu_millis: 250,
            memory_bytes: 800,
            processes: 3,
        };
        assert_eq!([v1, v2].map(parse), [Some(expected); 2]);
        for uptime in ["7.50", "1", "-1", "NaN", "1e300"] {
            assert_eq!(parse(&v2.replace("9.50", uptime)), None, "{uptime}");
        }
        assert_eq!(parse("uptime 1 1\n\nuptime 2 2\nprocesses 1\n"), None);
    }
}
