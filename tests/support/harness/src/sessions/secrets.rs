//! Scenario for secrets.

use std::fs::File;

use regent_types::session::{SessionState, Sleep};

use super::{IDLE, Scenarios};

/// Text that a shell, Kubernetes or Regent would expand in another place.
const ODD: &str = "$(HOME) $(PATH) $$ `id` {regent} \"ü' \\n=\t\r\nsecond line\n";

impl Scenarios {
    /// Checks that a program gets the exact value of a secret, and the current one at each start.
    pub async fn secrets_become_variables(&self) {
        let set = |value: &str| {
            let file = self.dev.write_secret("value", value);
            let mut command = self.dev.command_at(0, &["secret", "set", "key"]);
            let output = command.stdin(File::open(file).unwrap()).output().unwrap();
            assert!(output.status.success(), "{output:?}");
        };
        let value = || self.succeed(1, &["exec", "keyed", "--", "sh", "-c", r#"printf %s "$KEY""#]);

        set(ODD);
        let flags = ["--name", "keyed", "--secret", "KEY=key", "--wait", "--", IDLE];
        self.succeed(0, &[&["create", self.template], &flags[..]].concat());
        assert_eq!(value(), ODD);

        let largest = "\"".repeat(8 << 10);
        set(&largest);
        assert_eq!(value(), ODD);
        self.succeed(2, &["restart", "keyed", "--wait"]);
        assert_eq!(value(), largest);

        self.succeed(2, &["hibernate", "keyed"]);
        let asleep = self.state(0, "keyed", SessionState::Hibernated).await;
        set("third\n");
        self.succeed(2, &["wake", "keyed", "--wait"]);
        let was_paused = asleep.sleep == Some(Sleep::Paused);
        assert_eq!(value(), if was_paused { &largest } else { "third" });
        self.succeed(2, &["delete", "keyed"]);
    }
}
