//! Scenario for `regent session exec -it` in a pseudo-terminal.

use std::io::Write as _;
use std::process::{Command, Stdio};

use regent_types::session::SessionState;

use super::{IDLE, Scenarios};
use crate::{eventually, regent, require_programs};

impl Scenarios {
    /// Checks the size of the terminal, Ctrl-P, Ctrl-C, Ctrl-D, and a program that uses the whole screen.
    pub async fn shell_works_in_a_terminal(&self) {
        require_programs(&["script", "busybox"]);
        self.start("shell", IDLE, SessionState::Running).await;
        let (dev, folder) = (&self.dev, self.folder);
        let (resize, screen) = (dev.path().join("resize"), dev.path().join("screen"));
        let inner = format!(
            "stty rows 40 cols 100; (until [ -e {} ]; do sleep 0.05; done; stty -F /dev/tty rows 50 cols 120) & \
             {} session exec -it shell -- sh -c 'cd {folder}; echo ready $(stty size); exec sh'; echo \"code $?\"",
            resize.display(),
            regent()
        );
        let mut script = Command::new("script")
            .args(["-qefc", &inner, screen.to_str().unwrap()])
            .env("SHELL", "/bin/sh")
            .env("REGENT_URL", &dev.file.nodes[self.node(1)].http)
            .env("REGENT_TOKEN", &dev.file.admin_token)
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .spawn()
            .unwrap();
        let mut keyboard = script.stdin.take().unwrap();
        let mut press = |keys: &str| keyboard.write_all(keys.as_bytes()).unwrap();
        let shown = async |text: &str| {
            eventually(text, || async {
                let screen = std::fs::read(&screen).unwrap_or_default();
                String::from_utf8_lossy(&screen).contains(text).then_some(())
            })
            .await;
        };
        shown("ready 40 100").await;
        std::fs::write(resize, "").unwrap();
        press("until [ \"$(stty size)\" = \"50 120\" ]; do sleep 0.05; done; echo resi\"\"zed\n");
        shown("resized").await;
        press("printf 'clip\\033]52;c;eA==\\007board\\n'\n");
        shown("clipboard").await;
        // The output must come from the program itself: a Ctrl-C is lost while the shell is still starting it.
        press("echo wa\"\"its > text; tail -f text\n");
        shown("waits").await;
        // The engine of Docker holds Ctrl-P back by default. The terminal shows it as `^P`.
        press("\x10");
        shown("^P").await;
        press("\x03");
        press("echo code-$?\n");
        shown("code-130").await;
        press("busybox vi note; echo saved-$?\n");
        shown("- note 1/1").await;
        press("ifirst line\x1b");
        shown("- note [Modified]").await;
        press(":wq\n");
        shown("saved-0").await;
        assert_eq!(
            self.exec(0, "shell", &["cat", &format!("{folder}/note")]).1,
            "first line\n"
        );
        // A Ctrl-D before the prompt is lost.
        press("PS1=la\"\"st-prompt\n");
        shown("last-prompt").await;
        press("\x04");
        shown("code 0").await;
        drop(keyboard);
        script.wait().unwrap();
    }
}
