//! Keeps a restored log from giving a home back to its former owner.
//!
//! The revision of `home assign` works like a fencing token: starts and jobs carry it, and the home remembers the highest one.
//! Revisions after a restore are higher than all earlier ones, so another assignment opens the home again.

use std::cmp::Ordering;

use regent_runtime::stamps::HomeStamp;
use regent_runtime::{Runtime, RuntimeError};
use regent_types::{HomeId, Revision};

/// Fails if the home was used under a later assignment. Otherwise records this one.
pub(crate) async fn admit(
    runtime: &dyn Runtime,
    home: HomeId,
    assignment: Revision,
) -> Result<(), RuntimeError> {
    match assignment.cmp(&runtime.home_stamp(home, HomeStamp::Assignment).await?) {
        Ordering::Less => Err(RuntimeError::StaleAssignment { home }),
        Ordering::Equal => Ok(()),
        Ordering::Greater => {
            runtime
                .raise_home_stamp(home, HomeStamp::Assignment, assignment)
                .await
        }
    }
}
