//! The callers: from where supervisors send their heartbeats, so that they can be answered.
//!
//! Invariant: an address is believed only with a heartbeat that is newer than all before.

use crate::heartbeat::{Echo, Heartbeat, Replay};
use base::NodeId;
use std::collections::BTreeMap;
use std::net::{SocketAddr, UdpSocket};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

/// The supervisors that were heard on one socket.
pub(crate) struct Callers {
    pub(crate) socket: UdpSocket,
    /// With one of these a supervisor signs; while the cluster's key changes there are two.
    pub(crate) keys: Arc<Mutex<Vec<[u8; 32]>>>,
    pub(crate) cluster: String,
    /// How long the receiver may wait before it reports to the core.
    pub(crate) tick: Mutex<Duration>,
    pub(crate) known: Mutex<BTreeMap<NodeId, (Replay, SocketAddr)>>,
}

impl Callers {
    /// An authentic heartbeat came from there.
    pub(crate) fn note(&self, heartbeat: &Heartbeat, from: SocketAddr) {
        let mut known = self.known.lock().unwrap_or_else(PoisonError::into_inner);
        let (replay, address) = known.entry(heartbeat.node).or_insert((Replay::default(), from));
        if replay.admit(heartbeat) {
            *address = from;
        }
    }

    /// Answers one. What is lost is made up for by the next.
    pub(crate) fn answer(&self, echo: &Echo) {
        let known = self.known.lock().unwrap_or_else(PoisonError::into_inner);
        let Some((_, address)) = known.get(&echo.heartbeat.node) else { return };
        for key in self.keys.lock().unwrap_or_else(PoisonError::into_inner).iter() {
            let _ = self.socket.send_to(&echo.encode(key, &self.cluster), address);
        }
    }
}
