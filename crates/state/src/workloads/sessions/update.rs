//! Restarts a session with its current template, and possibly with another size.
//!
//! The session keeps its id, so its name, links and guests stay, and it keeps its home. Invariant: each check of a new session
//! comes before the first change, so a refusal leaves the program running.

use std::sync::Arc;

use regent_types::Revision;
use serde::{Deserialize, Serialize};

use super::create::require_template;
use super::requests::{self, SessionOperation, wrong_state};
use super::{admission, quota, resolve};
use crate::outcome::{Applied, Rejection, check_revision};
use crate::policy::{Permission, may_use_size};
use crate::record::{Choices, Manifest, OwnProgram, Resources, Session, SessionOptions, Template, User};
use crate::txn::Txn;
use crate::workloads::homes::claim;

/// Arguments of [`Operation::UpdateSession`](crate::Operation::UpdateSession).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UpdateSession {
    /// The session, and the id for its command.
    pub request: SessionOperation,
    /// Manifest of the template with the changes of the creator.
    pub manifest: Manifest,
    /// Revision of that template. Rejected if the template has changed since.
    pub based_on: Revision,
    /// The parts of the manifest that are the creator's.
    pub program: OwnProgram,
    /// Another size.
    pub size: Option<String>,
    /// Other amounts.
    pub resources: Resources,
}

/// Applies an update.
pub(crate) fn update(txn: &mut Txn<'_>, op: &UpdateSession) -> Applied {
    let old = requests::find_target(txn, &op.request, |session| Permission::RestartSession(session))?;
    let state = txn.state();
    let owner = state
        .owner_of(&old)
        .ok_or_else(|| wrong_state(&old, "its user was deleted"))?;
    let template = require_template(txn, &old.template, owner)?;
    check_revision(template.changed, Some(op.based_on))?;

    let mut options = resolve::options(&template, owner, &choices(&old, op, &template, owner))?;
    check_same_kind(&old, &options)?;
    options.home.clone_from(&old.options.home);
    options.shared_with.clone_from(&old.options.shared_with);
    if state.quota_of(owner).disk.is_some() {
        // A quota has given the session a default limit, which must not shrink below its files.
        options.disk = options.disk.or(old.options.disk);
    }
    let mut session = Session {
        manifest: op.manifest.clone(),
        options: Arc::new(options),
        ..Session::clone(&old)
    };

    requests::require_restartable(txn, &session, &op.request)?;
    requests::require_time_left(txn, &session)?;
    let is_empty = false;
    let home = claim::select_again(state, &session, is_empty)?;
    Arc::make_mut(&mut session.options).disk = quota::check_disk(state, owner, &session, &home)?;
    let agent = requests::find_room(state, &session, &home)?;
    admission::require_startable(state, &session, Some(&agent))?;
    requests::make_room(txn, &session)?;

    requests::count_manual_restart(&mut session);
    Ok(requests::start_again(
        txn,
        session,
        home,
        agent,
        &op.request.command,
        "updated",
    ))
}

/// Returns the choices of the creator with those of the request.
fn choices(session: &Session, op: &UpdateSession, template: &Template, owner: &User) -> Choices {
    let mut chosen = session.options.chosen.clone();
    chosen.program = op.program.clone();

    // A size that the template no longer offers to the owner gives way to the default.
    let is_offered = |name: &String| {
        template
            .settings
            .sizes
            .iter()
            .any(|size| size.name == *name && may_use_size(owner, &size.groups))
    };
    if op.size.is_some() || !session.options.size.iter().all(is_offered) {
        chosen.size.clone_from(&op.size);
        chosen.resources = Resources {
            disk: chosen.resources.disk,
            ..Resources::default()
        };
    }

    let amounts = &mut chosen.resources;
    if op.resources.cpu.is_some() {
        amounts.cpu = op.resources.cpu;
        amounts.cpu_request = None;
    }
    amounts.cpu_request = op.resources.cpu_request.or(amounts.cpu_request);
    amounts.memory = op.resources.memory.or(amounts.memory);
    amounts.gpu = op.resources.gpu.or(amounts.gpu);
    amounts.disk = op.resources.disk.or(amounts.disk);
    chosen
}

/// Rejects the changes that a session cannot make.
fn check_same_kind(old: &Session, new: &SessionOptions) -> Result<(), Rejection> {
    // Secrets must not leave a locked template, and files that a user has prepared must not enter one.
    let change = if !new.may_take_files_of(&old.options) {
        "has changed `allowExec`, or was created anew"
    } else if new.exclusive != old.options.exclusive {
        "has changed `exclusive`"
    } else if new.has_persistent_home() && !old.options.has_persistent_home() {
        "now has `persistentHome`"
    } else {
        return Ok(());
    };
    Err(wrong_state(
        old,
        &format!(
            "template {} {change}, which no update can apply; create a new session, and copy the files that you need",
            old.template
        ),
    ))
}
