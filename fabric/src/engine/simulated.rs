//! Dialling and accepting on a simulated network instead of sockets. The rest of the engine is unchanged.

use super::links::LinkOwner;
use super::outbound::PathAddress;
use super::setups::{ConnectionSetup, HandshakeResult, SetupError, SetupOrigin, SetupPhase};
use super::shard::SETUP_ENGINE_SHIFT;
use super::{Engine, TimerEvent, TokenOwner};
use crate::provider::Provider;
use crate::session::Lane;
use crate::setup::{DialResult, OpenReply, OpenRequest, RecordKeys, VERSION_MAX};
use crate::sim::{ConnectionEnd, Path, SimEvent, SimLink, SimWire};
use crate::{ClusterKey, Config, Error, Peer};
use base::time::Time;
use parking_lot::Mutex;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

/// An engine's attachment to a simulated network.
#[derive(Clone)]
pub struct SimAttachment {
    pub wire: Arc<Mutex<SimWire>>,
    pub address: SocketAddr,
}

impl Engine {
    /// Creates an engine on a simulated network, at its configured listening address.
    ///
    /// # Errors
    /// A file descriptor cannot be created.
    pub fn simulated(config: Config, wire: Arc<Mutex<SimWire>>) -> Result<Engine, Error> {
        let address = config.listen;
        let config = Config { providers: vec![Provider::Sim], ..config };
        let mut engine = Engine::without_listeners(config)?;
        engine.simulated = Some(SimAttachment { wire, address });
        Ok(engine)
    }

    /// The provider of paths to network addresses.
    pub(super) fn inet_provider(&self) -> Provider {
        if self.simulated.is_some() { Provider::Sim } else { Provider::Tcp }
    }

    /// Dials on the simulated network. False if the engine is not simulated or the setup is gone.
    pub(super) fn dial_simulated(&mut self, at: usize, number: u64, now: Time) -> bool {
        let Ok(terms) = self.open_message(at, number) else { return false };
        let Some(SimAttachment { wire, address }) = &self.simulated else { return false };
        let Some((path, _)) = self.outbound[at].path_of_setup(number) else { return false };
        let remote = &self.outbound[at];
        let (to, relay) = match remote.paths[path].address {
            PathAddress::Inet(to) => (Some(to), None),
            PathAddress::Relay(relay) => (remote.addresses.first().copied(), Some(relay)),
            PathAddress::Unix(_) => (None, None),
        };
        if let Some(to) = to {
            let key = self.identity.keys.current.clone();
            wire.lock().dial(Path { from: *address, relay, to }, self.identity.local, key, number, terms);
            self.timers.set(now + self.limits.connect, TimerEvent::Setup(number));
        }
        true
    }

    /// Handles the timeout of a simulated dial.
    pub(super) fn simulated_dial_timed_out(&mut self, number: u64, now: Time) {
        if let Some(at) = self.remote_of_setup(number) {
            self.dial_failed(at, number, SetupError::Io(io::Error::from(io::ErrorKind::TimedOut)), now);
        }
    }

    fn remote_of_setup(&mut self, number: u64) -> Option<usize> {
        self.outbound.iter_mut().find_map(|(at, remote)| remote.path_of_setup(number).map(|_| at))
    }

    /// The shard that gets this event; `None` for this engine.
    pub fn shard_for_event(&self, arrival: &SimEvent) -> Option<usize> {
        match arrival {
            SimEvent::Dialled { path, peer, open, .. } if path.to == self.address() => {
                self.shard_for(*peer, open)
            }
            SimEvent::Welcomed { setup, .. } | SimEvent::Refused { setup } => ((setup >> SETUP_ENGINE_SHIFT)
                as usize)
                .checked_sub(1)
                .filter(|shard| *shard < self.routes.shards),
            _ => None,
        }
    }

    /// As with sockets, the main engine authenticates all connections.
    fn accepts_key(&self, key: &ClusterKey) -> bool {
        let keys = &self.identity.keys;
        match &self.main {
            Some(main) => main.lock().accepts_key(key),
            None => keys.of_members().chain(&keys.joining).any(|known| known == key),
        }
    }

    /// Handles an event of the simulated network.
    pub fn arrive(&mut self, arrival: SimEvent, now: Time) {
        match arrival {
            SimEvent::Dialled { path, peer, key, setup, open } if path.to != self.address() => {
                if let Some(SimAttachment { wire, .. }) = &self.simulated {
                    wire.lock().forward_dial(path, peer, key, setup, open);
                }
            }
            SimEvent::Dialled { path, peer, key, setup, open } => {
                self.now = now;
                if self.accepts_key(&key) && !self.refuses_route(peer, &open) {
                    self.dialled_by(path, peer, setup, &open);
                } else if let Some(SimAttachment { wire, .. }) = &self.simulated {
                    wire.lock().refuse(path.from, setup);
                }
            }
            SimEvent::Welcomed { setup, peer, welcome, end } => {
                self.welcomed_by(setup, peer, welcome, end, now)
            }
            SimEvent::Refused { setup } => {
                if let Some(at) = self.remote_of_setup(setup) {
                    let refused = io::Error::from(io::ErrorKind::ConnectionRefused);
                    self.dial_failed(at, setup, SetupError::Io(refused), now);
                }
            }
            SimEvent::Frames { .. } => self.links.queue_all(),
        }
    }

    fn dialled_by(&mut self, path: Path, peer: Peer, setup: u64, open: &OpenRequest) {
        let welcome = self.grant_session(peer, open);
        let Some(wire) = self.simulated.as_ref().map(|simulated| simulated.wire.clone()) else { return };
        let end = wire.lock().welcome(path, setup, self.identity.local, welcome);
        let Some(inbound) = self.inbound.index_of(peer, open.session) else { return };
        let lane = if open.lane == 0 { Lane::Urgent } else { Lane::Bulk };
        let token = self.token(TokenOwner::Setup(0));
        let id =
            self.links.insert(Box::new(SimLink::new(wire, end)), LinkOwner::Inbound(inbound), lane, token);
        self.entries[token.0 as usize] = TokenOwner::Link(id);
        self.add_inbound_link(inbound, id);
    }

    fn welcomed_by(&mut self, number: u64, peer: Peer, welcome: OpenReply, end: ConnectionEnd, now: Time) {
        let Some(wire) = self.simulated.as_ref().map(|simulated| simulated.wire.clone()) else { return };
        let link = SimLink::new(wire, end);
        // If the setup has already timed out, the link is dropped.
        let Some(at) = self.remote_of_setup(number) else { return };
        let Some((_, lane)) = self.outbound[at].path_of_setup(number) else { return };
        let token = self.token(TokenOwner::Setup(number));
        let setup = ConnectionSetup {
            number,
            token,
            stream: None,
            deadline: now,
            phase: SetupPhase::Connecting,
            origin: SetupOrigin::Outbound { remote: at },
            input: Vec::new(),
            output: Vec::new(),
            ended: false,
        };
        let keys = RecordKeys { send: [0; 32], receive: [0; 32] };
        let authenticated =
            HandshakeResult::Dialled(DialResult { peer, version: VERSION_MAX, welcome, keys });
        match self.check_peer(&setup, &authenticated) {
            Ok(()) => self.add_link(setup, Box::new(link), authenticated, lane, now),
            Err(error) => {
                drop(link);
                self.setup_failed(setup, error, now);
            }
        }
    }
}
