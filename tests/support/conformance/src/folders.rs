//! Rules for shared folders.

use std::future::pending;

use regent_types::{UserId, UserName};

use super::isolation::Shell;
use super::{Rule, Target, Violation, name};
use regent_runtime::disk::DiskTarget;
use regent_runtime::folders::open_files;
use regent_runtime::{FolderMount, RuntimeError, StartSpec};

const PATH: &str = "/shared/team";
/// Size of the file `large` that [`CREATE`] writes.
const LARGE_BYTES: u64 = 4 << 20;

/// Creates files in all usual ways, a setuid program, and a link to a private file.
const CREATE: &str = r#"set -e; cd "$HOME"; umask 022
mkdir -p tree/inner; for file in copied kept moved tree/inner/file private; do echo alice >$file; done
echo alice >"$1/echoed"; mkdir "$1/made"; cp copied "$1"; cp -a kept "$1"; mv moved "$1"; tar c tree | tar x -C "$1"
file=$(mktemp "$1/XXXXXX"); echo alice >"$file"; mv "$file" "$1/renamed"
chmod 600 private; ln -s "$HOME/private" "$1/link"
touch "$1/program"; chmod 4755 "$1/program"
dd if=/dev/urandom of="$1/large" bs=1024 count=4096"#;
const EDIT: &str = r#"set -e; cd "$1"
for file in echoed made/new copied kept moved tree/inner/file tree/new renamed; do echo bob >>$file; done"#;

/// Returns a session of a user with this Regent id and Unix id, which can write to `source` at `/shared/team`.
pub fn folder_writer(target: &dyn Target, user: &str, id: u32, source: &str) -> StartSpec {
    let mut spec = target.sleeper(name(user));
    spec.user = UserName::new(user).expect("the name is valid");
    spec.user_id = UserId(id.into());
    spec.container.security.run_as_user = Some(id);
    spec.folders = vec![FolderMount {
        name: "team".to_owned(),
        source: source.to_owned(),
        mount_path: PATH.to_owned(),
        is_writable: true,
    }];
    spec
}

/// Tests two agents that share the folder or claim `source`. It may contain a mount named `inner`.
pub async fn check_folders(first: &dyn Target, second: &dyn Target, source: &str) -> Result<(), Violation> {
    let rule =
        Rule("writers of a shared folder can edit each other's files, and other users can only read them");
    let alice = Shell::start(rule, first, folder_writer(first, "alice", 2001, source)).await?;
    let bob = Shell::start(rule, second, folder_writer(second, "bob", 2002, source)).await?;
    alice.output(CREATE, &[PATH]).await?;
    // Only the sandboxes of an agent without root have the same id.
    let has_same_id = alice.output("id -u", &[]).await? == bob.output("id -u", &[]).await?;
    let can_edit = bob.succeeds(r#"true >>"$1/renamed""#, &[PATH]).await?;
    rule.equal("access before the files are opened", can_edit, has_same_id)?;

    let spec = &alice.spec;
    let opened = open_files(
        &*alice.runtime,
        &spec.session,
        spec.start_id,
        &spec.folders,
        pending(),
    );
    rule.equal("result of opening the files", opened.await, Ok(()))?;
    bob.output(EDIT, &[PATH]).await?;
    let modes = alice
        .output(r#"stat -c %a "$HOME/private" "$1/program""#, &[PATH])
        .await?;
    rule.equal(
        "modes of a linked and a setuid file",
        modes.as_str(),
        "600\n777\n",
    )?;

    let measured = DiskTarget {
        session: spec.session.clone(),
        start_id: spec.start_id,
        home: spec.home.id,
    };
    let usage = rule.ok(alice.runtime.disk_usage(&measured).await)?;
    rule.that("the folder is not counted", usage.total.bytes < LARGE_BYTES)?;
    let home = alice.output(r#"printf %s "$HOME""#, &[]).await?;
    alice.stop(first).await?;
    bob.stop(second).await?;

    reader(rule, first, source).await?;
    refusals(first, source, &home).await
}

async fn reader(rule: Rule, target: &dyn Target, source: &str) -> Result<(), Violation> {
    let mut spec = folder_writer(target, "carol", 2003, source);
    spec.folders[0].is_writable = false;
    let carol = Shell::start(rule, target, spec).await?;
    let content = carol.output(r#"cat "$1/renamed""#, &[PATH]).await?;
    rule.equal("content", content.as_str(), "alice\nbob\n")?;
    for attempt in [
        "echo carol >>renamed",
        "rm -f renamed",
        "mkdir -p inner/new",
        r#"command -v mount && { mount -o remount,bind,rw "$1" 2>/dev/null; touch new; }"#,
    ] {
        let script = format!(r#"cd "$1"; ({attempt}) 2>&1; true"#);
        let output = carol.output(&script, &[PATH]).await?;
        rule.that(
            &format!("`{attempt}` fails: {output}"),
            output.contains("Read-only"),
        )?;
    }
    carol.stop(target).await
}

async fn refusals(target: &dyn Target, source: &str, home: &str) -> Result<(), Violation> {
    let rule = Rule("a start fails if its folder is missing, or overlaps its home");
    let runtime = target.open();
    let names_folder = |error: &RuntimeError| error.to_string().contains("folder team");
    let missing = folder_writer(target, "dave", 2004, &format!("{source}-missing"));
    rule.refused("missing folder", runtime.start(&missing).await, names_folder)?;
    for path in [
        format!("{home}/team"),
        format!("/shared/..{home}"),
        "/".to_owned(),
    ] {
        let mut spec = folder_writer(target, "alice", 2001, source);
        spec.folders[0].mount_path.clone_from(&path);
        rule.refused(&path, runtime.start(&spec).await, names_folder)?;
    }
    Ok(())
}
