//! The public API for registered memory and one-sided transfers.
//!
//! A device may take milliseconds to register or release memory, so that is done before the engine is locked for it.

use super::Endpoint;
use super::shared::EndpointState;
use crate::engine::Transfer;
use crate::region::{Memory, RegionId, RemoteKey, Rights, Span};
use crate::{CallTarget, Error, Peer, Provider, Security};
use std::sync::Arc;
use std::time::Duration;

/// Registered memory to which peers can be granted access. Dropping it revokes its keys and returns the memory to the cache.
pub struct Region {
    shared: Arc<EndpointState>,
    id: RegionId,
    memory: Arc<Memory>,
    length: usize,
}

impl std::fmt::Debug for Region {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Region({}, {} bytes)", self.id.0, self.length)
    }
}

impl Region {
    pub(super) fn new(shared: Arc<EndpointState>, length: usize) -> Result<Region, Error> {
        let (id, memory) = shared
            .with(|engine, _| engine.register(length))
            .map_err(|error| Error::NoMemory(Arc::new(error)))?;
        Ok(Region { shared, id, memory, length })
    }

    /// The region's length in bytes.
    pub fn length(&self) -> usize {
        self.length
    }

    /// The whole region, for transfers and for copying in and out.
    pub fn span(&self) -> Span {
        Span::of(&self.memory, 0, self.length).expect("a region is as long as its memory or shorter")
    }

    /// A subrange; `None` if it is out of bounds.
    pub fn part(&self, offset: usize, length: usize) -> Option<Span> {
        self.span().part(offset, length)
    }

    /// Creates a key that gives this one peer access until it is revoked.
    ///
    /// # Errors
    /// The region has too many keys: [`Error::NoMemory`].
    pub fn grant(&self, peer: Peer, rights: Rights) -> Result<RemoteKey, Error> {
        self.register_ahead(Some(rights));
        let granted = self.shared.with(|engine, _| engine.grant(self.id, peer, rights));
        granted.map_err(|error| Error::NoMemory(Arc::new(error)))
    }

    /// Registers the memory with every RDMA device now, so that no later transfer waits for that: for keys with the
    /// rights `remote`, or else as the local side of transfers. False if transfers do not use a device, or if one
    /// refuses the memory.
    pub fn register_ahead(&self, remote: Option<Rights>) -> bool {
        let adapters = self.shared.with(|engine, _| engine.adapters_for(&self.memory));
        !adapters.is_empty()
            && adapters.iter().all(|adapter| match remote {
                Some(rights) => adapter.expose(&self.memory, self.length as u64, rights).is_ok(),
                None => adapter.local_registration(&self.memory).is_ok(),
            })
    }

    /// Revokes all keys of the region by incrementing its epoch. On return no peer writes into the region any more.
    pub fn revoke(&self) {
        self.memory.conceal();
        self.shared.with(|engine, _| engine.revoke(self.id));
        self.stop_shards();
    }

    /// The keys must be invalid already, or a shard could begin another transfer afterwards.
    fn stop_shards(&self) {
        self.shared.shards.iter().for_each(|shard| shard.state.with(|engine, _| engine.forsake(self.id)));
    }

    /// How many of the peers' [`Endpoint::write_notify`] calls have completed in this region.
    pub fn arrivals(&self) -> u64 {
        self.shared.with(|engine, _| engine.arrivals(self.id))
    }

    /// Waits until a total of `count` [`Endpoint::write_notify`] calls of peers have completed in this region.
    pub async fn arrived(&self, count: u64) {
        std::future::poll_fn(|context| {
            self.shared.with(|engine, _| engine.poll_arrived(self.id, count, context))
        })
        .await;
    }
}

impl Drop for Region {
    fn drop(&mut self) {
        self.memory.conceal();
        self.shared.with(|engine, _| engine.unregister(self.id));
        self.stop_shards();
    }
}

impl Endpoint {
    /// As [`Endpoint::register`], for memory that the caller supplies, such as a part of a file ([`Memory::in_file`]).
    ///
    /// # Errors
    /// [`Error::NoMemory`]: there are too many regions.
    pub fn register_memory(&self, memory: Arc<Memory>) -> Result<Region, Error> {
        let (shared, length) = (self.shared().clone(), memory.length());
        let id = shared.with(|engine, _| engine.register_memory(memory.clone(), length));
        Ok(Region { id: id.map_err(|error| Error::NoMemory(Arc::new(error)))?, shared, memory, length })
    }

    /// The best transport that is connected to a peer, and whether this end has it encrypted.
    #[doc(hidden)]
    pub fn path_to(&self, peer: Peer) -> Option<(Provider, Security)> {
        self.shared().with(|engine, _| engine.path_to(peer))
    }

    /// Gathers local spans and writes them contiguously into a remote region. On success all bytes have been placed.
    ///
    /// # Errors
    /// As [`Endpoint::call`], and [`Error::Denied`], [`Error::Revoked`], [`Error::OutOfBounds`]. Any part may have been written.
    pub async fn write(
        &self,
        key: &RemoteKey,
        offset: u64,
        pieces: &[Span],
        deadline: Duration,
    ) -> Result<(), Error> {
        self.transfer(true, key, offset, pieces, false, deadline).await
    }

    /// As [`Endpoint::write`], and increments the region's arrival counter once all bytes are placed.
    ///
    /// # Errors
    /// As [`Endpoint::write`].
    pub async fn write_notify(
        &self,
        key: &RemoteKey,
        offset: u64,
        pieces: &[Span],
        deadline: Duration,
    ) -> Result<(), Error> {
        self.transfer(true, key, offset, pieces, true, deadline).await
    }

    /// Reads a range of a remote region and scatters it into local spans, in order.
    ///
    /// # Errors
    /// As [`Endpoint::write`]. Any part may have been read.
    pub async fn read(
        &self,
        key: &RemoteKey,
        offset: u64,
        pieces: &[Span],
        deadline: Duration,
    ) -> Result<(), Error> {
        self.transfer(false, key, offset, pieces, false, deadline).await
    }

    async fn transfer(
        &self,
        write: bool,
        key: &RemoteKey,
        offset: u64,
        pieces: &[Span],
        notify: bool,
        timeout: Duration,
    ) -> Result<(), Error> {
        let shared = self.shared();
        if key.owner == shared.local {
            let target = CallTarget::Peer(key.owner);
            return shared
                .with(|engine, _| engine.transfer_local(write, key, offset, pieces, notify, target));
        }
        let transfer = Transfer { write, key: *key, offset, pieces: pieces.to_vec(), notify, timeout };
        shared.transfer(|engine| engine.outbound_index(key.owner), transfer).await
    }
}
