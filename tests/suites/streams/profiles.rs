//! The profile of Chromium in later sessions of a home, and in its copies.

use regent_harness::{Dev, require_programs, require_sandbox, session_state};
use regent_types::session::SessionState;

use super::deployed;
use crate::homes::{run, shell};

/// Regression: Chromium refused its profile as in use on another computer.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a browser: tests/suites/run.sh streams"]
async fn chromium_opens_its_profile_after_a_kill_and_a_copy() {
    require_programs(&["chromium"]);
    require_sandbox();
    for isolation in ["sandbox", "none"] {
        let mut dev = Dev::single();
        run(&dev, &format!("agent cordon {}", dev.agent_id()));
        dev.add_agent("box", &["--isolation", isolation]).await;
        dev.agent_online(&"box".parse().unwrap()).await;
        // The template refuses to run without a sandbox, but `browser` has the same profiles there.
        let manifest = std::fs::read_to_string(deployed("templates/headless-chromium.yaml")).unwrap();
        let manifest = manifest.replace("  icon: icons/globe.svg\n", "");
        let template = dev.write_secret("template.yaml", &manifest.replace("REGENT_PORT_GUARD", "UNSET"));
        dev.cli_output(&["template", "apply", "-f", template.to_str().unwrap()]);
        // Chromium opens its port only after it has locked the profile.
        let start = |name: &str, home: &str| {
            run(
                &dev,
                &format!("session create headless-chromium --name {name} --home {home} --wait"),
            );
            shell(
                &dev,
                name,
                "echo $REGENT_SESSION >> profile/sessions; cat profile/sessions",
            )
        };

        start("first", "work");
        run(&dev, "home snapshot work running");
        run(&dev, "home clone work@running fork");
        assert_eq!(start("copy", "fork"), "first\ncopy\n");

        // The session ends with Chromium, so the exit code of this command is not reliable.
        let lock = shell(&dev, "first", "readlink profile/SingletonLock");
        let kill = format!("kill -KILL {}", lock.rsplit('-').next().unwrap());
        dev.cli(&["session", "exec", "first", "--", "sh", "-c", &kill]);
        session_state(&dev.client(), &"first".parse().unwrap(), SessionState::Failed).await;
        assert_eq!(start("next", "work"), "first\nnext\n");
    }
}
