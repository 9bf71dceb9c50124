//! `regent ssh` and `regent ssh-config`, with the real OpenSSH. The suite `desktop` adds rsync, git and `ssh -L`.

use std::process::Command;

use regent_harness::docker::Engine;
use regent_harness::{Dev, regent, require_programs, require_sandbox};
use serde_json::json;

use crate::homes::run;
use crate::saves::{apply, runs_on, wait_for};

/// Defines the checks, and the settings for plain ssh in the file `config`.
const PRELUDE: &str = r#"
    export HOME=$PWD XDG_CONFIG_HOME="$PWD/my 100%d"
    # ssh takes its home from /etc/passwd. Package managers install the program as a link.
    mkdir -p bin .ssh; touch .ssh/config
    printf '#!/bin/sh\nexec /usr/bin/ssh -F %s/.ssh/config "$@"' $PWD > bin/ssh; chmod +x bin/ssh
    ln -sf $REGENT bin/regent
    PATH=$PWD/bin:$PATH
    regent ssh-config > config
    # Compares with `exec`. Any warning is a difference.
    works() {
        probe='id -u; pwd; umask; echo "$HOME $PATH $GREETING"; cat sent'
        echo $RANDOM > sent
        scp -F config sent $1.regent:
        expected=$(regent session exec $1 -- sh -c "cd; $probe")
        [ "$(ssh -F config $1.regent "$probe" 2>&1)" = "$expected" ]
        ssh -F config -tt $1.regent test -t 0
    }
    fails() {
        errors=$("${@:2}" 2>&1) && code=0 || code=$?
        [[ $code = 255 && $errors = *"$1"* ]]
    }
"#;

const FIRST_USE: &str = r#"
    # Concurrent connections agree on one key.
    seq 4 | xargs -P 4 -n 1 ssh -F config s.regent echo
    [ "$(regent ssh s -- 'ls -A; exit 7' || echo $?)" = 7 ]
    works s

    grep -F "'$PWD/bin/regent'" config

    # Regression: forwardings for all hosts reached sessions, and those for a named one did not.
    printf '%s\n' 'ForwardAgent yes' 'Host *' 'RemoteForward /tmp/port localhost:1' 'Host s.regent' 'SetEnv OWN=hers' > .ssh/config
    regent ssh s -- 'test ! -e /tmp/port' 2>&1 | grep 'connecting without your settings'
    regent ssh-config --install
    cp .ssh/config once; regent ssh-config --install; cmp once .ssh/config
    forwardings() { ssh -G $1 | grep -cE '^(forwardagent yes|remoteforward)' || true; }
    [ $(forwardings s.regent) = 0 -a $(forwardings other) = 2 ]
    [ "$(regent ssh s -- 'echo $OWN')" = hers ]
    fails 'lower case' ssh s.REGENT true
    { printf '%s\n' 'Host alias' 'HostName s.regent' 'CanonicalizeHostname yes'; cat once; } > with-alias
    fails '' ssh -F with-alias alias true
    echo 'ForwardAgent yes' >> .ssh/config
    ssh-agent ssh s.regent 'test -S "$SSH_AUTH_SOCK"'
    printf '%s\n' 'Host *' 'RemoteForward /tmp/%h /tmp/agent' >> .ssh/config
    fails 'regent ssh-config --install' ssh s.regent true
    { cat config; printf '%s\n' 'Host s* *.corp' 'ForwardAgent yes'; } > .ssh/config
    fails 'is set for other hosts' ssh s.regent true
    : > .ssh/config

    # Newer versions of ssh reject such names only as arguments.
    for host in '$(>injected).regent' "'\$(>injected)'.regent"; do
        fails '' ssh -F config -o "HostName \"$host\"" x
        fails '' ssh -F config -- "$host"
    done
    [ ! -e injected ]

    umask 077
    echo '{"contexts": {"Node:8000": {"urls": ["'$REGENT_URL'"]}}}' > "$XDG_CONFIG_HOME/regent/contexts.json"
    url=$REGENT_URL
    unset REGENT_URL
    ssh -F config s.node-8000.regent true
    regent ssh --context Node:8000 s true
    regent ssh --url $url s true
    fails 'no context other' ssh -F config s.other.regent
"#;

const REFUSALS: &str = r#"
    echo '{metadata: {name: locked}, spec: {command: [sleep, "1000"], allowExec: false}}' > locked.yaml
    regent template apply -f locked.yaml
    regent session create locked --name locked --user mal --wait
    regent session share s --user mal
    REGENT_TOKEN=$mal
    for session in s locked; do
        refusal=$(regent session exec $session true 2>&1) && exit 1
        fails "$refusal" regent ssh $session true
        fails "$refusal" ssh -F config $session.regent true
    done
"#;

/// Runs each use against a session and against a plain `sshd`, and compares the output and the exit code.
const EVERYDAY_USES: &str = r#"
    mkdir plain-home sent; echo text > sent/file; ln -s file sent/link; mkdir -p /run/sshd
    ssh-keygen -q -t ed25519 -N '' -f key
    cat > sshd_config << END
        HostKey $PWD/key
        AuthorizedKeysFile $PWD/key.pub
        StrictModes no
        X11Forwarding yes
        AcceptEnv LC_*
        SetEnv HOME=$PWD/plain-home
        PrintLastLog no
        Subsystem sftp /usr/lib/openssh/sftp-server
        ForceCommand cd; exec sh \${SSH_ORIGINAL_COMMAND:+-c "\$SSH_ORIGINAL_COMMAND"}
END
    cat config - > .ssh/config << END
        Host plain
          ProxyCommand /usr/sbin/sshd -i -f $PWD/sshd_config
          IdentityFile $PWD/key
          StrictHostKeyChecking no
          UserKnownHostsFile /dev/null
          LogLevel ERROR
END
    # Answers one connection at a port of the machine on which it runs.
    echo 'import socket; s = socket.create_server(("127.0.0.1", 0)); print(s.getsockname()[1], flush=True); s.accept()[0].send(b"hi")' > sent/greet.py
    uses=(
        'ssh $h "echo out; echo error >&2; exit 3" 2>&1 | sort; echo ${PIPESTATUS[0]}'
        'ssh $h "kill -TERM \$\$"; echo $?'
        'head -c 3M /dev/zero | ssh $h cksum'
        'echo "echo from input" | ssh -T $h'
        'ssh $h printf %s: "a  b" \"c  d\"'
        'TERM=vt100 ssh -tt $h "echo \$TERM; test -t 0 && echo terminal"'
        'ssh -tt $h "trap \"echo interrupted; exit\" INT; kill -INT \$\$"'
        'LC_PAPER=C ssh -o SendEnv=LC_PAPER $h "echo \$LC_PAPER"'
        'scp -F .ssh/config -rq sent $h:copied && ssh $h "cat copied/file copied/link"'
        'echo "ls -1 copied" | sftp -F .ssh/config -b - $h'
        'ssh $h "echo \${SSH_AUTH_SOCK:-no agent} \${DISPLAY:-no screen}"'
        'ssh-agent sh -c "ssh-add -q key; ssh -A $h ssh-add -l"'
        'DISPLAY=:77 ssh -Y $h "xauth list \$DISPLAY | grep -c MIT" 2> /dev/null'
        'ssh $h python3 copied/greet.py | { read port; ssh -W 127.0.0.1:$port $h < /dev/null; }'
        'python3 sent/greet.py | { read port; ssh -R /tmp/$port:127.0.0.1:$port $h "python3 -c \"import socket; s = socket.socket(1); s.connect(b\\\"/tmp/$port\\\"); print(s.recv(2))\"; rm /tmp/$port"; }'
    )
    for use in "${uses[@]}"; do
        expected=$(h=plain timeout 60 bash -c "$use")
        [ "$(h=s.regent timeout 60 bash -c "$use")" = "$expected" -a -n "$expected" ]
    done
    # Regression: the socket of the first connection stayed, and the second could not listen.
    for _ in 1 2; do ssh -o ExitOnForwardFailure=yes -R /tmp/again.sock:127.0.0.1:1 s.regent true; done
    ssh s.regent 'echo export EDITOR=ed > .profile'
    [ "$(echo 'echo $EDITOR' | ssh -T s.regent)" = ed ]
"#;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, the sandbox, OpenSSH and xauth"]
async fn everyday_uses_give_the_results_of_a_plain_sshd() {
    require_sandbox();
    require_programs(&["python3", "xauth"]);
    let dev = Dev::start_with(&["--nodes", "1", "--isolation", "sandbox"]);
    run(&dev, "session create sleep --name s --cpu 1 --wait");
    shell(&dev, EVERYDAY_USES);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the sandbox and OpenSSH"]
async fn ssh_follows_a_session_with_the_rights_of_exec() {
    require_sandbox();
    let mut dev = Dev::single();
    let env = json!([{ "name": "GREETING", "value": "it's\n$late" }]);
    let spec = json!({ "env": env, "persistentHome": true, "onHostLost": "restore" });
    apply(&dev, spec).await;
    run(&dev, "session create idle --name s --wait");
    shell(&dev, FIRST_USE);

    run(&dev, "session hibernate s");
    wait_for(&dev, "sessions/s", |session| session["state"] == "hibernated").await;
    shell(&dev, "works s");

    // In the sandbox, the session has another Unix user and another home directory.
    dev.add_agent("box", &["--isolation", "sandbox"]).await;
    dev.agent_online(&"box".parse().unwrap()).await;
    run(&dev, "agent drain dev --deadline 1s");
    runs_on(&dev, "s", "box").await;
    shell(&dev, "works s");

    dev.api(0).user("mal", "user").await;
    let token = dev.api(0).post("tokens", json!({ "user": "mal" })).await.ok(201);
    shell(&dev, &format!("mal={}{REFUSALS}", token["token"]));
}

const CONTAINERS: &str = r#"
    mkdir root
    docker export $(docker create regent-test:1 true) | tar -C root -xp
    add() {
        cp -L --parents --remove-destination "$@" $(ldd "$@" | grep -o '/[^ ]* ' | sort -u) root
        tar -C root -c . | docker import - $image
    }
    echo 'jovyan:x:1000:100::/home:/bin/sh' >> root/etc/passwd
    install -m 600 <(printf '%s:!:1::::::\n' root jovyan) root/etc/shadow
    shopt -s nullglob
    image=ssh:1 add /usr/sbin/sshd /usr/bin/ssh-keygen /usr/lib/openssh/{sftp-server,sshd-*}
    image=wrapper:1 add /usr/lib/*/libnss_wrapper.so /bin/grep /bin/sh
    start() {
        echo "{metadata: {name: $1}, spec: {baseImage: '$2:1', command: [sleep, '1000'], security: {$3}}}" > $1.yaml
        regent template apply -f $1.yaml
        regent session create $1 --name $1 --cpu 250m --wait
    }
    start jovyan wrapper 'runAsUser: 1000, readOnlyRootFilesystem: true'
    works jovyan
    start unnamed wrapper 'runAsUser: 1234'
    works unnamed
    start unwrapped ssh 'runAsUser: 1234'
    fails 'install libnss-wrapper' regent ssh unwrapped
    start root ssh
    fails 'set security.runAsUser' regent ssh root
    start bare regent-test
    fails 'install openssh-server' regent ssh bare
"#;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, Docker and OpenSSH"]
async fn ssh_enters_containers_or_says_what_they_lack() {
    let engine = Engine::start();
    let flags = ["--nodes", "1", "--runtime", "docker"];
    let dev = Dev::start_with_env(&flags, &[("DOCKER_HOST", &engine.host)]);
    shell(&dev, &format!("export DOCKER_HOST={}{CONTAINERS}", engine.host));
}

/// Runs a script as admin, with a home directory of its own.
#[track_caller]
pub(crate) fn shell(dev: &Dev, script: &str) {
    require_programs(&["bash", "ssh", "/usr/sbin/sshd"]);
    let home = dev.path().join("laptop");
    std::fs::create_dir_all(&home).unwrap();
    let output = Command::new("bash")
        .args(["-exc", &format!("{PRELUDE}{script}")])
        .current_dir(home)
        .env("REGENT", regent())
        .env("REGENT_URL", &dev.file.nodes[0].http)
        .env("REGENT_TOKEN", &dev.file.admin_token)
        .output()
        .unwrap();
    let trace = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{trace}");
}
