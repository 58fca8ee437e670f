//! A TCP proxy between a caller and a server that injects seeded faults: it cuts, delays, drops and half-closes.
//!
//! Invariant: the bytes that pass are unchanged and in order.

use base::Prng;
use parking_lot::Mutex;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinHandle;

/// The most bytes that pass at once.
const PORTION: u64 = 16 << 10;

/// A fault that hits one direction of a connection after some bytes.
#[derive(Clone, Copy, Debug)]
enum Fault {
    /// Both directions end at once.
    Cut,
    /// This direction is shut down cleanly; the other stays open.
    Close,
    /// Data is held back for a while, then forwarded.
    Delay,
    /// No more data is forwarded; after a while the connection ends.
    Swallow,
}

/// The settings and counters that a test shares with the running proxy.
struct ProxyState {
    prng: Mutex<Prng>,
    target: Mutex<SocketAddr>,
    /// A fault comes after this many bytes of a direction, on average; 0: none.
    bytes_mean: Mutex<u64>,
    /// While true, the proxy forwards no data.
    held: watch::Sender<bool>,
    /// Changing this value closes all current connections.
    cut: watch::Sender<u64>,
    /// While true new connections are closed at once.
    closed: Mutex<bool>,
    bytes: Mutex<u64>,
    connections: Mutex<u64>,
    captured: Mutex<Option<Arc<Mutex<Vec<u8>>>>>,
}

impl ProxyState {
    /// The bytes until the next fault, and that fault.
    fn next_fault(&self) -> (u64, Fault) {
        let (mut prng, mean) = (self.prng.lock(), *self.bytes_mean.lock());
        if mean == 0 {
            return (u64::MAX, Fault::Delay);
        }
        let faults = [Fault::Cut, Fault::Cut, Fault::Close, Fault::Delay, Fault::Swallow];
        (1 + prng.below(2 * mean), faults[prng.below(faults.len() as u64) as usize])
    }

    fn random_delay(&self) -> Duration {
        Duration::from_micros(200 + self.prng.lock().below(8_000))
    }
}

/// The proxy; dropping it closes all its connections.
pub struct FaultProxy {
    pub address: SocketAddr,
    state: Arc<ProxyState>,
    accepting: JoinHandle<()>,
}

impl Drop for FaultProxy {
    fn drop(&mut self) {
        self.accepting.abort();
        self.cut();
    }
}

impl FaultProxy {
    /// A proxy to `target`, initially without faults.
    pub async fn to(target: SocketAddr, seed: u64) -> FaultProxy {
        let listener = TcpListener::bind((target.ip(), 0)).await.expect("loopback has a free port");
        let state = Arc::new(ProxyState {
            prng: Mutex::new(Prng::new(seed)),
            target: Mutex::new(target),
            bytes_mean: Mutex::new(0),
            held: watch::Sender::new(false),
            cut: watch::Sender::new(0),
            closed: Mutex::new(false),
            bytes: Mutex::new(0),
            connections: Mutex::new(0),
            captured: Mutex::new(None),
        });
        let address = listener.local_addr().expect("it is bound");
        let accepting = tokio::spawn(accept(listener, state.clone()));
        FaultProxy { address, state, accepting }
    }

    /// From now on injects a fault after `bytes_mean` bytes on average; 0: none.
    pub fn inject_faults(&self, bytes_mean: u64) {
        *self.state.bytes_mean.lock() = bytes_mean;
    }

    /// Stalls all connections without closing them, or resumes them.
    pub fn hold(&self, held: bool) {
        self.state.held.send_replace(held);
    }

    /// All connections end now; new ones are made as before.
    pub fn cut(&self) {
        self.state.cut.send_modify(|cut| *cut += 1);
    }

    /// Cuts all connections, and refuses new ones while `closed`.
    pub fn close(&self, closed: bool) {
        *self.state.closed.lock() = closed;
        self.cut();
    }

    /// Waits until no connection is left.
    pub async fn ended(&self) {
        self.state.cut.closed().await;
    }

    /// Changes the target of new connections.
    pub fn set_target(&self, target: SocketAddr) {
        *self.state.target.lock() = target;
    }

    /// Captures the bytes of both directions from now on.
    pub fn capture(&self) -> Arc<Mutex<Vec<u8>>> {
        self.state.captured.lock().get_or_insert_default().clone()
    }

    /// Connections so far.
    pub fn connections(&self) -> u64 {
        *self.state.connections.lock()
    }

    /// Bytes that have passed, both ways.
    pub fn bytes(&self) -> u64 {
        *self.state.bytes.lock()
    }
}

async fn accept(listener: TcpListener, state: Arc<ProxyState>) {
    while let Ok((ours, _)) = listener.accept().await {
        // Subscribe first, so that a concurrent `close` cuts this connection too.
        let cut = state.cut.subscribe();
        if !*state.closed.lock() {
            tokio::spawn(carry(ours, cut, state.clone()));
        }
    }
}

async fn carry(ours: TcpStream, mut cut: watch::Receiver<u64>, state: Arc<ProxyState>) {
    let target = *state.target.lock();
    *state.connections.lock() += 1;
    let Ok(theirs) = TcpStream::connect(target).await else { return };
    let _ = (ours.set_nodelay(true), theirs.set_nodelay(true));
    let (from_us, to_us) = ours.into_split();
    let (from_them, to_them) = theirs.into_split();
    let both = async { tokio::try_join!(pass(from_us, to_them, &state), pass(from_them, to_us, &state)) };
    tokio::select! {
        _ = both => {}
        _ = cut.changed() => {}
    }
}

/// The error with which one direction ends the whole connection.
struct ConnectionCut;

/// Forwards one direction until it or the whole connection ends.
async fn pass(
    mut from: OwnedReadHalf,
    mut to: OwnedWriteHalf,
    state: &ProxyState,
) -> Result<(), ConnectionCut> {
    let (mut left, mut fault) = state.next_fault();
    let mut portion = vec![0; PORTION as usize];
    let mut held = state.held.subscribe();
    loop {
        let most = left.min(PORTION) as usize;
        let Ok(read @ 1..) = from.read(&mut portion[..most]).await else {
            let _ = to.shutdown().await;
            return Ok(());
        };
        held.wait_for(|held| !held).await.map_err(|_| ConnectionCut)?;
        *state.bytes.lock() += read as u64;
        to.write_all(&portion[..read]).await.map_err(|_| ConnectionCut)?;
        if let Some(heard) = &*state.captured.lock() {
            heard.lock().extend_from_slice(&portion[..read]);
        }
        left -= read as u64;
        if left > 0 {
            continue;
        }
        // These sleeps are the injected delay, not waits for an event.
        match fault {
            Fault::Cut => return Err(ConnectionCut),
            Fault::Close => {
                let _ = to.shutdown().await;
                return Ok(());
            }
            Fault::Delay => tokio::time::sleep(state.random_delay()).await,
            Fault::Swallow => {
                tokio::time::sleep(state.random_delay()).await;
                return Err(ConnectionCut);
            }
        }
        (left, fault) = state.next_fault();
    }
}
