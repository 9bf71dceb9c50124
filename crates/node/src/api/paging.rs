//! Splits lists into pages.
//!
//! A cursor is opaque to clients. It contains the name of the list, the last key of the previous page, and the total
//! number of records. The next page therefore starts after that key, on any node and even if records were deleted, and
//! only the first page has to count the records.

use std::ops::{Bound, RangeBounds};

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;

use super::error::{ApiError, Result};

/// Default page size.
const DEFAULT_LIMIT: usize = 100;
/// Maximum page size, which bounds the cost of one response.
pub(crate) const MAX_LIMIT: usize = 1_000;
/// Bytes of stored texts, such as payloads, at which a page ends before its limit.
const MAX_PAGE_BYTES: u64 = 2 << 20;
/// Maximum length of a key in bytes. The longest key is a lease name: 200 characters of up to four bytes.
const MAX_KEY_BYTES: usize = 1_024;

/// Defines the query of a list: its filters, followed by the parameters that all lists have.
///
/// A macro, because serde cannot reject unknown parameters beside a flattened struct.
#[macro_export]
macro_rules! list_query {
    ($(#[$attribute:meta])* $visibility:vis struct $name:ident { $($filters:tt)* }) => {
        $(#[$attribute])*
        #[derive(Debug, serde::Deserialize, utoipa::IntoParams)]
        #[serde(deny_unknown_fields)]
        #[into_params(parameter_in = Query)]
        $visibility struct $name {
            $($filters)*
            /// Maximum number of records per page: 1 to 1000 [default: 100].
            #[param(minimum = 1, maximum = 1000)]
            limit: Option<usize>,
            /// `nextCursor` of the previous page.
            cursor: Option<String>,
            /// `linearizable` (default) sees every write acknowledged before the request. `stale` reads the state of this node,
            /// even without a quorum.
            #[serde(default)]
            #[param(inline)]
            consistency: $crate::api::query::Consistency,
            /// Minimum revision to read, such as the `X-Regent-Index` of an earlier response.
            #[param(value_type = Option<u64>)]
            min_index: Option<regent_types::Revision>,
        }

        impl $name {
            /// Returns the requested page. `list` is the name of the list, such as `users`.
            pub fn page(&self, list: &'static str) -> $crate::api::error::Result<$crate::api::paging::Page> {
                $crate::api::paging::Page::new(list, self.limit, self.cursor.as_deref())
            }

            /// Returns the requested consistency.
            pub fn read(&self) -> $crate::api::query::Read {
                $crate::api::query::Read { consistency: self.consistency, min_index: self.min_index }
            }
        }
    };
}

list_query! {
    /// Query parameters of a list without filters.
    pub struct PageQuery {}
}

/// The requested page of a list.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Page {
    list: &'static str,
    limit: usize,
    after: Option<Cursor>,
}

/// Position after a page.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Cursor {
    total: u64,
    key: String,
}

/// Range of the keys from the start of a page.
pub type Keys<'a> = (Bound<&'a str>, Bound<&'a str>);

/// Returns whether the range contains the key.
pub fn contains(keys: Keys<'_>, key: &str) -> bool {
    RangeBounds::<str>::contains(&keys, key)
}

impl Page {
    /// Returns the last key of the previous page, for a list whose index has no text as its key.
    pub fn after<T>(&self, parse: impl FnOnce(&str) -> Option<T>) -> Result<Option<T>> {
        let after = self.after.as_ref();
        after
            .map(|after| parse(&after.key).ok_or_else(invalid_cursor))
            .transpose()
    }

    /// Validates the paging parameters. `list` is the name of the list, such as `sessions`.
    pub fn new(list: &'static str, limit: Option<usize>, cursor: Option<&str>) -> Result<Self> {
        let limit = limit.unwrap_or(DEFAULT_LIMIT);
        if !(1..=MAX_LIMIT).contains(&limit) {
            return Err(ApiError::field(
                "limit",
                format!("must be between 1 and {MAX_LIMIT}"),
            ));
        }
        let after = cursor.map(|cursor| decode(list, cursor)).transpose()?;
        Ok(Self { list, limit, after })
    }

    /// Returns the page, the total number of records, and the cursor of the next page.
    ///
    /// `records` returns the records with the given keys, sorted by key.
    /// They are not counted if `count` is known. The page ends with the record at which their `bytes` reach 2 MiB.
    pub fn take<'a, T, K, I>(
        &'a self,
        count: Option<usize>,
        records: impl FnOnce(Keys<'a>) -> I,
        key: K,
        bytes: impl Fn(&T) -> u64,
    ) -> (Vec<T>, u64, Option<String>)
    where
        I: Iterator<Item = T>,
        K: Fn(&T) -> String,
    {
        let start = match &self.after {
            Some(after) => Bound::Excluded(after.key.as_str()),
            None => Bound::Unbounded,
        };
        let mut records = records((start, Bound::Unbounded)).fuse();
        let mut page = Vec::new();
        let mut page_bytes = 0;
        while page.len() < self.limit
            && page_bytes < MAX_PAGE_BYTES
            && let Some(record) = records.next()
        {
            page_bytes += bytes(&record);
            page.push(record);
        }
        let more = records.next().is_some();
        let total = match (&self.after, count) {
            (_, Some(count)) => count as u64,
            (Some(after), None) => after.total,
            (None, None) => (page.len() + usize::from(more) + records.count()) as u64,
        };
        let next = if more && let Some(last) = page.last() {
            let key = key(last);
            Some(encode(self.list, &Cursor { total, key }))
        } else {
            None
        };
        (page, total, next)
    }
}

fn encode(list: &str, cursor: &Cursor) -> String {
    URL_SAFE_NO_PAD.encode(format!("{list}\n{}\n{}", cursor.total, cursor.key))
}

fn decode(list: &str, cursor: &str) -> Result<Cursor> {
    let decoded = || {
        if cursor.len() > MAX_KEY_BYTES * 2 {
            return None;
        }
        let text = String::from_utf8(URL_SAFE_NO_PAD.decode(cursor).ok()?).ok()?;
        let (of, position) = text.split_once('\n')?;
        let (total, key) = position.split_once('\n')?;
        (of == list).then_some(Cursor {
            total: total.parse().ok()?,
            key: key.to_owned(),
        })
    };
    decoded().ok_or_else(invalid_cursor)
}

fn invalid_cursor() -> ApiError {
    ApiError::field("cursor", "must be a `nextCursor` of this list")
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn names(count: u32) -> BTreeSet<String> {
        (0..count).map(|n| format!("{n:08}")).collect()
    }

    fn take(page: &Page, names: &BTreeSet<String>) -> (Vec<String>, u64, Option<String>) {
        page.take(
            None,
            |keys| names.range::<str, _>(keys).cloned(),
            String::clone,
            |_| 0,
        )
    }

    #[test]
    fn pages_contain_every_record_once() {
        let all = names(10);
        let mut cursor: Option<String> = None;
        let (mut seen, mut pages) = (Vec::new(), 0);
        loop {
            let page = Page::new("numbers", Some(3), cursor.as_deref()).unwrap();
            let (records, total, next) = take(&page, &all);
            assert_eq!(total, 10);
            seen.extend(records);
            pages += 1;
            cursor = next;
            if cursor.is_none() {
                break;
            }
        }
        assert_eq!((seen, pages), (all.into_iter().collect::<Vec<_>>(), 4));
    }

    #[test]
    fn page_ends_at_its_bytes_and_has_at_least_one_record() {
        let all = names(10);
        for (bytes, expected) in [(MAX_PAGE_BYTES / 4, 4), (MAX_PAGE_BYTES + 1, 1)] {
            let page = Page::new("numbers", None, None).unwrap();
            let records = |keys| all.range::<str, _>(keys);
            let (found, total, next) = page.take(None, records, |name| (*name).clone(), |_| bytes);
            assert_eq!((found.len(), total), (expected, 10));
            let (rest, ..) = take(&Page::new("numbers", None, next.as_deref()).unwrap(), &all);
            assert_eq!(rest.len(), 10 - expected);
        }
    }

    #[test]
    fn next_page_starts_after_a_deleted_record() {
        let mut all = names(10);
        let page = Page::new("numbers", Some(3), None).unwrap();
        let (_, _, next) = take(&page, &all);
        all.remove("00000002");
        let page = Page::new("numbers", Some(3), next.as_deref()).unwrap();
        let (records, ..) = take(&page, &all);
        assert_eq!(records, ["00000003", "00000004", "00000005"]);
    }

    #[test]
    fn full_last_page_has_no_cursor() {
        let (records, _, next) = take(&Page::new("numbers", Some(10), None).unwrap(), &names(10));
        assert_eq!((records.len(), next), (10, None));
    }

    #[test]
    fn invalid_cursors_are_rejected() {
        let key = "a".to_owned();
        let foreign = encode("sessions", &Cursor { total: 2, key });
        for cursor in ["", "x", "%%%", &foreign, &"A".repeat(5_000)] {
            assert!(
                Page::new("numbers", None, Some(cursor)).is_err(),
                "{cursor:?} was accepted"
            );
        }
        assert!(Page::new("numbers", Some(0), None).is_err());
        assert!(Page::new("numbers", Some(MAX_LIMIT + 1), None).is_err());
    }
}
