//! Endpoint configuration and limits.

use crate::provider::Provider;
use crate::reactor::IoBackend;
use crate::session::FlowControlLimits;
use crate::setup::Security;
use crate::{ClusterKey, Peer};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

/// How an endpoint is set up. Begin with [`Config::new`] and change what differs.
#[derive(Clone, Debug)]
pub struct Config {
    /// This endpoint's identity.
    pub local: Peer,
    /// The listening address; port 0 lets the kernel choose.
    pub listen: SocketAddr,
    /// Additional listening addresses, one for each further network (rail).
    pub rails: Vec<SocketAddr>,
    /// Directory of the Unix socket through which local processes set up shared memory links. `None` disables them.
    pub shm: Option<PathBuf>,
    /// The transports that the endpoint dials and accepts.
    pub providers: Vec<Provider>,
    /// How links are protected. The stricter setting of the two ends applies. Encrypted links use RDMA only with
    /// [`RdmaSettings::encrypted`](crate::RdmaSettings::encrypted).
    pub security: Security,
    /// The cluster key.
    pub key: ClusterKey,
    /// The cluster's name. Nodes of different clusters never connect, even with the same key.
    pub cluster: String,
    /// Accepted for compatibility: TCP always uses epoll.
    pub io: IoBackend,
    /// Queue limits and timeouts.
    pub limits: Limits,
}

impl Config {
    /// The default: one rail, encrypted, every provider that the machine has, shm only where a directory is named.
    pub fn new(local: Peer, listen: SocketAddr, key: ClusterKey, cluster: impl Into<String>) -> Config {
        Config {
            local,
            listen,
            rails: Vec::new(),
            shm: None,
            providers: vec![Provider::Shm, Provider::Verbs, Provider::Tcp],
            security: Security::default(),
            key,
            cluster: cluster.into(),
            io: IoBackend::chosen(),
            limits: Limits::default(),
        }
    }
}

/// Limits on everything that could otherwise grow or wait without bound.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Concurrent calls granted to each peer, per channel (control, lock, meta, data).
    pub slots: [u16; 4],
    /// KiB of requests buffered for each peer, per channel.
    pub window_kib: [u32; 4],
    /// Maximum of calls queued for a free call slot, per peer and channel; further callers wait.
    pub calls_waiting: usize,
    /// Maximum of unauthenticated connections. One more evicts the oldest.
    pub half_open: usize,
    /// Size of the registration cache in bytes.
    pub registered_bytes: usize,
    /// Timeout for authenticating a connection.
    pub handshake: Duration,
    /// Timeout for connecting to a peer.
    pub connect: Duration,
    /// Initial backoff before a lost link is redialled.
    pub reconnect_min: Duration,
    /// Maximum backoff before a lost link is redialled; the backoff doubles from the minimum.
    pub reconnect_max: Duration,
    /// Timeout after which a connection to an unresponsive peer (cable cut, power lost) is closed.
    pub silence: Duration,
}

impl Default for Limits {
    fn default() -> Limits {
        Limits {
            slots: [256, 1_024, 1_024, 256],
            window_kib: [16 << 10, 16 << 10, 32 << 10, 64 << 10],
            calls_waiting: 1_024,
            half_open: 64,
            registered_bytes: 64 << 20,
            handshake: Duration::from_secs(2),
            connect: Duration::from_secs(1),
            reconnect_min: Duration::from_millis(20),
            reconnect_max: Duration::from_millis(250),
            silence: Duration::from_secs(10),
        }
    }
}

impl Limits {
    /// The slots and credit granted to each session.
    pub(crate) fn grants(&self) -> FlowControlLimits {
        FlowControlLimits { slots: self.slots, window_kib: self.window_kib }
    }
}
