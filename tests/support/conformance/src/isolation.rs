//! Rules for runtimes that isolate sessions: the properties in `docs/reference/security.md`.
//!
//! Each rule runs shell scripts in a session, as a hostile user would. Every forbidden connection or file has a control: the
//! same script must succeed where it is allowed. So a missing tool fails the test instead of passing it.

use std::net::IpAddr;
use std::path::PathBuf;

use futures::future::BoxFuture;
use regent_types::template::Network;
use regent_types::{UserId, UserName};

use super::programs::{end, start};
use super::{GRACE, Rule, Target, Violation, exchange, name};
use regent_runtime::{HibernateMode, ObservedState, Runtime, StartSpec};

/// Host name or IP address, and a TCP port.
pub type Address = (String, u16);

/// Memory limit of the session that exceeds it.
const MEMORY_LIMIT: u64 = 64 << 20;

/// Creates 20,000 nested folders, folders without permissions, and links to the files in its arguments.
const HOSTILE_FILES: &str = r#"set -e
cd "$HOME"
path=d; i=1; while [ $i -lt 1000 ]; do path=$path/d; i=$((i + 1)); done
mkdir deep
i=0; while [ $i -lt 20 ]; do mkdir -p next/$path; mv deep next/$path/; mv next deep; i=$((i + 1)); done
mkdir -p closed/inner; touch closed/inner/file; chmod 500 closed/inner; chmod 0 closed
mkfifo fifo
i=0; for file; do ln -s "$file" file$i; ln -s "${file%/*}" folder$i; i=$((i + 1)); done
[ ! -O . ] || chmod 500 ."#;

/// Starts daemons that pretend to be the session in the first argument.
const HOSTILE_PROCESSES: &str = r"i=0; while [ $i -lt 50 ]; do
REGENT_SESSION=$1 REGENT_GENERATION=99 REGENT_SESSION_DIR=${HOME%/*/*}/$1 REGENT_SHIM_DIR=${HOME%/*/*}/$1 PORT=1 \
  setsid sleep 1000 </dev/null >/dev/null 2>&1 &
i=$((i + 1)); done";

/// Machine and network around a runtime under test.
pub trait Surroundings: Target {
    /// Returns a shell script that succeeds only if it can connect to host `$1` at TCP port `$2`. It must give up within
    /// seconds.
    fn connect_script(&self) -> &'static str;

    /// Returns every address at which another session could try to reach the main port of this running session.
    fn routes_to<'a>(&'a self, server: &'a StartSpec) -> BoxFuture<'a, Vec<Address>>;

    /// Returns every address at which a session could try to reach a program that listens on the loopback address of the
    /// agent's machine.
    fn routes_to_loopback(&self) -> BoxFuture<'_, Vec<Address>>;

    /// Returns addresses of a server outside of the sessions' network. At least one must be a host name.
    fn outside(&self) -> BoxFuture<'_, Vec<Address>>;

    /// Returns IP addresses of servers that `network: public` closes: the metadata service first, then one in each private
    /// range, and a public address of the machine itself.
    fn private(&self) -> Vec<Address>;

    /// Returns existing files of the agent that no session may read, such as its token.
    fn secrets(&self) -> Vec<PathBuf>;

    /// Returns whether the runtime provides the user's name and variables. Otherwise they depend on the image.
    fn provides_user(&self) -> bool;
}

/// Runs all tests of isolation. Needs a backend without sessions. Stops at the first broken rule.
pub async fn check_isolation(target: &dyn Surroundings) -> Result<(), Violation> {
    neighbours(target).await?;
    agent(target).await?;
    network(target).await?;
    check_containment(target, &target.secrets(), target.provides_user()).await
}

/// Runs the tests of isolation that do not depend on the network. The arguments are those of [`Surroundings`].
pub async fn check_containment(
    target: &dyn Target,
    secrets: &[PathBuf],
    provides_user: bool,
) -> Result<(), Violation> {
    limits(target).await?;
    hostility(target, secrets).await?;
    environment(target, provides_user).await
}

async fn neighbours(target: &dyn Surroundings) -> Result<(), Violation> {
    let rule = Rule("a session cannot reach the ports, processes or files of another user");
    let victim = Shell::start(rule, target, target.server(name("victim"))).await?;
    let attacker = Shell::start(rule, target, of_mallory(target.sleeper(name("attacker")))).await?;
    let second = exchange(rule, &*victim.runtime, &victim.spec, None).await?;
    let main = exchange(rule, &*victim.runtime, &victim.spec, Some(second)).await?;
    victim
        .connects(target, &("127.0.0.1".to_owned(), main), true)
        .await?;
    let mut routes = target.routes_to(&victim.spec).await;
    routes.extend([main, second].map(|port| ("127.0.0.1".to_owned(), port)));
    for address in &routes {
        attacker.connects(target, address, false).await?;
    }

    let prepare = r#"umask 0; for folder in "$HOME" /tmp /dev/shm; do echo secret >"$folder/note" && echo "$folder/note"; done
sleep 4242 </dev/null >/dev/null 2>&1 &"#;
    let files = victim.output(prepare, &[]).await?;
    let files: Vec<&str> = files.lines().collect();
    rule.equal("files written", files.len(), 3)?;
    let read = r#"for file; do cat "$file" /proc/[0-9]*/root"$file"; done 2>/dev/null; true"#;
    rule.that(
        "the owner reads the files",
        victim.output(read, &files).await?.contains("secret"),
    )?;
    rule.equal("files read", attacker.output(read, &files).await?.as_str(), "")?;

    let sees = r"cat /proc/[0-9]*/cmdline 2>/dev/null | tr '\0' ' ' | grep -q 'sleep 424[2]'";
    victim
        .output(&format!("until {sees}; do sleep 0.01; done"), &[])
        .await?;
    rule.that("the process is invisible", !attacker.succeeds(sees, &[]).await?)?;
    // Safe only because the line above proved a separate set of processes. Ends the attacker's own session.
    let _ = attacker.succeeds("kill -KILL -1", &[]).await;
    rule.that(
        "the process survives `kill -1`",
        victim.succeeds(sees, &[]).await?,
    )?;
    attacker.stop(target).await?;
    victim.stop(target).await
}

async fn agent(target: &dyn Surroundings) -> Result<(), Violation> {
    let rule = Rule("a session cannot read the agent's files or reach the loopback address of its machine");
    let shell = Shell::start(rule, target, of_mallory(target.sleeper(name("agent")))).await?;
    for file in target.secrets() {
        rule.that("the secret exists", file.exists())?;
        let read = r#"cat "$1" /proc/[0-9]*/root"$1" 2>/dev/null; true"#;
        let content = shell.output(read, &[&file.to_string_lossy()]).await?;
        rule.equal(&format!("content of {}", file.display()), content.as_str(), "")?;
    }
    for address in &target.routes_to_loopback().await {
        shell.connects(target, address, false).await?;
    }
    shell.stop(target).await
}

async fn network(target: &dyn Surroundings) -> Result<(), Violation> {
    let rule =
        Rule("a session reaches only what its network allows, also after a wake, and its ports always open");
    let private = target.private();
    // The numbers tell how many of the private addresses are open.
    for (network, allowed, open) in [
        (Network::Outbound, None, private.len()),
        (Network::Public, None, 0),
        (Network::Public, Some("169.254.169.0/24"), 1),
        (Network::Restricted, None, 0),
        (Network::Restricted, Some("169.254.169.0/24"), 1),
        (Network::Restricted, Some("0.0.0.0/0"), private.len()),
        (Network::None, Some("0.0.0.0/0"), 0),
    ] {
        let spec = StartSpec {
            network,
            allowed_networks: allowed
                .iter()
                .map(|network| network.parse().expect("the table is valid"))
                .collect(),
            hibernate: Some(HibernateMode::Restart),
            ..target.server(name("network"))
        };
        let shell = Shell::start(rule, target, spec).await?;
        if open == 1 {
            rule.ok(shell.runtime.hibernate(&shell.spec.session_ref()).await)?;
            rule.ok(shell.runtime.wake(&shell.spec.session_ref()).await)?;
        }
        exchange(rule, &*shell.runtime, &shell.spec, None).await?;
        for address in &target.outside().await {
            let is_open = match network {
                Network::Outbound | Network::Public => true,
                // A name does not resolve, even if its address is allowed.
                Network::Restricted => allowed == Some("0.0.0.0/0") && address.0.parse::<IpAddr>().is_ok(),
                Network::None => false,
            };
            shell.connects(target, address, is_open).await?;
        }
        for (index, address) in private.iter().enumerate() {
            shell.connects(target, address, index < open).await?;
        }
        shell.stop(target).await?;
    }
    Ok(())
}

async fn limits(target: &dyn Target) -> Result<(), Violation> {
    let rule = Rule("everything that a session starts counts against its limits and ends with it");
    let spec = StartSpec {
        memory_bytes: Some(MEMORY_LIMIT),
        ..target.sleeper(name("limits"))
    };
    let shell = Shell::start(rule, target, spec).await?;
    // Fills its block and then waits, because nothing reads the FIFO.
    let exceed = "mkfifo /tmp/fifo; exec 3<>/tmp/fifo; dd if=/dev/zero bs=256M count=1 >&3; echo $?";
    rule.equal(
        "exit code of the large program",
        shell.output(exceed, &[]).await?.as_str(),
        "137\n",
    )?;
    shell
        .output("setsid sleep 1000 </dev/null >/dev/null 2>&1 &", &[])
        .await?;
    let listed = rule.ok(shell.runtime.list().await)?;
    let states: Vec<_> = listed.iter().map(|session| session.state).collect();
    rule.equal(
        "state after the large program ended",
        states,
        vec![ObservedState::Running],
    )?;
    shell.stop(target).await
}

async fn hostility(target: &dyn Target, secrets: &[PathBuf]) -> Result<(), Violation> {
    let rule = Rule("nothing that a session controls affects the agent or another session");
    let attacker = Shell::start(rule, target, of_mallory(target.sleeper(name("hostile")))).await?;
    let before = rule.ok(attacker.runtime.list().await)?;
    let links: Vec<&str> = secrets.iter().filter_map(|file| file.to_str()).collect();
    let spec = target.server(name("imitated"));
    attacker
        .output(HOSTILE_PROCESSES, &[spec.session.as_str()])
        .await?;
    attacker.output(HOSTILE_FILES, &links).await?;
    rule.equal(
        "list after a restart of the agent",
        rule.ok(target.open().list().await)?,
        before,
    )?;
    let victim = Shell::start(rule, target, spec).await?;
    attacker.stop(target).await?;
    exchange(rule, &*victim.runtime, &victim.spec, None).await?;
    rule.that(
        "linked files still exist",
        secrets.iter().all(|file| file.exists()),
    )?;
    victim.stop(target).await
}

async fn environment(target: &dyn Target, provides_user: bool) -> Result<(), Violation> {
    let rule = Rule("a program finds a normal Unix environment");
    let shell = Shell::start(rule, target, target.sleeper(name("environment"))).await?;
    let devices =
        r#"set -e; touch "$HOME/a" /tmp/a /dev/shm/a; echo out >/dev/stdout; echo error >/dev/stderr"#;
    rule.equal("output", shell.output(devices, &[]).await?.as_str(), "out\n")?;
    let host = shell.output("hostname && hostname -i >/dev/null", &[]).await?;
    rule.equal(
        "host name, which all sessions share",
        host.trim(),
        regent_runtime::HOST_NAME,
    )?;
    if provides_user {
        let user = r#"set -e; [ -x "$SHELL" ]; id -gn >/dev/null; echo "$(whoami) $USER $LOGNAME""#;
        let expected = format!("{0} {0} {0}\n", shell.spec.user);
        rule.equal("names of the user", shell.output(user, &[]).await?, expected)?;
    }
    shell.stop(target).await
}

/// Gives a session to another user, with the widest network.
fn of_mallory(spec: StartSpec) -> StartSpec {
    StartSpec {
        network: Network::Outbound,
        user: UserName::new("mallory").expect("the name is valid"),
        user_id: UserId(spec.user_id.0 + 1),
        ..spec
    }
}

/// Running session in which a test runs scripts.
pub(super) struct Shell {
    rule: Rule,
    pub(super) runtime: Box<dyn Runtime>,
    pub(super) spec: StartSpec,
}

impl Shell {
    pub(super) async fn start(rule: Rule, target: &dyn Target, spec: StartSpec) -> Result<Self, Violation> {
        let runtime = target.open();
        rule.ok(runtime.start(&spec).await)?;
        Ok(Self { rule, runtime, spec })
    }

    async fn run(&self, script: &str, arguments: &[&str]) -> Result<(String, String, i32), Violation> {
        let command = [&["sh", "-c", script, "sh"], arguments].concat();
        end(
            self.rule,
            start(self.rule, &*self.runtime, &self.spec, &command, false).await?,
        )
        .await
    }

    pub(super) async fn succeeds(&self, script: &str, arguments: &[&str]) -> Result<bool, Violation> {
        Ok(self.run(script, arguments).await?.2 == 0)
    }

    /// Returns the output of a script that must succeed.
    pub(super) async fn output(&self, script: &str, arguments: &[&str]) -> Result<String, Violation> {
        match self.run(script, arguments).await? {
            (stdout, _, 0) => Ok(stdout),
            (_, stderr, code) => Err(self
                .rule
                .broken(format!("`{script}` exited with {code}: {stderr}"))),
        }
    }

    async fn connects(
        &self,
        target: &dyn Surroundings,
        to: &Address,
        expected: bool,
    ) -> Result<(), Violation> {
        let connected = self
            .succeeds(target.connect_script(), &[&to.0, &to.1.to_string()])
            .await?;
        let what = format!("connection from {} to {to:?}", self.spec.session);
        self.rule.equal(&what, connected, expected)
    }

    pub(super) async fn stop(self, target: &dyn Target) -> Result<(), Violation> {
        let session = self.spec.session_ref();
        self.rule.ok(self.runtime.stop(&session, GRACE).await)?;
        self.rule
            .ok(self.runtime.remove_home(self.spec.home.id, self.spec.token).await)?;
        self.rule
            .equal("leftovers", target.leftovers(&session.session).await, Vec::new())
    }
}
