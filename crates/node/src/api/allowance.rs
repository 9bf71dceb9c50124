//! Limits the bytes that clients can make a node hold, by sending their requests or reading their responses slowly.

use std::collections::BTreeMap;

use bytes::Bytes;
use parking_lot::Mutex;
use regent_types::Principal;

use super::error::{ApiError, Result};

/// Large responses and batches of events that their clients have not read yet.
static UNREAD: Allowance = Allowance::new(32 << 20, 192 << 20);
/// Size up to which those need no room, because the buffers of a connection take about as much.
const SMALL_BYTES: usize = 128 << 10;

/// A limit in bytes for each client, and one for all.
pub(super) struct Allowance {
    per_client: usize,
    total: usize,
    /// Bytes of all clients, and of each.
    pub(super) held: Mutex<(usize, BTreeMap<String, usize>)>,
}

/// Bytes that count against an allowance until this is dropped.
pub struct Held<'a> {
    allowance: &'a Allowance,
    client: String,
    bytes: usize,
}

impl Allowance {
    pub(super) const fn new(per_client: usize, total: usize) -> Self {
        Self {
            per_client,
            total,
            held: Mutex::new((0, BTreeMap::new())),
        }
    }

    /// Begins with no bytes.
    pub(super) fn open(&self, client: String) -> Held<'_> {
        Held {
            allowance: self,
            client,
            bytes: 0,
        }
    }
}

impl Held<'_> {
    /// Adds bytes. Returns false if they do not fit.
    pub(super) fn grow(&mut self, bytes: usize) -> bool {
        let (all, by_client) = &mut *self.allowance.held.lock();
        let own = by_client.get(&self.client).copied().unwrap_or_default() + bytes;
        if own > self.allowance.per_client || *all + bytes > self.allowance.total {
            return false;
        }
        if own > 0 {
            by_client.insert(self.client.clone(), own);
        }
        *all += bytes;
        self.bytes += bytes;
        true
    }
}

impl Drop for Held<'_> {
    fn drop(&mut self) {
        if self.bytes > 0 {
            let (all, by_client) = &mut *self.allowance.held.lock();
            *all -= self.bytes;
            if let Some(own) = by_client.remove(&self.client).filter(|own| *own > self.bytes) {
                by_client.insert(self.client.clone(), own - self.bytes);
            }
        }
    }
}

/// Takes room for bytes that a client has yet to read.
pub fn unread(caller: &Principal, bytes: usize) -> Result<Option<Held<'static>>> {
    if bytes <= SMALL_BYTES {
        return Ok(None);
    }
    let mut held = UNREAD.open(caller.to_string());
    // A single response always fits a client that holds nothing else.
    if !held.grow(bytes.min(UNREAD.per_client)) {
        return Err(ApiError::overloaded(
            "too many large responses are unread; retry later",
        ));
    }
    Ok(Some(held))
}

/// Returns a body that keeps its room until its last byte is sent.
pub(crate) fn unread_body(caller: &Principal, mut text: String) -> Result<Bytes> {
    struct Owner {
        text: String,
        _held: Held<'static>,
    }
    impl AsRef<[u8]> for Owner {
        fn as_ref(&self) -> &[u8] {
            self.text.as_bytes()
        }
    }
    let Some(held) = unread(caller, text.len())? else {
        return Ok(text.into());
    };
    text.shrink_to_fit();
    Ok(Bytes::from_owner(Owner { text, _held: held }))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// One sender could request thousands of pages of 2 MiB, and read none.
    #[test]
    fn unread_responses_of_one_client_leave_room_for_others() {
        let user = |name: &str| Principal::User(name.parse().unwrap());
        let page = |name: &str| unread_body(&user(name), "x".repeat(2 << 20));
        let mut pages: Vec<_> = (0..16).map(|_| page("slow").unwrap()).collect();
        assert!(page("slow").unwrap_err().problem().retry_after().is_some());
        assert!(unread_body(&user("slow"), "small".to_owned()).is_ok());
        assert!(page("other").is_ok());
        pages.pop();
        assert!(page("slow").is_ok());
    }
}
