//! Keeps the name of a session with its user, once a browser has opened it.
//!
//! The name is the origin of the session's pages. Browsers keep data, cached pages and service workers of an origin after its session
//! has ended. With that name, another user could read the former owner's data, or leave scripts for the next owner.

pub(crate) mod record;

use regent_types::UserId;

use crate::limits::MAX_ORIGINS_EACH;
use crate::outcome::Rejection;
use crate::record::{NameKind, Origin, Session};
use crate::txn::Txn;

/// Reserves the name of a session for its user. At her limit, her oldest name of the generated form makes room.
pub(super) fn reserve(txn: &mut Txn<'_>, session: &Session) -> Result<(), Rejection> {
    let state = txn.state();
    if state.origin(&session.name).is_some() || state.owner_of(session).is_none() {
        return Ok(());
    }
    let own = state.index.origins_of_user.get(&session.user_id);
    if let Some(own) = own
        && own.len() >= MAX_ORIGINS_EACH
    {
        let Some((NameKind::Generated, _, oldest)) = own.get_min().cloned() else {
            return Err(Rejection::QuotaExceeded(format!(
                "{} has opened sessions with {MAX_ORIGINS_EACH} names in browsers, which is the maximum; use one of them again",
                session.user
            )));
        };
        txn.remove_without_event::<Origin>(&oldest);
    }
    txn.put_without_event(Origin {
        name: session.name.clone(),
        user_id: session.user_id,
        first_session: session.id,
    });
    Ok(())
}

/// Frees the names of a deleted user.
pub(crate) fn release_all(txn: &mut Txn<'_>, user: UserId) {
    let own = txn.state().index.origins_of_user.get(&user).cloned();
    for (_, _, name) in own.unwrap_or_default() {
        txn.remove_without_event::<Origin>(&name);
    }
}
