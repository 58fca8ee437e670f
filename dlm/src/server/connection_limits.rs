//! Connection limits. No user can lock out the others, and clients cannot exhaust the daemon's descriptors.
//!
//! Invariant: at least a quarter of the connections is reserved for root and the daemon's user.

use parking_lot::Mutex;
use rustix::process::{Resource, getrlimit};
use std::collections::BTreeMap;
use std::sync::Arc;

/// Maximum number of connections, over all users.
const CONNECTIONS_MAX: usize = 4_096;
/// The share of the descriptor limit per connection: it uses two descriptors, and half of the limit is kept for other uses.
const DESCRIPTORS_PER_CONNECTION: u64 = 4;

/// Counts connections against the limits.
#[derive(Debug)]
pub struct ConnectionLimits {
    limit: usize,
    /// The daemon's uid.
    owner: u32,
    /// The number of connections per uid.
    taken: Mutex<BTreeMap<u32, usize>>,
}

/// Counts as one connection until dropped.
#[derive(Debug)]
pub struct ConnectionPermit {
    limits: Arc<ConnectionLimits>,
    uid: u32,
}

impl ConnectionLimits {
    /// Derives the limit from RLIMIT_NOFILE. `owner` is the daemon's uid.
    pub fn new(owner: u32) -> Arc<ConnectionLimits> {
        let descriptors = getrlimit(Resource::Nofile).current;
        let most = descriptors.map_or(CONNECTIONS_MAX, |most| (most / DESCRIPTORS_PER_CONNECTION) as usize);
        ConnectionLimits::of(most.min(CONNECTIONS_MAX), owner)
    }

    fn of(limit: usize, owner: u32) -> Arc<ConnectionLimits> {
        Arc::new(ConnectionLimits { limit, owner, taken: Mutex::default() })
    }

    fn is_privileged(&self, uid: u32) -> bool {
        uid == 0 || uid == self.owner
    }

    /// Admits a connection of `uid`, or returns `None`. Unprivileged users get a quarter of the limit each, and three quarters
    /// together.
    pub fn take(self: &Arc<Self>, uid: u32) -> Option<ConnectionPermit> {
        let mut taken = self.taken.lock();
        let all: usize = taken.values().sum();
        let ordinary: usize =
            taken.iter().filter(|(uid, _)| !self.is_privileged(**uid)).map(|(_, taken)| taken).sum();
        let own = taken.get(&uid).copied().unwrap_or_default();
        let is_fair = self.is_privileged(uid) || own < self.limit / 4 && ordinary < self.limit / 4 * 3;
        if all >= self.limit || !is_fair {
            return None;
        }
        taken.insert(uid, own + 1);
        Some(ConnectionPermit { limits: Arc::clone(self), uid })
    }
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        let mut taken = self.limits.taken.lock();
        match taken.get_mut(&self.uid) {
            Some(more @ 2..) => *more -= 1,
            _ => drop(taken.remove(&self.uid)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_user_keeps_the_others_out_and_all_of_them_not_root() {
        let places = ConnectionLimits::of(16, 1000);
        let fill = |uid| std::iter::from_fn(|| places.take(uid)).collect::<Vec<_>>();
        let (ann, bob) = (fill(2001), fill(2002));
        assert_eq!((ann.len(), bob.len()), (4, 4));
        drop(ann);
        let (cid, dan, eve) = (fill(2003), fill(2004), fill(2005));
        assert_eq!((cid.len(), dan.len(), eve.len()), (4, 4, 0));
        let (own, root) = (places.take(1000), fill(0));
        assert_eq!((own.is_some(), root.len()), (true, 3));
        drop((bob, cid, dan, own, root));
        assert!(places.taken.lock().is_empty());
        assert_eq!(fill(0).len(), 16);
    }
}
