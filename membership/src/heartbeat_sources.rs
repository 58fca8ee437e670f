//! The source address of each node's UDP heartbeats, to which lease replies are sent.
//!
//! Invariant: only a heartbeat that is newer than all earlier ones can change an address.

use crate::heartbeat::{Heartbeat, LeaseReply, ReplayGuard};
use base::NodeId;
use std::collections::BTreeMap;
use std::net::{SocketAddr, UdpSocket};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

/// The heartbeat socket, and the senders seen on it.
pub(crate) struct HeartbeatSources {
    pub(crate) socket: UdpSocket,
    /// The accepted heartbeat keys; two during a rekey.
    pub(crate) keys: Arc<Mutex<Vec<[u8; 32]>>>,
    pub(crate) cluster: String,
    /// How long the receiver may wait before it reports to the core.
    pub(crate) tick: Mutex<Duration>,
    pub(crate) known: Mutex<BTreeMap<NodeId, (ReplayGuard, SocketAddr)>>,
}

impl HeartbeatSources {
    /// Records the source address of an authenticated heartbeat.
    pub(crate) fn note(&self, heartbeat: &Heartbeat, from: SocketAddr) {
        let mut known = self.known.lock().unwrap_or_else(PoisonError::into_inner);
        let (replay, address) = known.entry(heartbeat.node).or_insert((ReplayGuard::default(), from));
        if replay.admit(heartbeat) {
            *address = from;
        }
    }

    /// Sends a lease reply. If it is lost, the next one replaces it.
    pub(crate) fn reply(&self, echo: &LeaseReply) {
        let known = self.known.lock().unwrap_or_else(PoisonError::into_inner);
        let Some((_, address)) = known.get(&echo.heartbeat.node) else { return };
        for key in self.keys.lock().unwrap_or_else(PoisonError::into_inner).iter() {
            let _ = self.socket.send_to(&echo.encode(key, &self.cluster), address);
        }
    }
}
