//! Pagination of lists.

use std::future::Future;

use crate::Error;

/// Number of records per request of [`fetch_all`]: the most that a node returns.
const PAGE_SIZE: u32 = 1000;

/// Limits [`fetch_all`]. No cluster has this many pages, so a longer list means that the server repeats a cursor.
const MAX_PAGES: usize = 10_000;

/// A page of a list. The default is the first page.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Page {
    /// Maximum number of records: 1 to 1000 [default: 100].
    pub limit: Option<u32>,
    /// Value of `next_cursor` in the previous page [default: start with the first record].
    pub cursor: Option<String>,
}

impl Page {
    pub(crate) fn query(&self) -> Vec<(&'static str, String)> {
        let mut query = Vec::new();
        if let Some(limit) = self.limit {
            query.push(("limit", limit.to_string()));
        }
        if let Some(cursor) = &self.cursor {
            query.push(("cursor", cursor.clone()));
        }
        query
    }
}

/// Returns the records of all pages. `get` returns the records of one page and the cursor of the next page.
///
/// The pages are read one after the other, so the result may miss records that are created or deleted at the same time.
///
/// # Errors
/// The first error of `get`.
pub async fn fetch_all<T, F, A>(mut get: F) -> Result<Vec<T>, Error>
where
    F: FnMut(Page) -> A,
    A: Future<Output = Result<(Vec<T>, Option<String>), Error>>,
{
    let mut all = Vec::new();
    let mut cursor = None;
    for _ in 0..MAX_PAGES {
        let (records, next) = get(Page {
            limit: Some(PAGE_SIZE),
            cursor: cursor.take(),
        })
        .await?;
        all.extend(records);
        if next.is_none() {
            return Ok(all);
        }
        cursor = next;
    }
    Err(Error::Configuration(format!(
        "the list did not end after {MAX_PAGES} pages"
    )))
}
