//! The scenarios on the Kubernetes cluster of `REGENT_TEST_KUBECONFIG`. Each test uses its own namespace.

use regent_harness::{eventually, require_programs, session_state};
use regent_types::session::SessionState;
use serde_json::{Value, json};

use crate::engines::cluster::{Target as _, TestCluster};
use crate::engines::kubernetes::Namespace;
use crate::engines::scenarios;

#[tokio::test]
#[ignore = "needs Kubernetes: tests/suites/run.sh kubernetes"]
async fn persistent_home_outlives_its_sessions() {
    let namespace = Namespace::new("homes");
    scenarios::persistent_home_outlives_its_sessions(&namespace).await;
}

#[tokio::test]
#[ignore = "needs Kubernetes: tests/suites/run.sh kubernetes"]
async fn commands_of_ports_start_on_demand() {
    scenarios::commands_of_ports_start_on_demand(&Namespace::new("tools")).await;
}

#[tokio::test]
#[ignore = "needs Kubernetes: tests/suites/run.sh kubernetes"]
async fn readiness_and_disk_limit_apply() {
    scenarios::readiness_and_disk_limit_apply(&Namespace::new("ready")).await;
}

#[tokio::test]
#[ignore = "needs Kubernetes: tests/suites/run.sh kubernetes"]
async fn killed_leader_does_not_cause_duplicate_starts() {
    let namespace = Namespace::new("killed");
    scenarios::killed_leader_does_not_cause_duplicate_starts(&namespace).await;
}

#[tokio::test]
#[ignore = "needs Kubernetes: tests/suites/run.sh kubernetes"]
async fn session_opens_through_every_node() {
    let namespace = Namespace::new("opens");
    scenarios::session_opens_through_every_node(&namespace).await;
}

#[tokio::test]
#[ignore = "needs Kubernetes: tests/suites/run.sh kubernetes"]
async fn programs_run_in_sessions() {
    let namespace = Namespace::new("programs");
    scenarios::programs_run_in_sessions(&namespace).await;
}

#[tokio::test]
#[ignore = "needs Kubernetes: tests/suites/run.sh kubernetes"]
async fn image_that_changes_its_user_serves_https() {
    let namespace = Namespace::new("root");
    namespace.kubectl(&[
        "label",
        "namespace",
        &namespace.name,
        "pod-security.kubernetes.io/enforce=baseline",
    ]);
    let flags = [
        "--kubernetes-pod-security",
        "baseline",
        "--kubernetes-allow-capability",
        "start-as-root",
    ];
    scenarios::image_that_changes_its_user_serves_https(&namespace, &flags).await;
}

#[tokio::test]
#[ignore = "needs Kubernetes: tests/suites/run.sh kubernetes"]
async fn paths_of_copies_work_as_with_cp() {
    let namespace = Namespace::new("copies");
    let scenarios = scenarios::session_scenarios(&namespace).await;
    scenarios.paths_work_as_with_cp(|_| None).await;
}

#[tokio::test]
#[ignore = "needs Kubernetes: tests/suites/run.sh kubernetes"]
async fn logs_survive_failures() {
    let namespace = Namespace::new("logs");
    scenarios::logs_survive_failures(&namespace).await;
}

#[tokio::test]
#[ignore = "needs Kubernetes: tests/suites/run.sh kubernetes"]
async fn slow_start_does_not_delay_others() {
    let namespace = Namespace::new("parallel");
    scenarios::slow_start_does_not_delay_others(&namespace).await;
}

#[tokio::test]
#[ignore = "needs Kubernetes: tests/suites/run.sh kubernetes"]
async fn service_account_token_logs_in() {
    let namespace = Namespace::new("jwt");
    let raw = |path| serde_json::from_str::<Value>(&namespace.kubectl(&["get", "--raw", path])).unwrap();
    let spec = json!({
        "issuer": raw("/.well-known/openid-configuration")["issuer"], "keys": raw("/openid/v1/jwks"),
        "audiences": ["regent"], "userClaim": "sub",
        "rules": [{
            "claims": { "/kubernetes.io/namespace": namespace.name, "/kubernetes.io/serviceaccount/name": "nightly" },
            "role": "user",
        }],
    });
    let dev = regent_harness::Dev::single();
    let (client, spec) = (dev.client(), serde_json::from_value(spec).unwrap());
    client
        .apply_provider(&"pods".parse().unwrap(), &spec)
        .await
        .unwrap();
    for account in ["nightly", "other"] {
        namespace.kubectl(&["create", "serviceaccount", account]);
    }
    let jwt = |account, audience| namespace.kubectl(&["create", "token", account, "--audience", audience]);

    let login = client.login_with_jwt(&jwt("nightly", "regent")).await.unwrap();
    let user = client.with_token(&login.token).unwrap().me().await.unwrap();
    assert!(user.username.as_str().starts_with("system-serviceaccount-"));
    assert_eq!(
        user.subject,
        Some(format!("system:serviceaccount:{}:nightly", namespace.name))
    );
    for refused in [jwt("other", "regent"), jwt("nightly", "vault")] {
        let error = client.login_with_jwt(&refused).await.unwrap_err();
        assert_eq!(error.code(), Some(regent_types::Code::Unauthenticated), "{error}");
    }
}

/// Runs PostgreSQL, and appends an id of this run to a file. It goes on writing for a while after SIGTERM.
const DATABASE: &str = r"
    cd; PATH=$(echo /usr/lib/postgresql/*/bin):$PATH; run=$(cat /proc/sys/kernel/random/uuid)
    [ -e key ] || ssh-keygen -q -t ed25519 -N '' -f key
    [ -e db ] || initdb --no-sync db
    while :; do echo $run >> writers; sleep 0.2; done &
    postgres -D db -k /tmp -h '*' &
    trap 'pg_ctl -D db stop; sleep 8; exit 0' TERM
    wait $!
";

#[tokio::test]
#[ignore = "needs Kubernetes: tests/suites/run.sh kubernetes"]
async fn key_and_database_survive_wake_eviction_and_new_session() {
    require_programs(&["ssh-keygen", "pg_ctlcluster"]);
    let namespace = Namespace::new("database");
    let cluster = TestCluster::with_single_agent(&namespace, &["--kubernetes-allow", "host-path=/*"]).await;
    // The programs come from this machine.
    let folders = ["usr", "lib", "lib64"];
    let template = json!({
        "baseImage": "regent-test:1", "command": ["sh", "-c", DATABASE], "ports": [{ "containerPort": 5432 }],
        "persistentHome": true, "stopTimeout": "1m",
        // It would end the session if it ran during the eviction.
        "healthCheck": { "tcp": {}, "interval": "1s", "failures": 2, "startPeriod": "5m" },
        "volumeMounts": folders.map(|name| json!({ "name": name, "mountPath": format!("/{name}"), "readOnly": true })),
        "podTemplate": { "spec": { "volumes": folders.map(|name| json!({ "name": name, "hostPath": { "path": format!("/{name}") } })) } },
    });
    cluster.create_template("database", template).await;
    let cli = |line: &str| cluster.dev.cli_output(&line.split(' ').collect::<Vec<_>>());
    let reaches =
        async |name: &str, state| session_state(&cluster.client, &name.parse().unwrap(), state).await;
    let check_run = async |name: &str, number: u32| {
        let session = reaches(name, SessionState::Running).await;
        let script = "cd; ssh-keygen -y -f key > /dev/null; uniq writers | wc -l
            PATH=$(echo /usr/lib/postgresql/*/bin):$PATH; until pg_isready -q -h /tmp; do sleep 0.1; done
            PGOPTIONS=--client-min-messages=error psql -h /tmp -qAt postgres -c 'create table if not exists runs (); insert into runs default values' -c 'select count(*) from runs'";
        let counts = cluster
            .dev
            .cli_output(&["session", "exec", name, "--", "sh", "-ec", script]);
        assert_eq!(
            counts.trim(),
            format!("{number}\n{number}"),
            "changes of the writer, and rows"
        );
        session
    };

    cli("session create database --name first");
    check_run("first", 1).await;
    cli("session hibernate first");
    reaches("first", SessionState::Hibernated).await;
    cli("session wake first");
    assert_eq!(check_run("first", 2).await.restarts, 0);

    let pod = namespace.kubectl(&["get", "pods", "-o", "jsonpath={.items[0].metadata.name}"]);
    let eviction = json!({ "apiVersion": "policy/v1", "kind": "Eviction", "metadata": { "name": pod } });
    let file = cluster.dev.write_secret("eviction.json", &eviction.to_string());
    let path = format!("/api/v1/namespaces/{}/pods/{pod}/eviction", namespace.name);
    namespace.kubectl(&["create", "--raw", &path, "-f", file.to_str().unwrap()]);
    reaches("first", SessionState::Starting).await;
    let evicted = check_run("first", 3).await;
    assert_eq!(evicted.restarts, 1);
    assert!(
        evicted.reason.starts_with("restarted: was evicted: Eviction API"),
        "{}",
        evicted.reason
    );

    // The session ends at once, while its pod still writes.
    namespace.kubectl(&["delete", "configmaps", "-l", "regent.dev/session", "--wait=false"]);
    reaches("first", SessionState::Failed).await;
    cli("session create database --name second");
    check_run("second", 4).await;
}

#[tokio::test]
#[ignore = "needs Kubernetes: tests/suites/run.sh kubernetes"]
async fn waiting_session_is_in_the_status_and_can_be_deleted() {
    let namespace = Namespace::new("waits");
    let cluster = TestCluster::with_single_agent(&namespace, &[]).await;
    cluster.create_template("slow", namespace.endless_start()).await;
    let name = cluster.create_sessions("slow", 1).await.remove(0).name;
    eventually("the problem", async || {
        let problems = cluster.client.cluster().await.unwrap().problems;
        problems
            .into_iter()
            .find(|problem| problem.code == "session_waiting" && problem.message.contains("unschedulable"))
    })
    .await;
    cluster.dev.cli_output(&["session", "delete", name.as_str()]);
    session_state(&cluster.client, &name, SessionState::Terminated).await;
    assert_eq!(namespace.leftovers(&name), [""; 0]);
}
