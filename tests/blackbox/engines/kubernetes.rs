//! A namespace of the Kubernetes cluster of `REGENT_TEST_KUBECONFIG` as the target of the scenarios.

use std::process::{Command, Output, Stdio};

use regent_harness::require_programs;
use regent_types::SessionName;
use serde_json::{Value, json};

use crate::engines::cluster::{Runtime, Target, creator_of_home};

/// Shell script that runs until SIGTERM and then exits immediately.
const SLEEP: &str = "trap 'exit 0' TERM; sleep 100000 & wait";

/// A namespace that is deleted when the value is dropped.
pub(crate) struct Namespace {
    kubeconfig: String,
    pub(crate) name: String,
}

impl Namespace {
    pub(crate) fn new(name: &str) -> Self {
        require_programs(&["kubectl"]);
        let namespace = Self {
            kubeconfig: std::env::var("REGENT_TEST_KUBECONFIG")
                .expect("this test needs tests/suites/run.sh kubernetes"),
            name: format!("{name}-{}", std::process::id()),
        };
        namespace.kubectl(&["create", "namespace", &namespace.name]);
        namespace
    }

    fn run(&self, args: &[&str]) -> Output {
        Command::new("kubectl")
            .args(["--kubeconfig", &self.kubeconfig, "--namespace", &self.name])
            .args(args)
            .stdin(Stdio::null())
            .output()
            .unwrap()
    }

    pub(crate) fn kubectl(&self, args: &[&str]) -> String {
        let output = self.run(args);
        let error = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "kubectl {args:?}: {error}");
        String::from_utf8(output.stdout).unwrap().trim().to_owned()
    }

    /// Lists the objects of a session.
    fn objects_of(&self, kinds: &str, session: &SessionName) -> Value {
        let label = format!("regent.dev/session={session}");
        serde_json::from_str(&self.kubectl(&["get", kinds, "-l", &label, "-o", "json"])).unwrap()
    }
}

impl Drop for Namespace {
    fn drop(&mut self) {
        let removed = self.run(&["delete", "namespace", &self.name, "--wait=false"]);
        if !removed.status.success() {
            eprintln!(
                "failed to delete namespace {}: {}",
                self.name,
                String::from_utf8_lossy(&removed.stderr)
            );
        }
    }
}

impl Runtime for Namespace {
    fn agent_flags(&self) -> Vec<String> {
        [
            "--runtime",
            "kubernetes",
            "--kubernetes-kubeconfig",
            &self.kubeconfig,
            "--kubernetes-namespace",
            &self.name,
            "--kubernetes-home-size",
            "1Gi",
            "--kubernetes-allow",
            "field=spec.nodeSelector",
            "--kubernetes-pod-template",
            "spec: {securityContext: {runAsUser: 1000}}",
        ]
        .map(str::to_owned)
        .to_vec()
    }

    fn sleeper(&self) -> Value {
        json!({
            "baseImage": "regent-test:1", "command": ["sh", "-c"], "args": [SLEEP],
            "defaultResources": { "cpu": "10m", "memory": "16Mi" }
        })
    }

    fn running(&self, session: &SessionName) -> Vec<(String, u32)> {
        let pods = self.objects_of("pods", session);
        let live = pods["items"]
            .as_array()
            .unwrap()
            .iter()
            .filter(|pod| pod["metadata"]["deletionTimestamp"].is_null());
        live.map(|pod| {
            let restarts = pod["status"]["containerStatuses"][0]["restartCount"]
                .as_u64()
                .unwrap_or(0);
            let id = pod["metadata"]["uid"].as_str().unwrap().to_owned();
            (id, u32::try_from(restarts).unwrap() + 1)
        })
        .collect()
    }
}

impl Target for Namespace {
    fn endless_start(&self) -> Value {
        json!({
            "baseImage": "regent-test:1", "podTemplate": { "spec": { "nodeSelector": { "regent.dev/no": "such-node" } } },
            "defaultResources": { "cpu": "10m", "memory": "16Mi" }
        })
    }

    fn endless_start_reason(&self) -> &'static str {
        "nodes are available"
    }

    fn engine_exec(&self, session: &SessionName) -> Command {
        let pods = self.objects_of("pods", session);
        let pod = pods["items"][0]["metadata"]["name"].as_str().unwrap();
        let mut command = Command::new("kubectl");
        command
            .env("KUBECONFIG", &self.kubeconfig)
            .args(["-n", &self.name, "exec", pod, "--", "true"]);
        command
    }

    fn leftovers(&self, session: &SessionName) -> Vec<String> {
        let all = self.objects_of("configmaps,pods,services,networkpolicies", session);
        let name = |object: &Value| format!("{} {}", object["kind"], object["metadata"]["name"]);
        all["items"].as_array().unwrap().iter().map(name).collect()
    }

    fn homes(&self) -> Vec<SessionName> {
        let path = r#"jsonpath={range .items[*]}{.metadata.annotations.regent\.dev/home}{"\n"}{end}"#;
        let notes = self.kubectl(&["get", "persistentvolumeclaims", "-o", path]);
        notes.lines().map(creator_of_home).collect()
    }
}
