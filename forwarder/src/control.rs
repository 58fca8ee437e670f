//! The protocol between `ssid` and its forwarder, which may be of an older release. A connection carries one byte with
//! descriptors, an [`Order`] and an [`Inventory`].

use crate::TreeId;
use base::NodeId;
use base::descriptors;
use membership::{Node, View};
pub(crate) use pm::loans::{Locate, SERVICE};
use prost::{Message, Oneof};
use rustix::net::{RecvFlags, SendFlags};
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use tokio::io::Interest;
use tokio::net::UnixStream;

/// The forwarder's socket in the state directory.
pub(crate) const SOCKET: &str = "fwd.sock";

/// Where a tree is served.
#[derive(Clone, PartialEq, Message)]
pub struct Route {
    /// A [`TreeId`].
    #[prost(uint64, tag = "1")]
    pub tree: u64,
    /// The node that serves it, or is about to.
    #[prost(uint32, tag = "2")]
    pub owner: u32,
    /// Grows with each change of the owner.
    #[prost(uint64, tag = "3")]
    pub epoch: u64,
    /// Another node can take over, so requests wait while the owner is DOWN.
    #[prost(bool, tag = "4")]
    pub has_standby: bool,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct Routes {
    /// A restarted `ssid` may know less than its forwarder, which keeps the higher revision.
    #[prost(uint64, tag = "1")]
    pub revision: u64,
    #[prost(message, repeated, tag = "2")]
    pub all: Vec<Route>,
}

/// What a forwarder knows about the cluster.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct ClusterMap {
    #[prost(message, required, tag = "1")]
    pub view: View,
    #[prost(message, required, tag = "2")]
    pub routes: Routes,
}

impl ClusterMap {
    /// Takes the parts of `new` that are not older, and says whether that has changed anything. Every order brings a
    /// map, also those that its watchers cause, so waking them for an equal one would never end.
    pub(crate) fn learn(&mut self, new: ClusterMap) -> bool {
        let has_view = new.view.epoch >= self.view.epoch && new.view != self.view;
        let has_routes = new.routes.revision >= self.routes.revision && new.routes != self.routes;
        if has_view {
            self.view = new.view;
        }
        if has_routes {
            self.routes = new.routes;
        }
        has_view || has_routes
    }

    pub fn live(&self, node: NodeId) -> Option<&Node> {
        self.view.node(node).filter(|node| node.is_alive())
    }

    pub fn route(&self, tree: TreeId) -> Option<&Route> {
        self.routes.all.iter().find(|route| route.tree == tree.0)
    }
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct Order {
    #[prost(message, required, tag = "1")]
    pub map: ClusterMap,
    #[prost(oneof = "Task", tags = "2, 3, 4, 5, 6, 7")]
    pub task: Option<Task>,
}

/// Each has a [`TreeId`]. The methods of [`crate::Forwarder`] explain them.
#[derive(Clone, Copy, PartialEq, Oneof)]
pub(crate) enum Task {
    #[prost(uint64, tag = "2")]
    Mount(u64),
    #[prost(uint64, tag = "3")]
    Serve(u64),
    #[prost(uint64, tag = "4")]
    TakeOver(u64),
    #[prost(uint64, tag = "5")]
    Release(u64),
    #[prost(uint64, tag = "6")]
    Fail(u64),
    #[prost(uint64, tag = "7")]
    Probe(u64),
}

/// What a forwarder is doing.
#[derive(Clone, PartialEq, Message)]
pub struct Inventory {
    #[prost(string, tag = "1")]
    pub(crate) error: String,
    #[prost(message, required, tag = "2")]
    pub(crate) location: Location,
    /// The trees whose mounts it answers.
    #[prost(uint64, repeated, tag = "3")]
    pub mounted: Vec<u64>,
    /// The trees that it serves.
    #[prost(uint64, repeated, tag = "4")]
    pub served: Vec<u64>,
    /// The trees in which this node's programs have open files.
    #[prost(uint64, repeated, tag = "5")]
    pub in_use: Vec<u64>,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct Location {
    #[prost(string, tag = "1")]
    pub error: String,
    /// 0 if the node has no forwarder.
    #[prost(fixed64, tag = "2")]
    pub run: u64,
    #[prost(uint32, tag = "3")]
    pub port: u32,
    #[prost(uint64, tag = "4")]
    pub incarnation: u64,
}

pub(crate) async fn send_descriptors(stream: &UnixStream, fds: &[BorrowedFd<'_>]) -> io::Result<()> {
    let send = || Ok(descriptors::send(stream.as_fd(), &[0], fds, SendFlags::empty())?);
    stream.async_io(Interest::WRITABLE, send).await.map(drop)
}

pub(crate) async fn receive_descriptors(stream: &UnixStream) -> io::Result<Vec<OwnedFd>> {
    let receive = || Ok(descriptors::receive(stream.as_fd(), &mut [0], RecvFlags::empty())?.descriptors);
    stream.async_io(Interest::READABLE, receive).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_equal_or_older_map_is_no_change() {
        let mut known = ClusterMap::default();
        let changes = [(2, 2), (2, 2), (1, 1), (1, 3), (3, 1)].map(|versions| {
            let mut new = ClusterMap::default();
            (new.view.epoch, new.routes.revision) = versions;
            known.learn(new)
        });
        assert_eq!(
            (changes, known.view.epoch, known.routes.revision),
            ([true, false, false, true, true], 3, 3)
        );
    }
}
