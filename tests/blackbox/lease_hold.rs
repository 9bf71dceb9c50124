//! `regent lease hold`: a program runs only while its lease is held.
//!
//! The programs in these tests repeatedly write the time of the clock that leases use. The last write must be earlier than
//! the end of the lease's validity. Most cases share a cluster and run concurrently, each with a lease of its own.
//!
//! Prevents StreamSpace's fault 4: a disconnected leader continued while the next one was active.

use std::collections::BTreeSet;
use std::process::{Command, Stdio};
use std::time::Duration;

use regent_client::clock::boot_ms;
use regent_client::guard::validity_ms;
use regent_client::{LeaderElector, LeadershipStatus};
use regent_harness::{Dev, eventually, regent, require_namespaces, require_programs, send, timeouts};
use regent_types::LeaseName;
use rustix::process::Signal;

use crate::hold_process::{Hold, STUBBORN, UNTIL_FINISHED, wait_for_exit};
use crate::process::{Frozen, Process};

/// Default of `--ttl` in milliseconds.
const TTL: u64 = 5_000;
/// Flags of the cases in which no lease may expire.
const LONG_TTL: &[&str] = &["--ttl", "20s"];
/// Writes the time once.
const WRITE_TIME: &str = r#"read up rest < /proc/uptime; echo "$up" > "$OUT""#;
/// Number of leases that are held while the Raft leader changes.
const HOLDERS: usize = 12;

/// Waits until a lease has this many candidates.
pub(crate) async fn wait_for_candidates(dev: &Dev, name: &str, count: usize) {
    let client = dev.client();
    eventually(&format!("{count} candidates for {name}"), || async {
        let held = client.lease(&lease(name)).await.ok()?;
        (held.candidates.len() == count).then_some(())
    })
    .await;
}

fn lease(name: &str) -> LeaseName {
    LeaseName::new(name).unwrap()
}

/// Waits until none of these processes runs.
async fn wait_for_end_of_all(what: &str, processes: &BTreeSet<Process>) {
    assert!(!processes.is_empty(), "{what}: found no processes");
    eventually(what, || async {
        processes.iter().all(|process| !process.is_alive()).then_some(())
    })
    .await;
}

#[tokio::test]
async fn program_runs_only_while_its_lease_is_held() {
    let dev = Dev::single();
    tokio::join!(
        returns_exit_code_of_program(&dev),
        passes_lease_name_and_token(&dev),
        forwards_signals(&dev),
        ends_whole_process_group(&dev),
        runs_one_program_at_a_time(&dev),
        waits_for_manually_acquired_lease(&dev),
        survives_upgrade_while_waiting(&dev),
        reaps_orphans_and_spares_earlier_children(&dev),
        keeps_lease_for_at_least_the_given_time(&dev),
        survives_logout_without_temporary_directory(&dev),
    );
}

#[tokio::test]
#[ignore = "has short timeouts"]
async fn program_ends_before_its_lease_expires() {
    let dev = Dev::single();
    let second = Dev::single();
    tokio::join!(
        stops_program_without_renewals(second),
        stops_program_after_losing_the_lease(&dev),
        stops_program_if_hold_is_frozen(&dev),
    );
}

#[tokio::test]
#[ignore = "needs root"]
async fn pid_namespaces_leave_no_process_behind() {
    require_namespaces();
    let dev = Dev::single();
    tokio::join!(reaps_orphans_as_process_1(&dev), pid_namespace_ends_daemons(&dev));
}

/// Machines with different clocks ran the same cron job one after the other.
async fn keeps_lease_for_at_least_the_given_time(dev: &Dev) {
    let mut hold = Hold::start(
        dev,
        "cron",
        &["--at-least", "1h", "--ttl", "20s"],
        &["sh", "-c", r#"echo $$ > "$OUT""#],
    );
    let program: u32 = hold.wait_for_output().await.trim().parse().unwrap();
    eventually("the end of the program", || async {
        Process::of(program)
            .is_none_or(|process| !process.is_alive())
            .then_some(())
    })
    .await;
    let mut other = Hold::start(dev, "cron", &["--wait", "0"], &["true"]);
    assert_eq!(other.exit_code().await, 123);
    send(hold.pid(), Signal::TERM);
    assert_eq!(hold.exit_code().await, 0);
    assert!(dev.client().lease(&lease("cron")).await.is_err());
}

async fn survives_logout_without_temporary_directory(dev: &Dev) {
    let script = r#"trap '' HUP; TMPDIR=/nowhere "$0" lease hold logout --ttl 20s -- sh -c '
        echo $PPID > "$OUT"; while [ ! -e "$OUT.go" ]; do sleep 0.02; done; exit 7'"#;
    let mut hold = Hold::start(dev, "logout-outer", LONG_TTL, &["sh", "-c", script, regent()]);
    hold.wait_for_output().await;
    for process in hold.descendants() {
        send(process.pid, Signal::HUP);
    }
    hold.finish_program();
    assert_eq!(hold.exit_code().await, 7, "{}", hold.errors());
}

async fn returns_exit_code_of_program(dev: &Dev) {
    let client = dev.client();
    for (program, code) in [
        (&["true"][..], 0),
        (&["sh", "-c", "exit 77"], 77),
        (&["sh", "-c", "kill -9 $$"], 128 + 9),
        (&["sh", "-c", "kill -TERM $$"], 128 + 15),
        (&["/nowhere/to/be/found"], 127),
        (&["no-such-program-of-this-name"], 127),
        (&["/"], 126),
        (&["/etc/passwd"], 126),
    ] {
        let mut hold = Hold::start(dev, "codes", LONG_TTL, program);
        assert_eq!(hold.exit_code().await, code, "{program:?}: {}", hold.errors());
        let held = client.lease(&lease("codes")).await;
        assert!(
            held.is_err(),
            "the lease is still held after {program:?}: {held:?}"
        );
    }
}

async fn passes_lease_name_and_token(dev: &Dev) {
    let script = r#"echo "$REGENT_LEASE_NAME $REGENT_LEASE_TOKEN $$ $(cut -d ' ' -f 5 /proc/$$/stat)" > "$OUT"; sleep 600"#;
    let mut hold = Hold::start(
        dev,
        "jobs/nightly",
        &["--holder", "me", "--ttl", "20s"],
        &["sh", "-c", script],
    );
    let written = hold.wait_for_output().await;
    let held = dev.client().lease(&lease("jobs/nightly")).await.unwrap();
    let [name, token, pid, group] = written.split_whitespace().collect::<Vec<_>>()[..] else {
        panic!("{written}");
    };
    assert_eq!((name, token), ("jobs/nightly", held.token.to_string().as_str()));
    assert_eq!((held.holder.as_str(), held.ttl_ms), ("me", 20_000));
    assert_eq!(pid, group, "the program leads its process group");
    let processes = hold.descendants();
    send(hold.pid(), Signal::TERM);
    assert_eq!(hold.exit_code().await, 128 + 15);
    wait_for_end_of_all("the program to end", &processes).await;
}

async fn forwards_signals(dev: &Dev) {
    let script = r#"trap 'echo got >> "$OUT"; exit 3' USR1; trap 'echo once >> "$OUT"' USR2; echo ready >> "$OUT"
        while :; do sleep 0.05; done"#;
    let mut hold = Hold::start(dev, "signals", LONG_TTL, &["sh", "-c", script]);
    hold.wait_for_output().await;
    send(hold.pid(), Signal::USR2);
    eventually("the first signal", || async {
        hold.output().contains("once").then_some(())
    })
    .await;
    send(hold.pid(), Signal::USR1);
    assert_eq!(hold.exit_code().await, 3);
    assert_eq!(hold.output(), "ready\nonce\ngot\n");
    // A service manager sends a signal to all processes. The exit code must still be that of the program.
    let polite = r#"trap 'sleep 0.2; exit 9' TERM; echo ready >> "$OUT"; while :; do sleep 0.05; done"#;
    let mut hold = Hold::start(dev, "signals", LONG_TTL, &["sh", "-c", polite]);
    hold.wait_for_output().await;
    for process in hold.descendants() {
        send(process.pid, Signal::TERM);
    }
    send(hold.pid(), Signal::TERM);
    assert_eq!(hold.exit_code().await, 9, "{}", hold.errors());
}

async fn ends_whole_process_group(dev: &Dev) {
    // One process ends on SIGTERM, one ignores it, and one is stopped. The script ignores SIGHUP, which the kernel sends to
    // an orphaned group with a stopped process and which would end them too.
    let script = r#"
        trap '' HUP
        sleep 600 &
        ( trap '' TERM; while :; do sleep 0.05; done ) &
        sleep 600 & kill -STOP $!
        echo ready > "$OUT"; while [ ! -e "$OUT.go" ]; do sleep 0.05; done; exit 5"#;
    let mut hold = Hold::start(dev, "group", LONG_TTL, &["sh", "-c", script]);
    hold.wait_for_output().await;
    let processes = hold.descendants();
    assert!(processes.len() >= 4, "{processes:?}");
    hold.finish_program();
    assert_eq!(hold.exit_code().await, 5);
    let remaining: Vec<_> = processes.iter().filter(|process| process.is_alive()).collect();
    assert!(remaining.is_empty(), "still running after hold: {remaining:?}");
    assert!(dev.client().lease(&lease("group")).await.is_err());
}

/// In a container `hold` is process 1 and the parent of all orphans. Zombies accumulated there.
async fn reaps_orphans_as_process_1(dev: &Dev) {
    let isolated = ["--pid", "--fork", "--kill-child", "--mount-proc", "--"];
    let program = r"
        (sh -c 'echo $$ > $OUT' &)
        until [ -s $OUT ]; do sleep 0.01; done
        while [ -e /proc/$(cat $OUT) ]; do sleep 0.01; done
        exit 7";
    let mut hold = Command::new("unshare");
    hold.args(isolated).arg(regent());
    hold.args(["lease", "hold", "orphans", "--", "sh", "-c", program])
        .env("REGENT_URL", &dev.file.nodes[0].http)
        .env("REGENT_TOKEN", &dev.file.admin_token)
        .env("OUT", dev.path().join("orphans"))
        .stdin(Stdio::null());
    assert_eq!(wait_for_exit(&mut hold.spawn().unwrap()).await.code(), Some(7));
}

async fn runs_one_program_at_a_time(dev: &Dev) {
    let mut first = Hold::start(dev, "queue", LONG_TTL, &["sh", "-c", UNTIL_FINISHED]);
    first.wait_for_output().await;
    // A candidate that stops waiting does not run its program and leaves the queue.
    for wait in ["0", "100ms"] {
        let mut second = Hold::start(dev, "queue", &["--wait", wait], &["sh", "-c", r#"echo > "$OUT""#]);
        assert_eq!(second.exit_code().await, 123);
        assert!(second.errors().contains("lease_held"), "{}", second.errors());
        assert!(!second.out.exists());
    }
    let mut second = Hold::start(dev, "queue", LONG_TTL, &["true"]);
    wait_for_candidates(dev, "queue", 1).await;
    send(second.pid(), Signal::TERM);
    assert_eq!(second.exit_code().await, 128 + 15);
    wait_for_candidates(dev, "queue", 0).await;

    let mut second = Hold::start(dev, "queue", LONG_TTL, &["sh", "-c", UNTIL_FINISHED]);
    wait_for_candidates(dev, "queue", 1).await;
    assert!(!second.out.exists());
    first.finish_program();
    assert_eq!(first.exit_code().await, 0);
    second.wait_for_output().await;
    second.finish_program();
    assert_eq!(second.exit_code().await, 0);
    assert!(
        second.first_write() >= first.last_write(),
        "the programs ran at the same time"
    );

    let mut unreachable = regent_harness::regent_command()
        .args(["lease", "hold", "l", "--wait", "0", "--", "true"])
        .env("REGENT_URL", "http://127.0.0.1:1")
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    assert_eq!(wait_for_exit(&mut unreachable).await.code(), Some(125));
}

async fn waits_for_manually_acquired_lease(dev: &Dev) {
    let (code, _, errors) = dev.cli(&["lease", "acquire", "hand", "--holder", "a", "--ttl", "60s"]);
    assert_eq!(code, 0, "{errors}");
    let mut waiting = Command::new(regent())
        .args([
            "lease", "acquire", "hand", "--holder", "c", "--ttl", "60s", "--wait", "60s",
        ])
        .env("REGENT_URL", &dev.file.nodes[0].http)
        .env("REGENT_TOKEN", &dev.file.admin_token)
        .stdout(Stdio::null())
        .spawn()
        .unwrap();
    wait_for_candidates(dev, "hand", 1).await;
    dev.assert_table(&["lease", "get", "hand"], &["CANDIDATES"], &["a", "1"]);
    dev.cli_output(&["lease", "force-release", "hand", "--now", "--reason", "of a test"]);
    assert_eq!(wait_for_exit(&mut waiting).await.code(), Some(0));
    // The lease must be confirmed: without a confirmation, it is taken back earlier than this.
    let end = boot_ms() + 4_000;
    while boot_ms() < end {
        let held = dev.client().lease(&lease("hand")).await.unwrap();
        assert_eq!(held.holder, "c");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

/// A package upgrade replaces the executable. `hold` then failed to start its watchdog and exited with 125.
async fn survives_upgrade_while_waiting(dev: &Dev) {
    dev.cli_output(&["lease", "acquire", "upgrade", "--holder", "a", "--ttl", "60s"]);
    // Beside the build, because the temporary folder may forbid programs.
    let folder = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let executable = folder.path().join("upgraded-regent");
    // In another process: processes that other tests start could otherwise inherit the file while it is written.
    let copied = Command::new("sh")
        .args(["-c", r#"ln "$0" "$1" 2> /dev/null || cp "$0" "$1""#, regent()])
        .arg(&executable)
        .status();
    assert!(copied.unwrap().success());
    let mut hold = Hold::start_executable(
        &executable,
        dev,
        &[0],
        "upgrade",
        LONG_TTL,
        &["sh", "-c", "exit 7"],
    );
    wait_for_candidates(dev, "upgrade", 1).await;
    // The new version may not understand the arguments of the old one.
    let new_version = executable.with_extension("new");
    std::fs::write(&new_version, "another version").unwrap();
    std::fs::rename(&new_version, &executable).unwrap();
    dev.cli_output(&["lease", "force-release", "upgrade", "--now"]);
    assert_eq!(hold.exit_code().await, 7, "{}", hold.errors());
}

async fn stops_program_after_losing_the_lease(dev: &Dev) {
    let client = dev.client();
    let mut hold = Hold::start(dev, "lost", &[], &["sh", "-c", STUBBORN]);
    hold.wait_for_output().await;
    let processes = hold.descendants();
    // The next program started immediately after a forced release, while the first one still ran.
    let mut next = Hold::start(dev, "lost", &[], &["sh", "-c", WRITE_TIME]);
    wait_for_candidates(dev, "lost", 1).await;
    let reason = Some("maintenance");
    let revoked = client.force_release_lease(&lease("lost"), reason).await.unwrap();
    assert!(revoked.revoked);
    assert_eq!(revoked.ttl_ms, TTL);
    assert!(client.verify_lease(&revoked.name, revoked.token).await.is_err());
    // The last renewal was sent earlier than this.
    let valid_until = boot_ms() + validity_ms(TTL);
    assert_eq!(hold.exit_code().await, 124);
    assert!(hold.errors().contains("lost"), "{}", hold.errors());
    wait_for_end_of_all("the program to end", &processes).await;
    assert!(hold.last_write() < valid_until);
    assert_eq!(next.exit_code().await, 0, "{}", next.errors());
    assert!(next.first_write() > hold.last_write(), "the programs overlapped");
    // A program that handles SIGTERM has time to shut down.
    let polite =
        r#"trap 'echo bye >> "$OUT"; exit 0' TERM; echo ready >> "$OUT"; while :; do sleep 0.05; done"#;
    let mut hold = Hold::start(dev, "lost", &[], &["sh", "-c", polite]);
    hold.wait_for_output().await;
    client.force_release_lease(&lease("lost"), None).await.unwrap();
    assert_eq!(hold.exit_code().await, 124);
    assert_eq!(hold.output(), "ready\nbye\n");
}

async fn stops_program_if_hold_is_frozen(dev: &Dev) {
    let mut hold = Hold::start(dev, "frozen", &[], &["sh", "-c", STUBBORN]);
    hold.wait_for_output().await;
    let program = without_watchdog(hold.descendants());
    let frozen_at = boot_ms();
    let frozen = Frozen::new(hold.pid());
    wait_for_end_of_all("the program to end while hold is frozen", &program).await;
    let last = hold.last_write();
    assert!(last < frozen_at + validity_ms(TTL), "{last} {frozen_at}");
    eventually("the lease to expire", || async {
        dev.client().lease(&lease("frozen")).await.is_err().then_some(())
    })
    .await;
    drop(frozen);
    assert_eq!(hold.exit_code().await, 124, "{}", hold.errors());
}

/// The watchdog inherits the orphans of the program. A script that ends with `exec` passes its own children on to `hold`.
async fn reaps_orphans_and_spares_earlier_children(dev: &Dev) {
    let inner = r#"(sh -c 'echo $$ > "$OUT.orphan"' &)
        until [ -s "$OUT.orphan" ]; do sleep 0.01; done
        while [ -e "/proc/$(cat "$OUT.orphan")" ]; do sleep 0.01; done"#;
    let outer = r#"sleep 600 & echo $! > "$OUT"; exec "$0" lease hold inner --ttl 20s -- sh -c "$1""#;
    let script = r#"sh -c "$1" "$0" "$2" && kill "$(cat "$OUT")""#;
    let mut hold = Hold::start(
        dev,
        "outer",
        LONG_TTL,
        &["sh", "-c", script, regent(), outer, inner],
    );
    assert_eq!(hold.exit_code().await, 0, "{}", hold.errors());
}

async fn pid_namespace_ends_daemons(dev: &Dev) {
    let flags = ["--pid-namespace"];
    for (program, code) in [("exit $(($$ + 40))", 42), ("kill -TERM $$", 128 + 15)] {
        let mut hold = Hold::start(dev, "namespace", &flags, &["sh", "-c", program]);
        assert_eq!(hold.exit_code().await, code, "{}", hold.errors());
    }
    let mut missing = Hold::start(dev, "namespace", &flags, &["/nowhere"]);
    assert_eq!(missing.exit_code().await, 127, "{}", missing.errors());
    // `timeout` creates a process group. The child of the second program outlives it.
    let cleans_up =
        r#"trap 'echo cleaned >> "$OUT"; exit' TERM; echo ready > "$OUT"; while :; do sleep 0.02; done"#;
    for program in [
        &["timeout", "600", "sh", "-c", cleans_up][..],
        &["sh", "-c", r#"setsid sh -c "$0" & wait"#, cleans_up],
    ] {
        let mut hold = Hold::start(dev, "namespace", &flags, program);
        hold.wait_for_output().await;
        send(hold.pid(), Signal::TERM);
        hold.exit_code().await;
        assert!(hold.wait_for_output().await.contains("cleaned"), "{program:?}");
    }
    let daemon = r#"setsid sh -c 'echo ready > "$OUT"; exec sleep 600' & wait"#;
    let hold = Hold::start(dev, "namespace", &flags, &["sh", "-c", daemon]);
    hold.wait_for_output().await;
    let processes = hold.descendants();
    let _frozen = [Frozen::new(hold.pid()), Frozen::new(watchdog(&processes).pid)];
    wait_for_end_of_all("the daemon to end", &processes).await;
}

#[tokio::test]
#[ignore = "needs script"]
async fn program_reads_from_the_terminal() {
    require_programs(&["script"]);
    let dev = Dev::single();
    let out = dev.path().join("terminal");
    let inner = format!(
        r#"{} lease hold tty -- sh -c 'read a; echo "program $a" >> "$OUT"'; read b; echo "script $b" >> "$OUT""#,
        regent()
    );
    let mut script = Command::new("script")
        .args(["-qec", &inner, "/dev/null"])
        .env("SHELL", "/bin/sh")
        .env("REGENT_URL", &dev.file.nodes[0].http)
        .env("REGENT_TOKEN", &dev.file.admin_token)
        .env("OUT", &out)
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .spawn()
        .unwrap();
    let mut keyboard = script.stdin.take().unwrap();
    let text = || std::fs::read_to_string(&out).unwrap_or_default();
    for (line, reader) in [("one", "program one\n"), ("two", "script two\n")] {
        std::io::Write::write_all(&mut keyboard, format!("{line}\n").as_bytes()).unwrap();
        eventually(reader, || async { text().contains(reader).then_some(()) }).await;
    }
    drop(keyboard);
    wait_for_exit(&mut script).await;
}

/// The watchdog stops the program before the lease expires. If the watchdog is frozen, the kernel does it.
async fn stops_program_without_renewals(mut dev: Dev) {
    let mut plain = Hold::start(&dev, "plain", &[], &["sh", "-c", STUBBORN]);
    let mut alone = Hold::start(&dev, "alone", &[], &["sh", "-c", STUBBORN]);
    plain.wait_for_output().await;
    alone.wait_for_output().await;
    let (processes, program) = (plain.descendants(), without_watchdog(alone.descendants()));
    dev.kill_node(0);
    let valid_until = boot_ms() + validity_ms(TTL);
    // Only after the last renewal. A watchdog that misses one ends while the lease is valid, which has another exit code.
    alone.wait_for_more_output().await;
    let frozen = Frozen::new(watchdog(&alone.descendants()).pid);
    wait_for_end_of_all("the program to end", &processes).await;
    let last = plain.last_write();
    assert!(last < valid_until, "{last} {valid_until}");
    wait_for_end_of_all("the program to end while the watchdog is frozen", &program).await;
    drop(frozen);
    assert_eq!(plain.exit_code().await, 124, "{}", plain.errors());
    assert_eq!(alone.exit_code().await, 124, "{}", alone.errors());
}

/// A failure of the Raft leader must not end leases or change the order of candidates. Many leases are held, because
/// unanswered renewals to a frozen leader must not delay renewals at the next one.
#[tokio::test]
#[ignore = "has short timeouts"]
async fn leases_and_candidates_survive_a_leader_failure() {
    let mut dev = Dev::start_with(timeouts::SHORT);
    let client = dev.client();
    let electors = (0..HOLDERS).map(|number| {
        let elector = LeaderElector::new(client.clone(), lease(&format!("held-{number}")), "me");
        async move { elector.campaign().await.unwrap() }
    });
    let held = futures::future::join_all(electors).await;
    let mut first = Hold::start(&dev, "l", &[], &["sh", "-c", UNTIL_FINISHED]);
    first.wait_for_output().await;

    let former = dev.leader().await;
    let frozen = Frozen::new(dev.file.nodes[former].pid);
    runs_longer_than_the_ttl(&first).await;
    drop(frozen);
    let leader = eventually("the former leader to follow a new one", || async {
        let leader = dev.client_of(former).cluster().await.ok()?.leader?;
        let index = dev.file.nodes.iter().position(|node| node.id == leader)?;
        (index != former).then_some(index)
    })
    .await;

    let others = [(leader + 1) % 3, (leader + 2) % 3];
    let all = [leader, others[0], others[1]];
    let watched = dev.path().join("watch");
    let urls = all.map(|node| dev.file.nodes[node].http.as_str());
    let mut watch = Command::new(regent())
        .args(["lease", "watch", "l"])
        .env("REGENT_URL", urls.join(","))
        .env("REGENT_TOKEN", &dev.file.admin_token)
        .stdout(std::fs::File::create(&watched).unwrap())
        .spawn()
        .unwrap();
    let shown = || {
        let text = std::fs::read_to_string(&watched).unwrap();
        let words = text.lines().filter_map(|line| line.split_whitespace().nth(1));
        let mut words: Vec<String> = words.map(str::to_owned).collect();
        // The state is repeated after each reconnection.
        words.dedup();
        words
    };
    eventually("the first line", || async { (shown() == ["held"]).then_some(()) }).await;
    // The second program waits at the leader, the third at another node.
    let mut second = Hold::start_at(&dev, &all, "l", &[], &["sh", "-c", UNTIL_FINISHED]);
    wait_for_candidates(&dev, "l", 1).await;
    let mut third = Hold::start_at(&dev, &others, "l", &[], &["sh", "-c", UNTIL_FINISHED]);
    wait_for_candidates(&dev, "l", 2).await;
    dev.kill_node(leader);
    runs_longer_than_the_ttl(&first).await;
    wait_for_candidates(&dev, "l", 2).await;
    for leadership in &held {
        let status = leadership.changes().borrow().clone();
        assert!(
            !matches!(status, LeadershipStatus::Lost(_)),
            "{}: {status:?}",
            leadership.lease()
        );
    }

    for hold in [&mut first, &mut second, &mut third] {
        hold.wait_for_output().await;
        hold.finish_program();
        assert_eq!(hold.exit_code().await, 0, "{}", hold.errors());
    }
    assert!(
        first.last_write() <= second.first_write(),
        "the second program started too early"
    );
    assert!(
        second.last_write() <= third.first_write(),
        "the third program started too early"
    );
    let states = ["held", "free", "held", "free", "held", "free"];
    eventually("all states of the lease", || async {
        (shown() == states).then_some(())
    })
    .await;
    watch.kill().unwrap();
    watch.wait().unwrap();
}

/// Checks that a program continues for longer than the TTL, and for longer than the queue keeps candidates without a
/// connection.
async fn runs_longer_than_the_ttl(hold: &Hold) {
    let end = boot_ms() + TTL + 1_000;
    while boot_ms() < end {
        hold.wait_for_more_output().await;
    }
}

fn is_watchdog(process: &Process) -> bool {
    crate::process::command_line(process.pid).contains("internal watchdog")
}

pub(crate) fn watchdog(processes: &BTreeSet<Process>) -> Process {
    *processes
        .iter()
        .find(|process| is_watchdog(process))
        .expect("the watchdog runs")
}

fn without_watchdog(processes: BTreeSet<Process>) -> BTreeSet<Process> {
    processes
        .into_iter()
        .filter(|process| !is_watchdog(process))
        .collect()
}
