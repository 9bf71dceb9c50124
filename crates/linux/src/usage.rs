//! Reads the usage of a session from the files of its control group, in version 1 or 2.
//!
//! `read` returns the content of a file by its name, or an empty text if the group lacks it.

use std::time::Duration;

/// Time between the two readings of the CPU time. A multiple of the period of CPU limits, so throttling does not distort it.
pub const INTERVAL: Duration = Duration::from_secs(1);

/// Returns the CPU time that a group has used since its creation.
pub fn cpu_time(read: impl Fn(&str) -> String) -> Option<Duration> {
    let v2 = field(&read("cpu.stat"), "usage_usec ").map(Duration::from_micros);
    v2.or_else(|| field(&read("cpuacct.usage"), "").map(Duration::from_nanos))
}

/// Returns the memory of a group without its inactive file cache, as `docker stats` and `kubectl top` do.
pub fn memory(read: impl Fn(&str) -> String) -> Option<u64> {
    let used = field(&read("memory.current"), "").or_else(|| field(&read("memory.usage_in_bytes"), ""))?;
    Some(used.saturating_sub(field(&read("memory.stat"), "inactive_file ").unwrap_or_default()))
}

/// Returns the thousandths of a core that were in use, or `None` if no time has elapsed.
pub fn cpu_millis(used: Duration, elapsed: Duration) -> Option<u64> {
    u64::try_from((used.as_nanos() * 1000).checked_div(elapsed.as_nanos())?).ok()
}

/// Returns the number in the first line that has this prefix.
fn field(text: &str, prefix: &str) -> Option<u64> {
    text.lines()
        .find_map(|line| line.strip_prefix(prefix))?
        .parse()
        .ok()
}
