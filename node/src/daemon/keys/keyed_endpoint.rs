//! A daemon's fabric endpoint, kept in step with the key file and the join tokens.

use crate::config::{KeyRing, NodeConfig, StateDir};
use crate::error::Error;
use fabric::{Endpoint, IoThreads, Keys, Role};
use membership::token::Tickets;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant, SystemTime};

const LARGE_HANDSHAKE_FACTOR: u32 = 8;

/// How long to wait for links to reconnect with a new key. Slower ones finish in the background.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// Poll interval while waiting for links to reconnect.
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// The wall clock, seconds since 1970.
pub fn wall_seconds() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs()
}

/// An endpoint and its keys.
pub struct KeyedEndpoint {
    state: StateDir,
    endpoint: Endpoint,
    ring: Mutex<KeyRing>,
    /// The join tokens in the cluster table.
    tickets: Mutex<Tickets>,
    /// The keys currently installed in the endpoint.
    installed: Mutex<Keys>,
}

impl KeyedEndpoint {
    /// Binds the endpoint of one of the node's daemons, from the configuration and the key file.
    ///
    /// # Errors
    /// No key, or the endpoint cannot listen.
    pub fn start(
        state: &StateDir,
        config: &NodeConfig,
        role: Role,
        threads: &IoThreads,
    ) -> Result<KeyedEndpoint, Error> {
        let ring = state.key_ring()?;
        let (mut links, rdma) = (config.daemon_endpoint(state, role, &ring.keys()), config.rdma_settings());
        // All nodes may dial the servers of one file at once, and a handshake that times out has to be repeated.
        if role == Role::Data && membership::saved_table(&state.0)?.view().is_large() {
            links.limits.handshake *= LARGE_HANDSHAKE_FACTOR;
        }
        Ok(KeyedEndpoint::new(state, Endpoint::bind_with_threads(links, &rdma, threads)?, ring))
    }

    /// Takes an endpoint that was bound with the keys of `ring`.
    pub fn new(state: &StateDir, endpoint: Endpoint, ring: KeyRing) -> KeyedEndpoint {
        let keys = ring.keys();
        endpoint.set_keys(keys.clone());
        let tickets = Mutex::default();
        KeyedEndpoint {
            state: state.clone(),
            endpoint,
            ring: Mutex::new(ring),
            tickets,
            installed: Mutex::new(keys),
        }
    }

    pub fn endpoint(&self) -> &Endpoint {
        &self.endpoint
    }

    /// Accepts the join keys of these tokens until they expire. Returns the next expiry in seconds since 1970; call this again
    /// then.
    pub fn admit(&self, tickets: &Tickets) -> Option<u64> {
        *self.tickets.lock().unwrap_or_else(PoisonError::into_inner) = tickets.clone();
        self.install_keys()
    }

    /// Installs the currently valid keys in the endpoint. Join keys are disabled during a key rotation, because a joining machine
    /// would get a cluster key that is about to be replaced.
    fn install_keys(&self) -> Option<u64> {
        let mut taken = self.installed.lock().unwrap_or_else(PoisonError::into_inner);
        let (ring, now) = (self.ring(), wall_seconds());
        let tickets = self.tickets.lock().unwrap_or_else(PoisonError::into_inner);
        let joining = if ring.target().is_none() { tickets.keys(&ring.current, now) } else { Vec::new() };
        let keys = Keys { joining, ..ring.keys() };
        if *taken != keys {
            self.endpoint.set_keys(keys.clone());
            *taken = keys;
        }
        tickets.next_expiry(now)
    }

    /// The key file as last read.
    pub fn ring(&self) -> KeyRing {
        self.ring.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Reloads the key file. If the current key has changed, reconnects the links before returning.
    ///
    /// # Errors
    /// The file cannot be read; nothing has changed then.
    pub async fn reload(&self) -> Result<(), Error> {
        let ring = self.state.key_ring()?;
        let former =
            std::mem::replace(&mut *self.ring.lock().unwrap_or_else(PoisonError::into_inner), ring.clone());
        self.install_keys();
        if former.current != ring.current {
            self.endpoint.renew_links();
            let until = Instant::now() + RECONNECT_TIMEOUT;
            while self.endpoint.is_renewing() && Instant::now() < until {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        }
        Ok(())
    }
}
