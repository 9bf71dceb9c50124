//! Scenario for the measured usage of sessions.

use regent_types::session::SessionState;

use super::{IDLE, Scenarios};

impl Scenarios {
    /// Checks that `top` measures a running session, and does not wake a hibernated one.
    pub async fn usage_is_measured(&self) {
        self.start("measured", IDLE, SessionState::Running).await;
        let top = self.succeed(1, &["top", "measured", "-o", "json"]);
        let top: serde_json::Value = serde_json::from_str(&top).unwrap();
        let value = |key: &str| top[0][key].as_u64().unwrap();
        assert!(value("processes") > 0 && value("memoryBytes") > 0, "{top}");
        assert!(top[0]["diskBytes"].is_u64(), "{top}");
        self.succeed(2, &["hibernate", "measured", "--wait"]);
        let (code, _, errors) = self.run(1, &["top", "measured"]);
        assert!(code == 1 && errors.contains("is hibernated"), "{errors}");
        self.succeed(2, &["delete", "measured", "--wait"]);
    }
}
