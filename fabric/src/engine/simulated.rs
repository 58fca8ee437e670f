//! Dialling and accepting on a simulated network instead of sockets. The rest of the engine is unchanged.

use super::links::Side;
use super::remote::Place;
use super::setups::{Phase, Proved, Setup, SetupError, Whose};
use super::{Alarm, Engine, Entry};
use crate::provider::Provider;
use crate::session::Lane;
use crate::setup::{Dialled, Open, RecordKeys, VERSION_MAX, Welcome};
use crate::sim::{Arrival, End, Path, SimLink, Wire};
use crate::{Config, Error, Peer};
use base::time::Time;
use parking_lot::Mutex;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

/// An engine's attachment to a simulated network.
pub struct Simulated {
    pub wire: Arc<Mutex<Wire>>,
    pub address: SocketAddr,
}

impl Engine {
    /// Creates an engine on a simulated network, at its configured listening address.
    ///
    /// # Errors
    /// The system gives no descriptors.
    pub fn simulated(config: Config, wire: Arc<Mutex<Wire>>) -> Result<Engine, Error> {
        let address = config.listen;
        let config = Config { providers: vec![Provider::Sim], ..config };
        let mut engine = Engine::unheard(config)?;
        engine.simulated = Some(Simulated { wire, address });
        Ok(engine)
    }

    /// The provider of paths to network addresses.
    pub(super) fn inet_provider(&self) -> Provider {
        if self.simulated.is_some() { Provider::Sim } else { Provider::Tcp }
    }

    /// Dials on the simulated network. False if the engine is not simulated or the setup is gone.
    pub(super) fn dial_simulated(&mut self, at: usize, number: u64, now: Time) -> bool {
        let Ok(terms) = self.terms(at, number) else { return false };
        let Some(Simulated { wire, address }) = &self.simulated else { return false };
        let Some((way, _)) = self.remotes[at].way_of_setup(number) else { return false };
        let remote = &self.remotes[at];
        let (to, by) = match remote.ways[way].place {
            Place::Inet(to) => (Some(to), None),
            Place::Round(by) => (remote.given.first().copied(), Some(by)),
            Place::Unix(_) => (None, None),
        };
        if let Some(to) = to {
            wire.lock().dial(Path { from: *address, by, to }, self.identity.local, number, terms);
            self.timers.set(now + self.limits.connect, Alarm::Setup(number));
        }
        true
    }

    /// Handles the timeout of a simulated dial.
    pub(super) fn simulated_is_late(&mut self, number: u64, now: Time) {
        if let Some(at) = self.remote_of_setup(number) {
            self.dial_failed(at, number, SetupError::Io(io::Error::from(io::ErrorKind::TimedOut)), now);
        }
    }

    fn remote_of_setup(&mut self, number: u64) -> Option<usize> {
        self.remotes.iter_mut().find_map(|(at, remote)| remote.way_of_setup(number).map(|_| at))
    }

    /// Handles an event of the simulated network.
    pub fn arrive(&mut self, arrival: Arrival, now: Time) {
        match arrival {
            Arrival::Dialled { path, peer, setup, open } if path.to != self.address() => {
                if let Some(Simulated { wire, .. }) = &self.simulated {
                    wire.lock().pass_on(path, peer, setup, open);
                }
            }
            Arrival::Dialled { path, peer, setup, open } => self.dialled_by(path, peer, setup, &open),
            Arrival::Welcomed { setup, peer, welcome, end } => {
                self.welcomed_by(setup, peer, welcome, end, now)
            }
            Arrival::Refused { setup } => {
                if let Some(at) = self.remote_of_setup(setup) {
                    let refused = io::Error::from(io::ErrorKind::ConnectionRefused);
                    self.dial_failed(at, setup, SetupError::Io(refused), now);
                }
            }
            Arrival::Frames { .. } => self.links.all_again(),
        }
    }

    fn dialled_by(&mut self, path: Path, peer: Peer, setup: u64, open: &Open) {
        let welcome = self.granted(peer, open);
        let Some(wire) = self.simulated.as_ref().map(|simulated| simulated.wire.clone()) else { return };
        let end = wire.lock().welcome(path, setup, self.identity.local, welcome);
        let Some(guest) = self.guests.known(peer, open.session) else { return };
        let lane = if open.lane == 0 { Lane::Urgent } else { Lane::Bulk };
        let token = self.token(Entry::Setup(0));
        let id = self.links.insert(Box::new(SimLink::new(wire, end)), Side::In(guest), lane, token);
        self.entries[token.0 as usize] = Entry::Link(id);
        self.guest_linked(guest, id);
    }

    fn welcomed_by(&mut self, number: u64, peer: Peer, welcome: Welcome, end: End, now: Time) {
        let Some(wire) = self.simulated.as_ref().map(|simulated| simulated.wire.clone()) else { return };
        let link = SimLink::new(wire, end);
        // If the setup has already timed out, the link is dropped.
        let Some(at) = self.remote_of_setup(number) else { return };
        let Some((_, lane)) = self.remotes[at].way_of_setup(number) else { return };
        let token = self.token(Entry::Setup(number));
        let setup = Setup {
            number,
            token,
            stream: None,
            late: now,
            phase: Phase::Connecting,
            whose: Whose::Ours { remote: at },
            input: Vec::new(),
            output: Vec::new(),
            ended: false,
        };
        let keys = RecordKeys { send: [0; 32], receive: [0; 32] };
        let proved = Proved::Dialled(Dialled { peer, version: VERSION_MAX, welcome, keys });
        match self.check(&setup, &proved) {
            Ok(()) => self.linked(setup, Box::new(link), proved, lane, now),
            Err(error) => {
                drop(link);
                self.setup_failed(setup, error, now);
            }
        }
    }
}
