//! Scenario for restarts.

use super::Scenarios;
use crate::eventually;

/// Script that appends its generation to a file in the home, and fails when the file `crash` appears there.
const WORK: &str = "trap 'exit 0' TERM; cd $0 || exit 9; echo $REGENT_GENERATION >> starts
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
            eventually(&format!("the starts {starts:?}"), async || {
                (self.exec(1, "work", &["cat", &format!("{home}/starts")]).1 == starts).then_some(())
            })
            .await;
        };
        has_starts("1\n").await;
        self.exec(1, "work", &["touch", &format!("{home}/crash")]);
        has_starts("1\n2\n").await;
        self.succeed(2, &["restart", "work", "--wait"]);
        has_starts("1\n2\n3\n").await;
        self.succeed(2, &["stop", "work"]);
    }
}
