//! Rule for homes that pass between containers with different users.

use regent_types::template::ManifestMount;

use super::programs::{end, start};
use super::{GRACE, Rule, Violation};
use regent_runtime::{Runtime, StartId, StartSpec};

/// Prints the owners of all entries and the mode of a private file. Then writes as the initial user of the container.
const USE: &str = r#"set -e; cd "$HOME"; umask 077
if [ -e private ]; then find . -exec stat -c %u {} + | sort -u; stat -c %a private/key; fi
mkdir -p private; echo secret >>private/key; ln -sfn /etc link; mktemp private/XXXXXX >/dev/null"#;

/// Passes one home through each way to choose a user. The user of `named_image` is a name for the id `named_id`.
/// `root` sleeps in an image without a user. The agent must allow `start-as-root`.
pub async fn check_home_users(
    runtime: &dyn Runtime,
    root: StartSpec,
    named_image: &str,
    named_id: u32,
) -> Result<(), Violation> {
    let rule = Rule("a home belongs to the user of its session, and keeps the modes of its files");
    let mut numeric = root.clone();
    numeric.container.security.run_as_user = Some(1234);
    // No image has this folder.
    numeric.container.mounts = vec![ManifestMount {
        name: "home".to_owned(),
        mount_path: "/users/me".to_owned(),
        read_only: false,
    }];
    let named = StartSpec {
        image: Some(named_image.to_owned()),
        ..root.clone()
    };
    let mut drops_root = root.clone();
    drops_root.container.security.start_as_root = Some(true);
    drops_root.env.insert("PUID".to_owned(), "1234".to_owned());

    // The last start gets files that root has written beside those of its own user.
    let starts = [
        (&numeric, 1234),
        (&root, 0),
        (&named, named_id),
        (&drops_root, 1234),
        (&numeric, 1234),
    ];
    for (revision, (spec, owner)) in (1..).zip(starts) {
        let mut spec = spec.clone();
        spec.start_id = StartId::new(1, revision);
        spec.home.may_create = revision == 1;
        rule.ok(runtime.start(&spec).await)?;
        let program = start(rule, runtime, &spec, &["sh", "-c", USE], false).await?;
        let (found, errors, code) = end(rule, program).await?;
        rule.equal(&format!("exit code in start {revision} ({errors})"), code, 0)?;
        if revision > 1 {
            rule.equal(
                &format!("owners and mode in start {revision}"),
                found,
                format!("{owner}\n600\n"),
            )?;
        }
        rule.ok(runtime.stop(&spec.session_ref(), GRACE).await)?;
    }
    Ok(())
}
