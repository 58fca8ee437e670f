//! How the handshake names a route, and an endpoint's shards. Releases up to 0.3.0 ignore both places.

use super::{OpenReply, OpenRequest};

/// Where a route's number lies in [`OpenRequest::rail`].
const ROUTE_SHIFT: u32 = 16;
/// The entry of [`OpenReply::slots`] after those of the channels.
const SHARDS_ENTRY: usize = 4;

/// Tells the routes from one endpoint to another apart. The first is 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct RouteNumber(pub usize);

impl OpenRequest {
    /// `None` for a session of the dialling end's main engine.
    pub(crate) fn route(&self) -> Option<RouteNumber> {
        ((self.rail >> ROUTE_SHIFT) as usize).checked_sub(1).map(RouteNumber)
    }

    pub(crate) fn for_route(mut self, route: Option<RouteNumber>) -> OpenRequest {
        self.rail |= route.map_or(0, |number| number.0 as u32 + 1) << ROUTE_SHIFT;
        self
    }
}

impl OpenReply {
    /// How many routes the accepting end takes from one peer. An endpoint without shards takes one, so that a server
    /// can spread many small clients over its own.
    pub(crate) fn routes_max(&self) -> usize {
        self.slots.get(SHARDS_ENTRY).map_or(0, |shards| (*shards as usize).max(1))
    }

    pub(crate) fn with_shards(mut self, shards: usize) -> OpenReply {
        self.slots.insert(SHARDS_ENTRY, shards as u32);
        self
    }
}
