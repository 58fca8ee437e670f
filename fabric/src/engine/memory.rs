//! The engine's operations on regions: registering, granting, revoking, and waiting for arrivals.

use super::Engine;
use super::submit::verdict_to_result;
use crate::frame::RegionAccessHeader;
use crate::region::{Contents, Memory, RegionId, RemoteKey, Rights, Span};
use crate::session::Lane;
use crate::verbs::Adapter;
use crate::{CallTarget, Error, Message, Peer, Provider, Security};
use std::io;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

/// A task that waits for peers' `write_notify` transfers into a region.
pub struct ArrivalWaiter {
    region: RegionId,
    seen: u64,
    waker: Waker,
}

impl Engine {
    /// Allocates memory and registers it as a region.
    ///
    /// # Errors
    /// Out of memory, or too many regions.
    pub fn register(&mut self, length: usize) -> io::Result<(RegionId, Arc<Memory>)> {
        let memory = self.registrations.obtain(length)?;
        Ok((self.register_memory(memory.clone(), length)?, memory))
    }

    /// A region of the first `length` bytes of `memory`.
    ///
    /// # Errors
    /// There are too many regions.
    pub fn register_memory(&mut self, memory: Arc<Memory>, length: usize) -> io::Result<RegionId> {
        self.regions.lock().register(memory, length).ok_or_else(|| io::Error::other("too many regions"))
    }

    /// Removes a region. On return no peer can access its memory.
    pub fn unregister(&mut self, id: RegionId) {
        self.revoke(id);
        let memory = self.regions.lock().unregister(id);
        if let Some(memory) = memory {
            self.registrations.give(memory);
        }
    }

    /// Creates a key for one peer.
    ///
    /// # Errors
    /// The region has too many keys.
    pub fn grant(&mut self, id: RegionId, peer: Peer, rights: Rights) -> io::Result<RemoteKey> {
        let token = self.random();
        let mut key = self.regions.lock().grant(id, peer, rights, token).map_err(io::Error::other)?;
        if let Some(memory) = self.memory_of(id).filter(|memory| self.may_use_devices(memory)) {
            self.devices.expose(&mut key, &memory);
        }
        Ok(key.turned(peer))
    }

    /// The adapters that may access this memory.
    pub fn adapters_for(&self, memory: &Memory) -> Vec<Arc<Adapter>> {
        let rails = self.devices.rails.iter().filter(|_| self.may_use_devices(memory));
        rails.map(|rail| rail.adapter.clone()).collect()
    }

    /// A device puts the memory on the wire as it is, and serves it to any host that has its key.
    pub(super) fn may_use_devices(&self, memory: &Memory) -> bool {
        self.security == Security::Authenticated || memory.contents() == Contents::Ciphertext
    }

    /// See [`Endpoint::path_to`](crate::Endpoint::path_to).
    pub fn path_to(&self, peer: Peer) -> Option<(Provider, Security)> {
        let remote = &self.outbound[*self.by_peer.get(&peer)?];
        let (_, provider) =
            [Lane::Bulk, Lane::Urgent].into_iter().filter_map(|lane| remote.best_up(lane)).min()?;
        Some((provider, if provider == Provider::Shm { Security::Authenticated } else { self.security }))
    }

    /// Increments a region's epoch, which invalidates all earlier keys, including device keys.
    pub fn revoke(&mut self, id: RegionId) {
        self.regions.lock().revoke(id);
        if self.memory_of(id).is_some_and(|memory| !memory.conceal()) {
            tracing::error!(region = %id, "a device does not confirm that a region is revoked; its memory is never used again");
        }
        self.forsake(id);
    }

    fn memory_of(&self, id: RegionId) -> Option<Arc<Memory>> {
        self.regions.lock().memory(id).cloned()
    }

    /// Ends this engine's transfers in flight to and from a region whose keys have been revoked.
    pub fn forsake(&mut self, id: RegionId) {
        #[cfg(test)]
        if self.main.is_some()
            && crate::sim::shard_tests::has(crate::sim::shard_tests::CanaryBug::ShardsMissRevocation)
        {
            return;
        }
        for inbound in self.inbound.iter_mut() {
            inbound.target.forsake(id);
        }
        self.links.detach_region(id.0);
        for link in self.links.ids() {
            self.links.mark_dirty(link);
        }
    }

    /// How many of the peers' `write_notify` transfers have completed in this region.
    pub fn arrivals(&self, id: RegionId) -> u64 {
        self.regions.lock().arrivals(id).unwrap_or(0)
    }

    /// Ready once `count` `write_notify` transfers into the region have completed.
    pub fn poll_arrived(&mut self, id: RegionId, count: u64, context: &mut Context<'_>) -> Poll<()> {
        if self.arrivals(id) >= count {
            return Poll::Ready(());
        }
        if !self
            .arrival_waiters
            .iter()
            .any(|other| other.region == id && other.waker.will_wake(context.waker()))
        {
            self.arrival_waiters.push(ArrivalWaiter {
                region: id,
                seen: self.arrivals(id),
                waker: context.waker().clone(),
            });
        }
        Poll::Pending
    }

    /// Wakes the tasks that wait on a region in which further `write_notify` transfers have completed.
    pub(super) fn wake_arrival_waiters(&mut self) {
        // A linear scan, as waiters are few. A waiter that is woken before its count is reached registers again.
        let regions = self.regions.lock();
        let changed = |awaiting: &mut ArrivalWaiter| {
            regions.arrivals(awaiting.region).is_none_or(|count| count > awaiting.seen)
        };
        let woken = self.arrival_waiters.extract_if(.., changed).map(|awaiting| awaiting.waker);
        self.deferred.wakes.extend(woken);
    }

    /// A transfer within this endpoint: the same checks, but no link.
    ///
    /// # Errors
    /// As for a remote transfer.
    pub fn transfer_local(
        &mut self,
        write: bool,
        key: &RemoteKey,
        offset: u64,
        pieces: &[Span],
        notify: bool,
        target: CallTarget,
    ) -> Result<(), Error> {
        let mut at = offset;
        for piece in pieces {
            let length = piece.length() as u64;
            let access = RegionAccessHeader {
                region: key.region,
                token: key.token,
                epoch: key.epoch,
                notify,
                offset: at,
                length,
                at: 0,
            };
            let there = match self.regions.lock().check(self.identity.local, &access, write) {
                Ok(there) => there,
                Err(verdict) => return verdict_to_result(target, verdict, Message::default()).map(|_| ()),
            };
            if write {
                there.copy_from(piece)
            } else {
                piece.copy_from(&there)
            }
            at = at.saturating_add(length);
        }
        if notify {
            self.regions.lock().notify(RegionId(key.region));
            self.wake_arrival_waiters();
        }
        Ok(())
    }
}
