//! Limits the memory of read buffers, also for clients that never log in.
//!
//! hyper enlarges the buffer of a connection when a read fills it or a request head needs more, and keeps it while the
//! connection is idle. Only a limited number of connections may grow that way. The others read in small pieces, which is
//! slower for uploads, and are closed if they send a large head.

use std::io;
use std::net::IpAddr;
use std::num::NonZeroUsize;
use std::sync::Arc;

use parking_lot::Mutex;
use regent_raft::{ConnectionLimiter, ConnectionPermit};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Size of a large buffer. Limits a request head, of which the address can take half.
pub(super) const LARGE_BYTES: usize = 128 << 10;
/// Largest read that does not fill hyper's first buffer.
const SMALL_READ_BYTES: usize = (8 << 10) - 1;
/// Largest request head that needs no large buffer. Browsers send less, also with many cookies.
const SMALL_HEAD_BYTES: usize = 16 << 10;
/// Large buffers of a node: 256 MiB.
const MAX_LARGE: usize = 2_048;
/// Large buffers of one address, which may be a reverse proxy: 32 MiB.
const MAX_LARGE_PER_ADDRESS: NonZeroUsize = NonZeroUsize::new(256).unwrap();

/// Large buffers that connections may still use.
#[derive(Clone)]
pub(super) struct LargeBuffers {
    of_node: Arc<Semaphore>,
    of_addresses: ConnectionLimiter,
}

/// Size that the read buffer of one connection may have.
pub(super) struct ReadBuffer {
    large: LargeBuffers,
    from: IpAddr,
    size: Mutex<Size>,
}

enum Size {
    /// With the bytes of the request head, while one is being read.
    Small(Option<usize>),
    Large {
        _permits: (OwnedSemaphorePermit, ConnectionPermit),
    },
    /// The connection has left hyper, and counts against the limits of streams or agents.
    Upgraded,
}

impl LargeBuffers {
    pub(super) fn new() -> Self {
        Self {
            of_node: Arc::new(Semaphore::new(MAX_LARGE)),
            of_addresses: ConnectionLimiter::new(MAX_LARGE_PER_ADDRESS),
        }
    }

    /// Returns the small buffer of a new connection.
    pub(super) fn start(&self, from: IpAddr) -> Arc<ReadBuffer> {
        Arc::new(ReadBuffer {
            large: self.clone(),
            from,
            size: Mutex::new(Size::Small(Some(0))),
        })
    }
}

impl ReadBuffer {
    /// Returns the maximum size of the next read, if there is one.
    pub(super) fn read_limit(&self) -> Option<usize> {
        matches!(*self.size.lock(), Size::Small(_)).then_some(SMALL_READ_BYTES)
    }

    /// Counts a read, and allows a large buffer if the client needs one. Fails if a request head needs one and none is free.
    pub(super) fn count(&self, bytes: usize) -> io::Result<()> {
        let mut size = self.size.lock();
        let Size::Small(head) = &mut *size else {
            return Ok(());
        };
        *head = head.map(|head| head + bytes);
        let is_needed = head.is_some_and(|head| head > SMALL_HEAD_BYTES);
        let is_upload = head.is_none() && bytes == SMALL_READ_BYTES;
        if !is_needed && !is_upload {
            return Ok(());
        }
        let of_node = self.large.of_node.clone().try_acquire_owned().ok();
        if let Some(permits) = of_node.zip(self.large.of_addresses.enter(self.from)) {
            *size = Size::Large { _permits: permits };
        } else if is_needed {
            metrics::counter!("regent_http_connections_refused_total").increment(1);
            return Err(io::Error::other("too many connections have large request heads"));
        }
        Ok(())
    }

    /// Records whether the next bytes belong to a request head.
    pub(super) fn expect_head(&self, is_head: bool) {
        if let Size::Small(head) = &mut *self.size.lock() {
            *head = is_head.then_some(0);
        }
    }

    /// Returns the large buffer after hyper has finished with the connection.
    pub(super) fn release(&self) {
        *self.size.lock() = Size::Upgraded;
    }
}
