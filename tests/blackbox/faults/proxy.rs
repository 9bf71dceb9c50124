//! TCP proxy in front of a node's peer port that can delay messages.
//!
//! Data on one connection stays in order, as TCP guarantees. Connections have different delays, so a vote can
//! overtake an append, or a heartbeat a snapshot. Each proxy runs in its own thread, in the network namespace of
//! its node.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use rand::RngExt as _;
use regent_harness::network::Network;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;

/// Maximum number of buffered chunks in one direction of a connection. The proxy stops reading when they are used
/// up.
const BUFFERED_CHUNKS: usize = 1_024;
/// Maximum size of a chunk.
const CHUNK_BYTES: usize = 64 << 10;

/// Maximum delay, shared by all proxies of a cluster.
#[derive(Clone, Default)]
pub(crate) struct LinkDelay(Arc<AtomicU64>);

impl LinkDelay {
    /// Sets the maximum delay for data that arrives from now on.
    pub(crate) fn set(&self, up_to: Duration) {
        let micros = u64::try_from(up_to.as_micros()).expect("delays are short");
        self.0.store(micros, Ordering::Relaxed);
    }

    fn random(&self) -> Duration {
        match self.0.load(Ordering::Relaxed) {
            0 => Duration::ZERO,
            most => Duration::from_micros(rand::rng().random_range(0..=most)),
        }
    }
}

/// A running proxy. Dropping it stops the proxy.
pub(crate) struct Proxy {
    _end: oneshot::Sender<()>,
}

impl Proxy {
    /// Forwards connections from `listen` to `to`. Both addresses are on the same host.
    pub(crate) fn start(
        network: &Network,
        host: usize,
        listen: SocketAddr,
        to: SocketAddr,
        link_delay: LinkDelay,
    ) -> Self {
        let (end, ended) = oneshot::channel();
        let (ready, is_ready) = std::sync::mpsc::channel();
        let inside = network.inside(host);
        std::thread::spawn(move || {
            inside.enter();
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()
                .unwrap();
            runtime.block_on(async {
                let listener = TcpListener::bind(listen).await.unwrap();
                ready.send(()).unwrap();
                tokio::select! {
                    _ = ended => {}
                    () = serve(listener, to, link_delay) => {}
                }
            });
        });
        is_ready.recv().expect("the proxy thread binds its port");
        Self { _end: end }
    }
}

async fn serve(listener: TcpListener, to: SocketAddr, link_delay: LinkDelay) {
    loop {
        let Ok((near, _)) = listener.accept().await else {
            tokio::time::sleep(Duration::from_millis(10)).await;
            continue;
        };
        let link_delay = link_delay.clone();
        tokio::spawn(async move {
            // The node does not listen: closes the connection, as if there were no proxy.
            let Ok(far) = TcpStream::connect(to).await else {
                return;
            };
            let _ = (near.set_nodelay(true), far.set_nodelay(true));
            let (near_in, near_out) = near.into_split();
            let (far_in, far_out) = far.into_split();
            tokio::spawn(carry(near_in, far_out, link_delay.clone()));
            tokio::spawn(carry(far_in, near_out, link_delay));
        });
    }
}

/// Forwards one direction of a connection.
async fn carry(mut from: OwnedReadHalf, mut to: OwnedWriteHalf, link_delay: LinkDelay) {
    let (send, mut receive) = mpsc::channel::<(Instant, Vec<u8>)>(BUFFERED_CHUNKS);
    let deliver = async move {
        while let Some((at, chunk)) = receive.recv().await {
            tokio::time::sleep_until(at).await;
            if to.write_all(&chunk).await.is_err() {
                return;
            }
        }
        let _ = to.shutdown().await;
    };
    let read = async move {
        let mut chunk = vec![0; CHUNK_BYTES];
        while let Ok(read @ 1..) = from.read(&mut chunk).await {
            let at = Instant::now() + link_delay.random();
            if send.send((at, chunk[..read].to_vec())).await.is_err() {
                return;
            }
        }
    };
    tokio::join!(deliver, read);
}
