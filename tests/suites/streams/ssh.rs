//! The template `ssh`: ssh, scp, rsync and git reach a real sshd through `port-forward --stdio`.

use std::process::Command;

use regent_harness::{Dev, eventually, regent, require_programs, session_state};
use regent_types::SessionName;
use regent_types::session::SessionState;

use super::deployed;

/// Uses the session `box` with the settings in the file `config`.
const SCRIPT: &str = r#"
    export RSYNC_RSH='ssh -F config' GIT_SSH_COMMAND="ssh -F $PWD/config"
    ssh -F config box 'exit 7' || echo "exit $?"
    head -c 20M /dev/urandom > data
    ssh -F config box cat < data | cmp - data
    home=$(ssh -F config box echo '$HOME')
    rsync data "box:$home/copy"
    scp -F config "box:$home/copy" back
    cmp data back
    git init -q -b main work
    git -C work -c user.name=a -c user.email=a@example.org commit -q --allow-empty -m pushed
    ssh -F config box git init -q --bare -b main "$home/repository"
    git -C work push -q "box:$home/repository" main
    git clone -q "box:$home/repository" clone
    git -C clone log --format=%s
"#;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an SSH server: tests/suites/run.sh streams"]
async fn ssh_tools_work_through_one_proxy_command() {
    require_programs(&["ssh", "rsync", "git", "/usr/sbin/sshd"]);
    let dev = Dev::start();
    let folder = tempfile::tempdir().unwrap();
    let shell = |script: &str| {
        let output = Command::new("sh")
            .args(["-ec", script])
            .current_dir(&folder)
            .env("REGENT_URL", &dev.file.nodes[0].http)
            .env("REGENT_TOKEN", &dev.file.admin_token)
            .output()
            .unwrap();
        let errors = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success() && errors.is_empty(), "{errors}");
        String::from_utf8(output.stdout).unwrap()
    };
    let key = format!(
        "AUTHORIZED_KEYS={}",
        shell("ssh-keygen -q -t ed25519 -N '' -f key; cat key.pub")
    );
    dev.cli_output(&[
        "template",
        "apply",
        "-f",
        deployed("templates/ssh.yaml").to_str().unwrap(),
    ]);
    dev.cli_output(&["session", "create", "ssh", "--name", "box", "--param", key.trim()]);
    let name = SessionName::new("box").unwrap();
    session_state(&dev.client(), &name, SessionState::Running).await;
    let (user, port) = eventually("the SSH server", || async {
        let log = dev.cli_output(&["session", "logs", "box"]);
        let word_after = |start| {
            Some(
                log.split_once(start)?
                    .1
                    .split([' ', '.', '\n'])
                    .next()?
                    .to_owned(),
            )
        };
        word_after("log in as ").zip(word_after("listening on 127.0.0.1 port "))
    })
    .await;
    let (regent, path) = (regent(), folder.path().display());
    let config = format!(
        "ProxyCommand {regent} session port-forward --stdio %h {port}\nUser {user}\nIdentityFile {path}/key\n\
         UserKnownHostsFile {path}/hosts\nStrictHostKeyChecking accept-new\nBatchMode yes\nLogLevel ERROR\n"
    );
    std::fs::write(folder.path().join("config"), config).unwrap();
    assert_eq!(shell(SCRIPT), "exit 7\npushed\n");

    dev.cli_output(&["session", "hibernate", "box"]);
    session_state(&dev.client(), &name, SessionState::Hibernated).await;
    assert_eq!(shell("ssh -F config box echo awake"), "awake\n");
}
