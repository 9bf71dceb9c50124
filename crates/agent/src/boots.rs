//! Lists the boots under which the data folder was used, in `DATA/boots.json`.
//!
//! The cluster refuses a copy of a machine by its boot id. With this list, it also knows the later boots of that copy.

use std::path::Path;

use regent_linux::files;
use regent_types::frame::MAX_BOOTS;

/// Adds the current boot to the list, and returns the list with that boot first. Blocks.
///
/// Only logs errors, because an agent with a full disk must still start.
pub(crate) fn record(data: &Path) -> Vec<String> {
    let current = match procfs::sys::kernel::random::boot_id() {
        Ok(id) => id.trim().to_owned(),
        Err(error) => {
            tracing::warn!(%error, "failed to read the boot id; the cluster cannot tell this machine from a copy");
            return Vec::new();
        }
    };
    let file = data.join("boots.json");
    let mut boots: Vec<String> = files::read_json(&file)
        .inspect_err(|error| tracing::warn!(%error, "failed to read the list of boots; beginning a new one"))
        .unwrap_or_default()
        .unwrap_or_default();
    if boots.first() != Some(&current) {
        boots.insert(0, current);
        boots.truncate(MAX_BOOTS);
        if let Err(error) = files::write_json(&file, &boots) {
            tracing::warn!(%error, "failed to store the list of boots; retrying at the next start");
        }
    }
    boots
}
