//! Plain processes as the runtime of the tests.

use regent_harness::processes_mentioning;
use regent_types::SessionName;
use serde_json::{Value, json};

use crate::engines::cluster::Runtime;
use crate::process::command_line;

pub(super) struct Processes;

impl Runtime for Processes {
    fn agent_flags(&self) -> Vec<String> {
        Vec::new()
    }

    fn sleeper(&self) -> Value {
        json!({ "command": ["sleep", "100000"], "defaultResources": { "cpu": "10m", "memory": "16Mi" } })
    }

    fn running(&self, session: &SessionName) -> Vec<(String, u32)> {
        let of_session = processes_mentioning(&format!("REGENT_SESSION={session}\0")).into_iter();
        let programs = of_session.filter(|pid| command_line(*pid).starts_with("sleep "));
        programs.map(|pid| (pid.to_string(), 1)).collect()
    }
}
