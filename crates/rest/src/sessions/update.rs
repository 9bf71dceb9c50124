//! Prepares the update of a session: its current template, with the image, arguments and variables of its creator.

use regent_node::api::error::{ApiError, Result, find};
use regent_node::api::validate;
use regent_node::request::{Committed, WriteRequest};
use regent_state::operation::{SessionOperation, UpdateSession};
use regent_state::record::Session;
use regent_state::{Operation, Permission};
use regent_types::session::RestartSession;

use super::custom::Customization;
use crate::templates::find_usable;

/// Proposes an update. Answers 412 if the template changes at the same time.
pub(crate) async fn propose(
    request: &WriteRequest,
    mut action: SessionOperation,
    body: RestartSession,
) -> Result<Committed> {
    if body.empty_home || body.from_save {
        return Err(ApiError::field(
            "update",
            "cannot be combined with emptyHome or fromSave; restart twice",
        ));
    }
    validate::word("size", body.size.as_deref().unwrap_or_default())?;
    let resources = validate::resources("resources", &body.resources)?;

    let view = request.api.read().await?;
    let session = find::<Session>(&view.state, &action.name)?;
    request
        .caller
        .authorize(&view.state, Permission::RestartSession(session))?;
    if session.is_deleted {
        let detail = format!("session {} was deleted; create a new session", session.name);
        return Err(ApiError::new(regent_types::Code::WrongState, detail));
    }
    // A later session of this name must not get the variables of this one.
    action.id.get_or_insert(session.id);
    let template = find_usable(&view.state, &request.caller, &session.template)?;
    let custom = Customization::for_update(session, template, body.parameters)?;
    let update = UpdateSession {
        request: action,
        manifest: custom.change(request, template)?,
        based_on: template.changed,
        program: custom.own_program(),
        size: body.size,
        resources,
    };
    drop(view);
    request.propose(Operation::UpdateSession(Box::new(update))).await
}
