//! An engine as a *shard*: one of the further engines of an endpoint, which carry only bulk data.
//!
//! A shard has no listener and no list of peers. The main engine hands it routes to dial and connections that it has
//! authenticated, and shares its regions and adapters with it.
//!
//! Invariant: a shard may take the main engine's lock while it holds its own, and never the other way round.

use super::links::LinkOwner;
use super::outbound::{OutboundPeer, PeerPath};
use super::routes::Route;
use super::setups::{ConnectionSetup, ConnectionSetups, SetupError, SetupPhase};
use super::{Engine, TimerEvent, TokenOwner};
use crate::session::{Lane, LinkId};
use crate::setup::{OpenRequest, RouteNumber};
use crate::{Config, Error, Peer};
use base::time::Time;
use parking_lot::Mutex;
use std::net::SocketAddr;
use std::sync::Arc;

/// A shard with so many inbound sessions accepts only a peer's first route, to bound the memory of its links.
const INBOUND_ROUTES_MAX: usize = 3;
pub(super) const NO_ROOM: &str = "there is no room for another route";
/// The bits of a setup's number from here on name its engine.
pub(super) const SETUP_ENGINE_SHIFT: u32 = 48;

/// What the main engine has a shard do, once it has released its own lock.
pub enum ShardCommand {
    Open {
        route: Arc<Route>,
        addresses: Vec<SocketAddr>,
        paths: Vec<PeerPath>,
    },
    /// The route's operations fail with this error.
    Close(Arc<Route>, Error),
    /// The shard with this index goes on with an authenticated connection.
    Adopt(usize, Box<ConnectionSetup>),
    /// An adapter or some of its connections have failed. The shard with this index must look at its links.
    CheckDevices(usize),
}

impl ShardCommand {
    /// The index of the shard that the command is for.
    pub fn shard(&self) -> usize {
        match self {
            ShardCommand::Open { route, .. } | ShardCommand::Close(route, _) => route.shard,
            ShardCommand::Adopt(shard, _) | ShardCommand::CheckDevices(shard) => *shard,
        }
    }
}

impl Engine {
    /// Makes one more shard for `main`, which must not have run yet.
    ///
    /// # Errors
    /// A file descriptor cannot be created.
    pub fn new_shard(main: &Arc<Mutex<Engine>>) -> Result<Engine, Error> {
        let mut model = main.lock();
        let (key, cluster) = (model.identity.keys.current.clone(), &model.identity.cluster);
        let mut config = Config::new(model.local(), model.address(), key, cluster);
        (config.security, config.providers) = (model.security, model.providers.clone());
        config.limits = model.limits.clone();
        let mut shard = Engine::without_listeners(config)?;
        model.routes.shards += 1;
        shard.setups = ConnectionSetups::numbered_from((model.routes.shards as u64) << SETUP_ENGINE_SHIFT);
        (shard.regions, shard.simulated) = (model.regions.clone(), model.simulated.clone());
        shard.devices.thread =
            crate::verbs::ServingThread { number: model.routes.shards, ..model.devices.thread };
        shard.main = Some(main.clone());
        Ok(shard)
    }

    /// The shard that serves this request; `None` for this engine. All links of a session get the same answer.
    pub(super) fn shard_for(&self, peer: Peer, open: &OpenRequest) -> Option<usize> {
        // Fibonacci hashing puts the first routes of neighbouring nodes far apart.
        let first = (u64::from(peer.node.0.wrapping_mul(0x9e37_79b9)) * self.routes.shards as u64) >> 32;
        (first as usize + open.route()?.0).checked_rem(self.routes.shards)
    }

    /// True if this is a new route for which there is no room.
    pub(super) fn refuses_route(&self, peer: Peer, open: &OpenRequest) -> bool {
        open.route().is_some_and(|number| number > RouteNumber(0))
            && self.inbound.index_of(peer, open.session).is_none()
            && self.inbound.iter().filter(|inbound| !inbound.links.is_empty()).count() >= INBOUND_ROUTES_MAX
    }

    /// Passes an authenticated connection on to a shard.
    pub(super) fn hand_over(&mut self, setup: ConnectionSetup, shard: usize) {
        // Deregistering cannot fail: the acceptor registered the socket.
        let _ = setup.stream.as_ref().map(|stream| self.reactor.forget(stream));
        self.release(setup.token);
        self.deferred.for_shards.push(ShardCommand::Adopt(shard, Box::new(setup)));
    }

    /// Carries out a command of the main engine.
    pub fn obey(&mut self, command: ShardCommand, now: Time) {
        let Some(main) = self.main.as_ref().filter(|_| !self.closed) else { return };
        let rails = main.lock().devices.rails.clone();
        (self.devices.rails, self.now) = (rails, now);
        match command {
            ShardCommand::Open { route, addresses, paths } => self.open_route(route, addresses, paths, now),
            ShardCommand::Close(route, error) => {
                let Some(at) = route.state.lock().in_shard.take() else { return };
                self.disconnect(at, &error);
                self.outbound.remove(at);
            }
            ShardCommand::Adopt(_, setup) => self.adopt(*setup, now),
            ShardCommand::CheckDevices(_) => self.check_verbs_links(now),
        }
    }

    fn open_route(&mut self, route: Arc<Route>, addresses: Vec<SocketAddr>, paths: Vec<PeerPath>, now: Time) {
        // Another thread's `Close` may have overtaken this command.
        if route.state.lock().ended.is_some() {
            return;
        }
        let remote = OutboundPeer::new(route.peer, self.random(), &self.limits);
        let at =
            self.outbound.insert(OutboundPeer { addresses, paths, route: Some(route.clone()), ..remote });
        route.state.lock().in_shard = Some(at);
        self.dial_lane(at, Lane::Bulk, false, now);
    }

    fn adopt(&mut self, mut setup: ConnectionSetup, now: Time) {
        let number = self.setups.number();
        (setup.number, setup.token) = (number, self.token(TokenOwner::Setup(number)));
        let SetupPhase::HandOver(opened, _) = std::mem::replace(&mut setup.phase, SetupPhase::Connecting)
        else {
            return self.close_setup(setup);
        };
        let watched = setup.stream.as_ref().map_or(Ok(()), |stream| self.reactor.watch(stream, setup.token));
        if let Err(error) = watched.map_err(Into::into).and_then(|()| self.begin_welcome(&mut setup, opened))
        {
            return self.setup_failed(setup, error, now);
        }
        self.timers.set(setup.deadline, TimerEvent::Setup(number));
        self.setups.insert(setup);
        self.step_setup(number, now);
    }

    /// Closes a route's relayed link after its last operation. It gets no further ones.
    pub(super) fn leave_relay_if_idle(&mut self, at: usize) {
        if let Some(path) = self.outbound[at].paths.iter_mut().find(|path| path.is_relayed())
            && let Some(link) = path.link(Lane::Bulk)
            && self.calls.count(at) == 0
        {
            path.unusable = true;
            self.links.queue_close(link);
        }
    }

    /// Logs the endpoint's first route that cannot be opened for a reason other than the network or the peer's load.
    pub(super) fn warn_of_route(&self, error: &SetupError) {
        let why = match error {
            SetupError::Unsupported(why) if why != NO_ROOM => why.clone(),
            SetupError::Io(error) if error.kind() == std::io::ErrorKind::Other => error.to_string(),
            _ => return,
        };
        if self.main.as_ref().is_some_and(|main| !std::mem::replace(&mut main.lock().routes.has_warned, true))
        {
            tracing::warn!("an I/O thread cannot connect, so fewer threads carry bulk data: {why}");
        }
    }

    /// Tells the main engine how a route is connected, after its links have changed.
    pub(super) fn publish_route(&self, at: usize) {
        let remote = &self.outbound[at];
        let (Some(route), Some(main)) = (&remote.route, &self.main) else { return };
        route.state.lock().rank = remote.best_up(Lane::Bulk);
        if let Some(loss) = &remote.first_loss {
            let mut main = main.lock();
            if route.state.lock().ended.is_none() {
                main.outbound[route.in_main].first_loss.get_or_insert_with(|| loss.clone());
            }
        }
    }

    /// Brings the main engine's counters up to date with this shard's links. Returns the number of inbound links.
    pub fn report_links(&mut self) -> usize {
        self.links.ids().into_iter().for_each(|id| self.report_traffic(id));
        self.inbound.iter().map(|inbound| inbound.links.len()).sum()
    }

    /// Adds a link's new traffic to that of the main engine's link on the same path, or else to the peer's total.
    pub(super) fn report_traffic(&mut self, id: LinkId) {
        let (Some(main), Some(linked)) = (&self.main, self.links.links.get_mut(id.0 as usize)) else {
            return;
        };
        let LinkOwner::Outbound(at) = linked.side else { return };
        let Some(OutboundPeer { route: Some(route), paths, .. }) = self.outbound.get(at) else { return };
        let (new, main) = (linked.take_unreported(), &mut *main.lock());
        let Some(theirs) = main.outbound.get_mut(route.in_main).filter(|theirs| theirs.peer == route.peer)
        else {
            return;
        };
        let own = paths.iter().find(|path| path.link(Lane::Bulk) == Some(id));
        let is_same = |path: &&PeerPath| {
            own.is_some_and(|own| (own.provider, &own.address) == (path.provider, &path.address))
        };
        let link = theirs.paths.iter().find(is_same).and_then(|path| path.link(Lane::Bulk));
        match link.and_then(|link| main.links.links.get_mut(link.0 as usize)) {
            Some(linked) => linked.routed += new,
            None => theirs.closed_traffic += new,
        }
    }
}
