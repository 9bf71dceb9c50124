//! Tests the monitoring files in `deploy/` with a real Prometheus.
//!
//! The shipped configuration scrapes a running cluster, every metric in a rule or dashboard exists, each alert
//! fires when it should, and debug bundles contain no secrets.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use regent_harness::tls::Cluster;
use regent_harness::{Dev, eventually, free_address, new_session, require_programs, unpack};
use regent_types::session::SessionState;
use serde_json::Value;

/// Directory of the deployment files.
const DEPLOY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/deploy");
/// Path of the CA certificate in the shipped Prometheus configuration.
const CA_FILE: &str = "/etc/prometheus/regent-ca.pem";

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Prometheus"]
async fn every_metric_exists_and_a_dead_node_raises_alerts() {
    require_programs(&["prometheus", "promtool"]);
    let rules = Path::new(DEPLOY).join("prometheus/regent-rules.yml");
    let checked = Command::new("promtool")
        .args(["check", "rules"])
        .arg(&rules)
        .output()
        .unwrap();
    assert!(
        checked.status.success(),
        "{}",
        String::from_utf8_lossy(&checked.stderr)
    );

    let mut dev = Dev::start();
    // Series with labels exist only after the first event.
    let session = dev.client().create_session(&new_session("demo")).await.unwrap();
    eventually("a running session", || async {
        let session = dev.client().session(&session.name).await.ok()?;
        (session.state == SessionState::Running).then_some(())
    })
    .await;
    let nodes: Vec<String> = dev.file.nodes.iter().map(|node| node.http.clone()).collect();
    let prometheus = Prometheus::start(&nodes, None);
    eventually("all nodes scraped", || async {
        (prometheus.query("up == 1").await?.len() == dev.file.nodes.len()).then_some(())
    })
    .await;

    let rule_text = std::fs::read_to_string(&rules).unwrap();
    let rule_queries: Vec<String> = rule_text
        .lines()
        .filter_map(|line| line.trim().strip_prefix("expr: "))
        .map(str::to_owned)
        .collect();
    let dashboard = std::fs::read(Path::new(DEPLOY).join("grafana/regent.json")).unwrap();
    let mut panel_queries = Vec::new();
    gather_queries(&serde_json::from_slice(&dashboard).unwrap(), &mut panel_queries);
    assert!(
        rule_queries.len() > 10 && panel_queries.len() > 20,
        "the queries were not found"
    );
    for query in rule_queries.iter().chain(&panel_queries) {
        let query = query.replace("$__rate_interval", "1m");
        let names = metric_names(&query);
        assert!(!names.is_empty(), "no metric is found in {query}");
        for name in names {
            let found = prometheus
                .query(&name)
                .await
                .expect("a query for one metric is valid");
            assert!(
                !found.is_empty(),
                "metric {name} does not exist, but is used in {query}"
            );
        }
        assert!(
            prometheus.query(&query).await.is_some(),
            "Prometheus rejects {query}"
        );
    }

    assert!(
        !prometheus.fires("RegentNodeDown").await.unwrap(),
        "all nodes are up"
    );
    let leader = dev.leader().await;
    dev.kill_node((leader + 1) % 3);
    eventually("an alert for the node that is down", || async {
        prometheus.fires("RegentNodeDown").await?.then_some(())
    })
    .await;
    eventually("an alert for the unreachable member", || async {
        prometheus.fires("RegentProblem").await?.then_some(())
    })
    .await;
    dev.restart_node((leader + 1) % 3);
    for alert in ["RegentNodeDown", "RegentProblem"] {
        eventually("the end of the alert", || async {
            (!prometheus.fires(alert).await?).then_some(())
        })
        .await;
    }
}

/// The shipped configuration scrapes only nodes with a certificate of the configured CA.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Prometheus"]
async fn shipped_configuration_scrapes_over_tls() {
    require_programs(&["prometheus", "promtool"]);
    let mut cluster = Cluster::new(1);
    cluster.start_all();
    cluster.ready(0).await;
    let prometheus = Prometheus::start(&cluster.urls(), Some(&cluster.file("node-1/ca.pem")));
    let expiry = eventually("a scraped node", || async {
        let ready = prometheus
            .query("up{job=\"regent\"} == 1 and regent_ready == 1")
            .await?;
        let expiry = prometheus
            .query("regent_certificate_expiry_timestamp_seconds")
            .await?;
        (ready.len() == 1).then(|| expiry.into_iter().next())?
    })
    .await;
    assert_eq!(
        expiry["value"][1],
        cluster.certificate_expiry(0).await.to_string()
    );

    let others = Cluster::new(1);
    let with_wrong_ca = Prometheus::start(&cluster.urls(), Some(&others.file("node-1/ca.pem")));
    let why = eventually("a scrape that fails", || async {
        with_wrong_ca.scrape_error().await
    })
    .await;
    assert!(why.contains("certificate signed by unknown authority"), "{why}");
}

/// Every alert has a runbook, and every runbook belongs to an alert.
#[test]
fn every_alert_has_a_runbook() {
    let rules = std::fs::read_to_string(Path::new(DEPLOY).join("prometheus/regent-rules.yml")).unwrap();
    let of = |key: &str| -> Vec<String> {
        let values = rules.lines().filter_map(|line| line.trim().strip_prefix(key));
        values.map(str::to_owned).collect()
    };
    let alerts = of("- alert: ");
    let expected: Vec<String> = alerts
        .iter()
        .map(|alert| format!("docs/reference/alerts.md#{}", alert.to_lowercase()))
        .collect();
    assert_eq!(of("runbook: "), expected);
    let docs = std::fs::read_to_string(Path::new(DEPLOY).join("../docs/reference/alerts.md")).unwrap();
    let headings: Vec<&str> = docs
        .lines()
        .filter_map(|line| line.strip_prefix("### "))
        .collect();
    let runbooks: Vec<&str> = headings
        .into_iter()
        .filter(|heading| heading.starts_with("Regent"))
        .collect();
    assert_eq!(runbooks, alerts);
}

/// Runs Prometheus's unit tests of the alert rules.
#[test]
#[ignore = "needs Prometheus"]
fn every_alert_fires_only_when_it_should() {
    require_programs(&["prometheus", "promtool"]);
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/blackbox/monitoring");
    let tests = folder.join("rules.yml");
    let checked = Command::new("promtool")
        .args(["test", "rules"])
        .arg(&tests)
        .output()
        .unwrap();
    assert!(
        checked.status.success(),
        "{}{}",
        String::from_utf8_lossy(&checked.stdout),
        String::from_utf8_lossy(&checked.stderr)
    );
    let tests = std::fs::read_to_string(tests).unwrap();
    let rules = std::fs::read_to_string(Path::new(DEPLOY).join("prometheus/regent-rules.yml")).unwrap();
    for alert in rules
        .lines()
        .filter_map(|line| line.trim().strip_prefix("- alert: "))
    {
        for expected in ["[]\n", "\n          - exp_labels:\n"] {
            let case = format!("alertname: {alert}\n        exp_alerts:");
            let is_there = tests.match_indices(&case).any(|(at, _)| {
                tests[at + case.len()..]
                    .trim_start_matches(' ')
                    .starts_with(expected)
            });
            assert!(
                is_there,
                "tests/blackbox/monitoring has no case {expected:?} for {alert}"
            );
        }
    }
}

/// A debug bundle contains everything needed to analyse a problem, but no secrets.
#[tokio::test(flavor = "multi_thread")]
async fn debug_bundle_contains_no_secrets() {
    let dev = Dev::start();
    let command = serde_json::json!({ "action": "noop", "payload": { "password": "hidden-in-a-payload" } });
    let agent = dev.agent_id();
    dev.client()
        .create_command(&agent, &serde_json::from_value(command).unwrap())
        .await
        .unwrap();
    let secret_file = flag_of(&dev.file.nodes[0].command, "--cluster-secret-file");
    let secret = std::fs::read_to_string(&secret_file).unwrap().trim().to_owned();
    let agent_token_file = flag_of(&dev.file.agents[0].command, "--token-file");
    let agent_token = std::fs::read_to_string(agent_token_file)
        .unwrap()
        .trim()
        .to_owned();
    let config = dev.path().join("server.toml");
    let text = format!("node-id = 1\ntoken = \"{agent_token}\"\ncluster-secret-file = {secret_file:?}\n");
    std::fs::write(&config, text).unwrap();
    // A log file that contains secrets.
    let log = dev.path().join("node.log");
    let line = format!(
        "a line\ntoken {} secret {secret} agent {agent_token}\n",
        dev.file.admin_token
    );
    std::fs::write(&log, line).unwrap();
    let out = dev.path().join("bundle.tar.gz");
    let path = |path: &Path| path.display().to_string();
    let args = [
        "debug",
        "--config",
        &path(&config),
        "--log",
        &path(&log),
        "--out",
        &path(&out),
    ];
    let (code, stdout, stderr) = dev.cli(&args);
    assert_eq!(code, 0, "{stderr}");
    assert!(stdout.contains(&path(&out)), "{stdout}");
    let (code, _, stderr) = dev.cli(&args);
    assert_eq!(code, 1, "an existing bundle was overwritten");
    assert!(stderr.contains("exists"), "{stderr}");

    let unpacked = tempfile::tempdir().unwrap();
    unpack(&out, unpacked.path());
    let mut files = Vec::new();
    gather_files(unpacked.path(), &mut files);
    let names: Vec<String> = files
        .iter()
        .map(|file| path(file.strip_prefix(unpacked.path()).unwrap()))
        .collect();
    for expected in [
        "version.json",
        "agents.json",
        "commands.json",
        "leases.json",
        "events.jsonl",
        "configuration.json",
        "logs/0-node.log",
    ] {
        assert!(
            names.iter().any(|name| name.ends_with(expected)),
            "{expected} is not in {names:?}"
        );
    }
    for node in 1..=3 {
        for file in ["cluster.json", "metrics.txt", "readyz.json", "health.json"] {
            let expected = format!("node-{node}/{file}");
            assert!(
                names.iter().any(|name| name.ends_with(&expected)),
                "{expected} is not in {names:?}"
            );
        }
    }
    for file in files {
        let text = String::from_utf8(std::fs::read(&file).unwrap()).unwrap();
        assert!(!text.is_empty(), "{} is empty", file.display());
        for secret in [
            &dev.file.admin_token,
            &dev.file.admin_password,
            &secret,
            &agent_token,
        ] {
            assert!(
                !text.contains(secret.as_str()),
                "{} contains a secret",
                file.display()
            );
        }
        assert!(
            !text.contains("hidden-in-a-payload"),
            "{} contains a payload",
            file.display()
        );
    }
    let metrics = std::fs::read_to_string(unpacked.path().join("regent-debug/node-1/metrics.txt")).unwrap();
    assert!(metrics.contains("regent_ready 1"), "{metrics}");
}

fn flag_of(command: &[String], flag: &str) -> String {
    let at = command
        .iter()
        .position(|word| word == flag)
        .expect("the command has this flag");
    command[at + 1].clone()
}

fn gather_files(folder: &Path, files: &mut Vec<PathBuf>) {
    for entry in std::fs::read_dir(folder).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            gather_files(&path, files);
        } else {
            files.push(path);
        }
    }
}

/// Collects the queries of all dashboard panels recursively.
fn gather_queries(value: &Value, queries: &mut Vec<String>) {
    match value {
        Value::Object(fields) => {
            queries.extend(fields.get("expr").and_then(Value::as_str).map(str::to_owned));
            fields.values().for_each(|value| gather_queries(value, queries));
        }
        Value::Array(values) => values.iter().for_each(|value| gather_queries(value, queries)),
        _ => {}
    }
}

/// Returns the names of the Regent and process metrics in a query.
fn metric_names(query: &str) -> BTreeSet<String> {
    let ours = |word: &&str| word.starts_with("regent_") || word.starts_with("process_") || *word == "up";
    query
        .split(|c: char| !(c.is_ascii_alphanumeric() || c == '_' || c == ':'))
        .filter(ours)
        .map(str::to_owned)
        .collect()
}

/// A running Prometheus, stopped on drop.
struct Prometheus {
    process: Child,
    url: String,
    folder: tempfile::TempDir,
}

impl Prometheus {
    /// Starts Prometheus with the shipped configuration, but with the addresses of this cluster and with
    /// shorter intervals. `ca` replaces the configured CA; without it, Prometheus scrapes over plain
    /// HTTP, the only protocol of `regent dev`.
    fn start(nodes: &[String], ca: Option<&Path>) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let lines = |path: &Path, change: &dyn Fn(&str) -> String| -> String {
            let text = std::fs::read_to_string(path).unwrap();
            text.lines().map(|line| change(line) + "\n").collect()
        };
        let put = |line: &str, key: &str, value: &str| {
            let indent = &line[..line.len() - line.trim_start().len()];
            let dash = if line.trim_start().starts_with("- ") {
                "- "
            } else {
                ""
            };
            format!("{indent}{dash}{key} {value}")
        };
        let rules = Path::new(DEPLOY).join("prometheus/regent-rules.yml");
        let hastened = lines(&rules, &|line| {
            if line.trim().starts_with("for: ") {
                put(line, "for:", "1s")
            } else {
                line.to_owned()
            }
        });
        std::fs::write(folder.path().join("regent-rules.yml"), hastened).unwrap();
        let targets: Vec<&str> = nodes
            .iter()
            .map(|node| node.split_once("://").unwrap().1)
            .collect();
        let targets = serde_json::to_string(&targets).unwrap();
        let config = lines(
            &Path::new(DEPLOY).join("prometheus/prometheus.yml"),
            &|line| match line.trim().split_once(": ").map_or("", |(key, _)| key) {
                // A shorter interval also shortens the timeout, and a scrape that times out hides all series of its node.
                "scrape_interval" => put(line, "scrape_interval:", "10s"),
                "evaluation_interval" => put(line, "evaluation_interval:", "1s"),
                "- targets" => put(line, "targets:", &targets),
                "scheme" if ca.is_none() => put(line, "scheme:", "http"),
                "tls_config" if ca.is_none() => String::new(),
                _ => line.to_owned(),
            },
        );
        let config = match ca {
            None => config,
            Some(ca) => {
                assert!(config.contains(CA_FILE), "it names no {CA_FILE}: {config}");
                config.replace(CA_FILE, &ca.display().to_string())
            }
        };
        assert!(
            config.contains(&targets),
            "the targets were not found in {config}"
        );
        let file = folder.path().join("prometheus.yml");
        std::fs::write(&file, config).unwrap();
        let address = free_address();
        let process = Command::new("prometheus")
            .arg(format!("--config.file={}", file.display()))
            .arg(format!(
                "--storage.tsdb.path={}",
                folder.path().join("data").display()
            ))
            .arg(format!("--web.listen-address={address}"))
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(std::fs::File::create(folder.path().join("prometheus.log")).unwrap())
            .spawn()
            .unwrap();
        Self {
            process,
            url: format!("http://{address}/api/v1"),
            folder,
        }
    }

    /// Returns the series that match a query, or `None` if there is no valid response.
    async fn query(&self, query: &str) -> Option<Vec<Value>> {
        let request = regent_harness::http_client()
            .get(format!("{}/query", self.url))
            .query(&[("query", query)]);
        let answer: Value = request.send().await.ok()?.json().await.ok()?;
        answer["data"]["result"].as_array().cloned()
    }

    /// Returns the scrape error of a target that is down, if any.
    async fn scrape_error(&self) -> Option<String> {
        let answer = regent_harness::http_client()
            .get(format!("{}/targets", self.url))
            .send()
            .await
            .ok()?;
        let answer: Value = answer.json().await.ok()?;
        let targets = answer["data"]["activeTargets"].as_array()?;
        let down = targets.iter().find(|target| target["health"] == "down")?;
        down["lastError"].as_str().map(str::to_owned)
    }

    /// Returns whether an alert with this name is firing.
    async fn fires(&self, name: &str) -> Option<bool> {
        let answer = regent_harness::http_client()
            .get(format!("{}/alerts", self.url))
            .send()
            .await
            .ok()?;
        let answer: Value = answer.json().await.ok()?;
        let alerts = answer["data"]["alerts"].as_array()?;
        Some(
            alerts
                .iter()
                .any(|alert| alert["labels"]["alertname"] == name && alert["state"] == "firing"),
        )
    }
}

impl Drop for Prometheus {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
        if std::thread::panicking() {
            let log = std::fs::read_to_string(self.folder.path().join("prometheus.log"));
            eprintln!("--- prometheus\n{}", log.unwrap_or_default());
        }
    }
}
