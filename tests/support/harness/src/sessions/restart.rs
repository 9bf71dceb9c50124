//! Scenario for restarts.

use super::Scenarios;
use crate::eventually_matches;

/// Script that creates a file for its generation in the home, and fails when the file `crash` appears there.
const WORK: &str = "trap 'exit 0' TERM; cd $0 || exit 9; : > g$REGENT_GENERATION
    until rm crash 2> /dev/null; do sleep 0.1 & wait; done; exit 3";

impl Scenarios {
    /// Checks that a restart by policy and one by request keep the home, which has the path `home` in sessions.
    pub async fn restarts_keep_the_home(&self, home: &str) {
        let flags = ["--name", "work", "--restart", "on-failure", "--wait"];
        self.succeed(
            0,
            &[&["create", self.template], &flags[..], &["--", WORK, home]].concat(),
        );
        let has_starts = async |starts: &str| {
            let list = async || self.exec(1, "work", &["sh", "-c", "cd $0 && echo g?", home]);
            eventually_matches(starts, list, |(_, stdout, _)| stdout.trim_end() == starts).await;
        };
        has_starts("g1").await;
        self.exec(1, "work", &["touch", &format!("{home}/crash")]);
        has_starts("g1 g2").await;
        self.succeed(2, &["restart", "work", "--wait"]);
        has_starts("g1 g2 g3").await;
        self.succeed(2, &["delete", "work"]);
    }
}
