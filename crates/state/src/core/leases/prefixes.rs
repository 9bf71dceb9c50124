//! Reserved lease names.
//!
//! `user/NAME/...` is reserved for that user, `agent/ID` for the connections of that agent. Operators can reserve
//! further prefixes for certain users and agents; the longest matching prefix decides. A new reservation does not
//! revoke existing leases, but other candidates no longer get them.

use std::collections::BTreeSet;

use regent_types::{LeaseName, Principal, Revision, UserName};

use crate::limits::{MAX_PREFIX_HOLDERS, MAX_PREFIXES};
use crate::outcome::{Applied, Outcome, Rejection, check_limit};
use crate::policy::Permission;
use crate::record::{Agent, LeasePrefix, User};
use crate::store::tables::EventKind;
use crate::txn::Txn;

/// Reserves a prefix, or replaces the users and agents for which it is reserved.
pub(crate) fn set(
    txn: &mut Txn<'_>,
    name: &LeaseName,
    holders: &BTreeSet<Principal>,
    readers: &BTreeSet<UserName>,
) -> Applied {
    txn.authorize(Permission::ReserveLeaseNames)?;
    if ["agent/", "user/"]
        .iter()
        .any(|own| name.as_str().starts_with(own))
    {
        return Err(Rejection::invalid(
            "prefix",
            "cannot begin with agent/ or user/: these names are already reserved for that agent or user"
                .to_owned(),
        ));
    }
    for (field, count) in [("users", holders.len()), ("readers", readers.len())] {
        if count > MAX_PREFIX_HOLDERS {
            let message = format!("must have at most {MAX_PREFIX_HOLDERS} entries, not {count}");
            return Err(Rejection::invalid(field, message));
        }
    }
    for reader in readers {
        txn.state().require::<User>(reader)?;
    }
    for holder in holders {
        match holder {
            Principal::User(name) => _ = txn.state().require::<User>(name)?,
            Principal::Agent(id) => _ = txn.state().require::<Agent>(id)?,
        }
    }
    let old = txn.state().lease_prefixes().get(name);
    if old.is_none() {
        check_limit(txn.state().lease_prefixes().len(), MAX_PREFIXES, "lease prefixes")?;
    }
    let prefix = LeasePrefix {
        name: name.clone(),
        holders: holders.clone(),
        changed: Revision(0),
        readers: readers.clone(),
    };
    Ok(txn.put(EventKind::LeasePrefixSet, prefix).into())
}

/// Removes the reservation of a prefix.
pub(crate) fn delete(txn: &mut Txn<'_>, name: &LeaseName) -> Applied {
    txn.authorize(Permission::ReserveLeaseNames)?;
    txn.state().require::<LeasePrefix>(name)?;
    txn.remove::<LeasePrefix>(EventKind::LeasePrefixDeleted, name, "");
    Ok(Outcome::Done)
}

/// Removes a deleted user or agent from all reservations. The prefixes stay reserved.
pub(super) fn forget_holder(txn: &mut Txn<'_>, holder: &Principal) {
    for (_, old) in txn.state().lease_prefixes().clone() {
        let mut prefix = LeasePrefix::clone(&old);
        prefix.holders.remove(holder);
        if let Principal::User(name) = holder {
            prefix.readers.remove(name);
        }
        if prefix != *old {
            txn.put(EventKind::LeasePrefixSet, prefix);
        }
    }
}
