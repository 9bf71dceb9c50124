//! Decides whether `regent dev` keeps its temporary directory for the homes in it.
//!
//! Invariant: the directory is deleted only if no persistent home has files or snapshots. In doubt, it stays.

use std::path::Path;
use std::time::Duration;

use futures::future::join_all;
use regent_client::{Client, Consistency};
use regent_types::home::{Home, HomeState};

use super::files::{DataFolder, DevFile};
use crate::agent::config::RuntimeKind;

/// Timeout of the answer of a node, which the user may have killed or frozen.
const LIST_TIMEOUT: Duration = Duration::from_secs(3);

/// Returns the homes that any node knows, or `None` if no node answers. Needs no quorum.
pub(super) async fn list(file: &DevFile) -> Option<Vec<Home>> {
    let requests = file.nodes.iter().map(|node| async {
        let client = Client::new([&node.http], Some(file.admin_token.clone())).ok()?;
        let client = client
            .with_consistency(Consistency::Stale)
            .with_timeout(LIST_TIMEOUT);
        // The client would repeat its request to a killed node until the timeout.
        client.connect(&node.http, LIST_TIMEOUT).await.ok()?;
        client.all_homes(None, None).await.ok()
    });
    let lists: Vec<_> = join_all(requests).await.into_iter().flatten().collect();
    (!lists.is_empty()).then(|| lists.concat())
}

/// Returns whether a persistent home has files or snapshots, or may have them.
pub(super) fn have_content(
    homes: Option<&[Home]>,
    file: &DevFile,
    folder: &DataFolder,
    runtime: RuntimeKind,
) -> bool {
    let Some(homes) = homes else {
        return true;
    };
    let has_files = |home: &Home| {
        // Only a container could look into a volume.
        if runtime != RuntimeKind::Process {
            return true;
        }
        let agents = file.agents.iter().map(|agent| folder.agent_data(&agent.id));
        let copies: Vec<_> = agents
            .flat_map(|data| regent_runtime_process::persistent_homes(&data, home.id))
            .collect();
        // A home without a folder can have its files in a save.
        if copies.is_empty() {
            return home.saves.saved_at.is_some();
        }
        let is_empty = |copy: &Path| copy.read_dir().is_ok_and(|mut entries| entries.next().is_none());
        !copies.iter().all(|copy| is_empty(copy))
    };
    homes
        .iter()
        .filter(|home| home.state == HomeState::Persistent)
        .any(|home| !home.saves.snapshots.is_empty() || has_files(home))
}

/// Returns a note with the command line of this process, for the directory that was kept.
pub(super) fn how_to_resume(data: &Path) -> String {
    let words = std::env::args_os().chain(["--data".into(), data.into()]);
    let words: Vec<_> = words.map(|word| for_shell(&word.to_string_lossy())).collect();
    format!(
        "kept {} for its persistent homes, until you or the machine's cleanup of temporary files delete it. To resume:\n{}",
        data.display(),
        words.join(" ")
    )
}

fn for_shell(word: &str) -> String {
    if word
        .chars()
        .all(|c| c.is_ascii_alphanumeric() || "/._-=:,".contains(c))
    {
        return word.to_owned();
    }
    format!("'{}'", word.replace('\'', r"'\''"))
}
