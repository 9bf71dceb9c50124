//! Sockets of simulated machines: the interface through which the server and the clients use the simulated network.

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use async_trait::async_trait;
use bytes::{Buf, Bytes};
use regent_raft::{Port, Sockets, Stream};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::network::{
    ConnectState, Connection, Endpoint, Half, Host, Listener, Network, NetworkEvent, Segment, Side,
    WINDOW_BYTES, address, host_of,
};

impl Network {
    /// Returns the sockets of a machine.
    pub fn sockets(&self, host: Host) -> Arc<dyn Sockets> {
        Arc::new(HostSockets {
            network: self.clone(),
            host,
        })
    }
}

#[derive(Debug)]
struct HostSockets {
    network: Network,
    host: Host,
}

#[async_trait]
impl Sockets for HostSockets {
    async fn connect(&self, address: &str) -> io::Result<Stream> {
        let unknown = || {
            io::Error::new(
                io::ErrorKind::NotFound,
                format!("no simulated machine has the address {address}"),
            )
        };
        let address: SocketAddr = address.parse().map_err(|_| unknown())?;
        let to = host_of(address).ok_or_else(unknown)?;
        let id = {
            let mut inner = self.network.lock();
            let id = inner.next_connection;
            inner.next_connection += 1;
            let connection = Connection {
                client: Endpoint::new(self.host),
                server: Endpoint::new(to),
                port: address.port(),
                state: ConnectState::Requested,
                waker: None,
            };
            inner.connections.insert(id, connection);
            let at = inner.now + inner.delay(self.host, to);
            inner.schedule(at, NetworkEvent::ConnectRequest(id));
            id
        };
        // Dropping the stream closes the connection if the caller stops waiting.
        let stream = stream(&self.network, id, Side::Client);
        std::future::poll_fn(|context| {
            let mut inner = self.network.lock();
            let Some(connection) = inner.connections.get_mut(&id) else {
                return Poll::Ready(Err(io::Error::from(io::ErrorKind::ConnectionAborted)));
            };
            match connection.state {
                ConnectState::Established => Poll::Ready(Ok(())),
                ConnectState::Refused => Poll::Ready(Err(io::ErrorKind::ConnectionRefused.into())),
                ConnectState::Requested => {
                    connection.waker = Some(context.waker().clone());
                    Poll::Pending
                }
            }
        })
        .await
        .inspect_err(|_| {
            self.network.lock().connections.remove(&id);
        })?;
        Ok(stream)
    }

    async fn bind(&self, address: SocketAddr) -> io::Result<Box<dyn Port>> {
        let key = (self.host, address.port());
        let mut inner = self.network.lock();
        if inner.ports.contains_key(&key) {
            return Err(io::ErrorKind::AddrInUse.into());
        }
        inner.ports.insert(key, Listener::default());
        let port: Box<dyn Port> = Box::new(HostPort {
            network: self.network.clone(),
            key,
        });
        Ok(port)
    }
}

struct HostPort {
    network: Network,
    key: (Host, u16),
}

#[async_trait]
impl Port for HostPort {
    async fn accept(&mut self) -> io::Result<(Stream, SocketAddr)> {
        std::future::poll_fn(|context| {
            let mut inner = self.network.lock();
            loop {
                let Some(listener) = inner.ports.get_mut(&self.key) else {
                    return Poll::Ready(Err(io::ErrorKind::NotConnected.into()));
                };
                let Some(id) = listener.waiting.pop_front() else {
                    listener.waker = Some(context.waker().clone());
                    return Poll::Pending;
                };
                // The client may have closed the connection already.
                if let Some(connection) = inner.connections.get(&id) {
                    let from = address(connection.client.host, 0);
                    drop(inner);
                    return Poll::Ready(Ok((stream(&self.network, id, Side::Server), from)));
                }
            }
        })
        .await
    }
}

impl Drop for HostPort {
    fn drop(&mut self) {
        let mut inner = self.network.lock();
        let Some(listener) = inner.ports.remove(&self.key) else {
            return;
        };
        for id in listener.waiting {
            // The machine accepted the connection, but the process did not.
            if let Some(connection) = inner.connections.get_mut(&id) {
                let forgotten = connection.server.forgotten;
                connection.server.reading = false;
                connection.server.writing = false;
                if !forgotten {
                    inner.send(id, Side::Client, Segment::Reset);
                }
            }
        }
    }
}

fn stream(network: &Network, id: u64, side: Side) -> Stream {
    Stream {
        reader: Box::new(Reader {
            network: network.clone(),
            id,
            side,
        }),
        writer: Box::new(Writer {
            network: network.clone(),
            id,
            side,
        }),
        certified_node: None,
    }
}

struct Reader {
    network: Network,
    id: u64,
    side: Side,
}

impl AsyncRead for Reader {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let mut inner = self.network.lock();
        let Some(connection) = inner.connections.get_mut(&self.id) else {
            return Poll::Ready(Err(io::ErrorKind::ConnectionReset.into()));
        };
        let end = connection.end(self.side);
        if end.reset {
            return Poll::Ready(Err(io::ErrorKind::ConnectionReset.into()));
        }
        let mut read = 0;
        while let Some(first) = end.inbox.front_mut()
            && buffer.remaining() > 0
        {
            let count = first.len().min(buffer.remaining());
            buffer.put_slice(&first[..count]);
            first.advance(count);
            read += count;
            if first.is_empty() {
                end.inbox.pop_front();
            }
        }
        if read > 0 {
            end.unread -= read;
            if let Some(sender) = end.sender.take() {
                sender.wake();
            }
            return Poll::Ready(Ok(()));
        }
        if end.closed {
            return Poll::Ready(Ok(()));
        }
        end.reader = Some(context.waker().clone());
        Poll::Pending
    }
}

impl Drop for Reader {
    fn drop(&mut self) {
        self.network.lock().close_half(self.id, self.side, Half::Reader);
    }
}

struct Writer {
    network: Network,
    id: u64,
    side: Side,
}

impl AsyncWrite for Writer {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let mut inner = self.network.lock();
        let Some(connection) = inner.connections.get_mut(&self.id) else {
            return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()));
        };
        let own = connection.end(self.side);
        if own.reset || !own.writing {
            return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()));
        }
        let other = connection.end(self.side.other());
        let room = WINDOW_BYTES.saturating_sub(other.in_flight_bytes + other.unread);
        if room == 0 {
            other.sender = Some(context.waker().clone());
            return Poll::Pending;
        }
        let count = bytes.len().min(room);
        let data = Segment::Data(Bytes::copy_from_slice(&bytes[..count]));
        inner.send(self.id, self.side.other(), data);
        Poll::Ready(Ok(count))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.network.lock().close_half(self.id, self.side, Half::Writer);
        Poll::Ready(Ok(()))
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        self.network.lock().close_half(self.id, self.side, Half::Writer);
    }
}
