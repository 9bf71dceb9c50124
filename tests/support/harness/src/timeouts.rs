//! Timeouts of the clusters under test.
//!
//! A busy machine can leave a process without processor time for seconds. With Regent's own timeouts, that causes
//! elections and lost agents which no test expects. So all harnesses use long ones. A killed process is still noticed at
//! once, because its connections close.
//!
//! A test that a short timeout could fail belongs in the second tier: `#[ignore = "has short timeouts"]`.

use std::time::Duration;

/// Election timeout of nodes that run in the test's process: the longest that a node accepts.
pub const ELECTION_TIMEOUT: Duration = Duration::from_secs(10);

/// Flag of `regent server` for [`ELECTION_TIMEOUT`]. Its other timeouts are long by default.
pub const LONG_ELECTION: [&str; 2] = ["--election-timeout", "10s"];

/// Flags that [`crate::Dev`] adds to `regent dev`, unless the test sets them.
pub const LONG: [[&str; 2]; 3] = [LONG_ELECTION, ["--stale-after", "30s"], ["--host-timeout", "1m"]];

/// Flags of `regent dev` for the defaults of `regent server`.
pub const DEFAULT: &[&str] = &[
    "--election-timeout",
    "750ms",
    "--stale-after",
    "30s",
    "--host-timeout",
    "1m",
];

/// Flags of `regent dev` for tests that freeze a process or cut it off, and wait until the cluster notices.
pub const SHORT: &[&str] = &[
    "--election-timeout",
    "750ms",
    "--stale-after",
    "4s",
    "--host-timeout",
    "5s",
];
