//! The main engine's choice of a shard for bulk data. A *route* is one shard's session with one peer.
//!
//! Invariant: an operation gets a route only while that is connected as well as the main engine's own session. So a
//! route that cannot be opened costs speed, and fails nothing. Whatever ends the main session ends the routes too.

use super::outbound::{PeerPath, Rank};
use super::shard::ShardCommand;
use super::{Engine, TimerEvent};
use crate::session::Lane;
use crate::setup::RouteNumber;
use crate::{Error, Peer, Provider};
use base::time::Time;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// A peer gets another route whenever so many bytes have found none idle.
const GROWTH_BYTES: usize = 2 << 20;
/// The busy peers share so many routes for each shard, because each route has buffers. Every peer may have one.
const ROUTES_PER_SHARD: usize = 2;
/// A peer gets no further route while so many are not connected, so that one that refuses them is seldom asked.
const UNCONNECTED_MAX: usize = 4;
/// So many routes to a peer finish their operations through a relay at once, which leaves it room for urgent links.
const RELAYED_MAX: usize = 2;
/// A route closes when a whole such interval has passed without its use.
const SWEEP_INTERVAL: Duration = Duration::from_secs(3);

/// What the main engine and a shard both know of a route.
pub struct Route {
    /// The index of the shard that has the session.
    pub shard: usize,
    pub(super) number: RouteNumber,
    pub(super) peer: Option<Peer>,
    /// The index of the outbound peer in the main engine.
    pub(super) in_main: usize,
    pub(super) state: Mutex<RouteState>,
}

#[derive(Default)]
pub(super) struct RouteState {
    /// The index of the outbound peer in the shard.
    pub in_shard: Option<usize>,
    /// The rank of the best link that is up.
    pub rank: Option<Rank>,
    /// Set once the main engine has ended the route.
    pub ended: Option<Error>,
}

/// One operation's use of a route, which keeps it from being closed as idle.
pub struct RouteLease {
    pub route: Arc<Route>,
    _user: Arc<()>,
}

impl RouteLease {
    /// The index of the outbound peer in the shard, whose lock the caller must hold.
    ///
    /// # Errors
    /// The route has ended since it was chosen.
    pub fn remote(&self) -> Result<usize, Error> {
        let state = self.route.state.lock();
        state.ended.clone().map_or(state.in_shard.ok_or(Error::Closed), Err)
    }
}

struct OpenRoute {
    route: Arc<Route>,
    users: Arc<()>,
    is_recent: bool,
    /// Its operations in flight may use a relay.
    may_relay: bool,
}

impl OpenRoute {
    fn load(&self) -> usize {
        Arc::strong_count(&self.users) - 1
    }

    fn end(self, error: &Error) -> ShardCommand {
        self.route.state.lock().ended = Some(error.clone());
        ShardCommand::Close(self.route, error.clone())
    }
}

/// The routes of a main engine.
#[derive(Default)]
pub struct Routes {
    /// The number of the endpoint's shards.
    pub shards: usize,
    /// By the index of the outbound peer. No list is empty.
    open: BTreeMap<usize, Vec<OpenRoute>>,
    is_sweep_due: bool,
    /// The log has said that a route could not be opened.
    pub has_warned: bool,
}

impl Routes {
    fn to(&self, at: usize) -> &[OpenRoute] {
        self.open.get(&at).map_or(&[], Vec::as_slice)
    }

    /// The operations in flight on the routes to a peer.
    pub fn load(&self, at: usize) -> usize {
        self.to(at).iter().map(OpenRoute::load).sum()
    }

    /// False while the route has to wait for its turn at a relay.
    pub fn admit_to_relay(&mut self, route: &Arc<Route>) -> bool {
        let relayed = self.to(route.in_main).iter().filter(|open| open.may_relay && open.load() > 0).count();
        let mut routes = self.open.get_mut(&route.in_main).into_iter().flatten();
        routes.find(|open| Arc::ptr_eq(&open.route, route)).is_some_and(|open| {
            open.may_relay |= relayed < RELAYED_MAX;
            open.may_relay
        })
    }

    /// The shard with the fewest routes, among those that have none to this peer.
    fn freest_shard(&self, at: usize) -> Option<usize> {
        let mut counts = vec![0; self.shards];
        self.open.values().flatten().for_each(|open| counts[open.route.shard] += 1);
        let is_free = |shard: &usize| self.to(at).iter().all(|open| open.route.shard != *shard);
        (0..self.shards).filter(is_free).min_by_key(|shard| counts[*shard])
    }
}

impl Engine {
    /// The route for a call that moves so many bytes; `None` leaves it to this engine.
    pub fn route_call(&mut self, peer: Peer, bytes: usize, now: Time) -> Option<RouteLease> {
        let at = self.outbound_index(peer);
        self.route(at, bytes, now).inspect(|_| self.outbound[at].calls += 1)
    }

    /// How many routes to a peer are connected.
    pub fn routes_up(&self, at: usize) -> usize {
        self.routes.to(at).iter().filter(|open| open.route.state.lock().rank.is_some()).count()
    }

    /// The route for an operation with the outbound peer `at`. Transfers that a device carries out take one too: a
    /// queue pair keeps to one path through the switches and to one member of a bond.
    pub fn route(&mut self, at: usize, bytes: usize, now: Time) -> Option<RouteLease> {
        let (remote, Routes { shards, open, .. }) = (&mut self.outbound[at], &mut self.routes);
        // A relay has few connections to give, and each link over shared memory would map the peer's buffers again.
        let suits = |(is_relayed, provider): &Rank| !is_relayed && *provider != Provider::Shm;
        let rank = remote.best_up(Lane::Bulk).filter(suits).filter(|_| !self.closed)?;
        let share = (ROUTES_PER_SHARD * *shards / open.len().max(1)).max(1);
        let count = share.min(*shards).min(remote.routes_max);
        let is_usable = |open: &&mut OpenRoute| {
            open.route.number.0 < count && open.route.state.lock().rank.is_some_and(|own| own <= rank)
        };
        // Ties go to the lowest number, so that light traffic lets the other routes close.
        let usable = open.get_mut(&at).into_iter().flatten().filter(is_usable);
        let chosen = usable.min_by_key(|open| (open.load(), open.route.number));
        if chosen.as_ref().is_none_or(|open| open.load() > 0) {
            remote.crowded_bytes += bytes;
        }
        let lease = chosen.map(|open| {
            open.is_recent = true;
            open.may_relay &= open.load() > 0;
            RouteLease { route: open.route.clone(), _user: open.users.clone() }
        });
        if remote.crowded_bytes >= GROWTH_BYTES {
            remote.crowded_bytes = 0;
            self.add_route(at, count, rank, now);
        }
        lease
    }

    /// Opens a route, unless the peer has its first `count`.
    fn add_route(&mut self, at: usize, count: usize, rank: Rank, now: Time) {
        if self.routes.to(at).len() >= self.routes_up(at) + UNCONNECTED_MAX {
            return;
        }
        let is_free =
            |number: &RouteNumber| self.routes.to(at).iter().all(|open| open.route.number != *number);
        let Some(number) = (0..count).map(RouteNumber).find(is_free) else { return };
        let Some(shard) = self.routes.freest_shard(at) else { return };
        let remote = &self.outbound[at];
        let route =
            Arc::new(Route { shard, number, peer: remote.peer, in_main: at, state: Mutex::default() });
        // Better paths do not work now. Worse ones are for the operations in flight when a link fails.
        let paths =
            remote.paths.iter().filter(|path| !path.is_relayed() && !path.unusable && path.rank() >= rank);
        let paths =
            paths.map(|path| PeerPath::new(path.provider, path.address.clone(), &self.limits)).collect();
        let addresses = remote.addresses.clone();
        self.deferred.for_shards.push(ShardCommand::Open { route: route.clone(), addresses, paths });
        self.routes.open.entry(at).or_default().push(OpenRoute {
            route,
            users: Arc::default(),
            is_recent: true,
            may_relay: false,
        });
        if !std::mem::replace(&mut self.routes.is_sweep_due, true) {
            self.timers.set(now + SWEEP_INTERVAL, TimerEvent::RouteSweep);
        }
    }

    /// Closes the routes that nothing has used since the last sweep.
    pub(super) fn sweep_routes(&mut self, now: Time) {
        self.routes.open.retain(|_, routes| {
            let idle = routes.extract_if(.., |open| !std::mem::take(&mut open.is_recent) && open.load() == 0);
            self.deferred.for_shards.extend(idle.map(|open| open.end(&Error::Closed)));
            !routes.is_empty()
        });
        self.routes.is_sweep_due = !self.routes.open.is_empty();
        if self.routes.is_sweep_due {
            self.timers.set(now + SWEEP_INTERVAL, TimerEvent::RouteSweep);
        }
    }

    /// Closes the routes to a peer, and fails their operations.
    pub(super) fn end_routes(&mut self, at: usize, error: &Error) {
        #[cfg(test)]
        if crate::sim::shard_tests::has(crate::sim::shard_tests::CanaryBug::RoutesOutliveDownMark) {
            return;
        }
        let routes = self.routes.open.remove(&at).unwrap_or_default();
        self.deferred.for_shards.extend(routes.into_iter().map(|open| open.end(error)));
    }
}
