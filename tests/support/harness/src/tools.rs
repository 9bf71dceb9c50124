//! Skips tests if a tool that they need is not installed.

/// Returns whether a tool is missing, and reports the test as skipped then.
///
/// Panics instead if `REGENT_REQUIRE` lists the tool.
pub fn lacks(need: &str, is_there: bool) -> bool {
    if is_there {
        return false;
    }
    let required = std::env::var("REGENT_REQUIRE").unwrap_or_default();
    assert!(
        !required.split(',').any(|r| r.trim() == need),
        "REGENT_REQUIRE lists {need}, which is not available"
    );
    eprintln!(
        "SKIPPED: {} lacks {need}",
        std::thread::current().name().unwrap_or("this test")
    );
    true
}

/// Returns whether a program is in a folder of `PATH`.
pub fn on_path(program: &str) -> bool {
    let path = std::env::var_os("PATH").unwrap_or_default();
    std::env::split_paths(&path).any(|folder| folder.join(program).is_file())
}

/// Returns whether this user can run the sandbox of the process runtime. Does not use the code under test.
pub fn has_sandbox() -> bool {
    let script = "bwrap --unshare-all --cap-add ALL --uid 0 --ro-bind / / --proc /proc --dev /dev --size 4096 --tmpfs /tmp \
        sh -ec 'echo 0 >/proc/sys/net/ipv4/ip_unprivileged_port_start; unshare --user true' \
        && slirp4netns --version && exec 3<>/dev/net/tun && { [ $(id -u) != 0 ] || [ -w /run ]; }";
    let checked = std::process::Command::new("sh").args(["-c", script]).output();
    checked.is_ok_and(|output| output.status.success())
}
