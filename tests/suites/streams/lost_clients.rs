//! Clients that drop off the network without closing their connections. SIGSTOP stands for that.

use regent_harness::{Dev, require_sandbox};

use crate::homes::run;
use crate::ssh::shell;

const SCRIPT: &str = r#"
    soon() {
        for _ in $(seq 200); do "$@" && return; sleep 2; done
        return 1
    }
    is() { [ "$(regent session get $1 -o json | jq -r .state)" = $2 ]; }
    forward='ssh -F config -o ExitOnForwardFailure=yes -R 4000:localhost:1 forwarded.regent'

    # Each client gets a process group.
    set -m
    trap 'for group in $(jobs -p); do kill -KILL -- -$group; done' EXIT
    regent session exec attended -- sleep 1000 &> /dev/null &
    regent session exec abandoned -- sh -c 'echo; exec sleep 1000' > exec.out 2>&1 &
    exec=$!
    $forward 'echo; exec sleep 1000' < /dev/null > ssh.out 2>&1 &
    ssh=$!
    soon test -s exec.out -a -s ssh.out
    kill -STOP -- -$exec -$ssh
    set +m

    fails 'port 4000' $forward true
    soon is abandoned hibernated
    soon $forward true
    is attended running
"#;

/// Regression: the port of `ssh -R` stayed taken, and the dead connection kept the session awake.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes minutes: tests/suites/run.sh streams"]
async fn lost_client_frees_its_port_and_its_session() {
    require_sandbox();
    let dev = Dev::start_with(&["--nodes", "1", "--isolation", "sandbox"]);
    run(&dev, "session create sleep --name forwarded --cpu 500m --wait");
    for name in ["attended", "abandoned"] {
        run(
            &dev,
            &format!("session create sleep --name {name} --cpu 250m --idle-timeout 30s --wait"),
        );
    }
    shell(&dev, SCRIPT);
}
