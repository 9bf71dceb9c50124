//! Result of a workload.

use crate::load::LoadResult;
use crate::measure::Values;

/// Result of a workload for one of its rows.
pub(crate) struct RowResult {
    /// Index in [`super::Work::rows`].
    pub(crate) row: usize,
    pub(crate) values: Values,
    pub(crate) failure: Option<String>,
}

impl RowResult {
    /// Creates the result of one kind of request. Its row has the same number.
    pub(super) fn new(kind: usize, seen: &LoadResult) -> Self {
        Self {
            row: kind,
            values: seen.values(kind),
            failure: seen.failure.clone(),
        }
    }
}
