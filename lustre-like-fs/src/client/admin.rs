//! Administrative operations. The caller checks permissions.

use super::{Client, ReleaseOnDrop};
use crate::model::{
    BLOCK, EntryName, Error, Extent, ObjectRef, ObjectState, REGULAR, StoreNumber, StripePattern,
};
use crate::rpc::admin::{Call, Overview, Request, Response, SurveyRequest};
use crate::rpc::health::{Health, HealthProblemKind, RebalanceProgress};
use crate::rpc::{
    AllocateMode, Create, MetaRequest, MetadataCall, MetadataResponse, MountCreate, NamespaceOp, ObjectCall,
    ReplaceFile, SetCopies, StoresCall, StoresRequest, SurveyFindings, TRANSFER_BYTES_MAX,
};
use base::NodeId;
use bytes::Bytes;
use rangemap::RangeSet;
use rustix::io::Errno;
use std::collections::BTreeMap;
use std::time::Duration;

impl Client {
    /// Sends a request to the metadata server.
    ///
    /// # Errors
    /// EINVAL for a setting that is out of range, ENOENT for an unknown node, ENOSPC for a drain that the other stores
    /// have no room for; the server cannot be reached.
    pub async fn administer(&self, request: Request) -> Result<Response, Error> {
        Ok(self.call(MetadataCall::Admin(request)).await?.admin.unwrap_or_default())
    }

    pub(crate) async fn overview(&self) -> Result<Overview, Error> {
        Ok(self.administer(Request { call: Some(Call::Overview(())) }).await?.overview)
    }

    /// The filesystem's health. If the metadata server has not answered within `timeout`, that is what is wrong.
    pub async fn health(&self, timeout: Duration) -> Health {
        self.health_with(timeout, true).await
    }

    /// As [`Client::health`]. It is quicker without the [`Health::sole_copies`] while a store is out of service.
    pub(crate) async fn health_with(&self, timeout: Duration, with_sole: bool) -> Health {
        let ask = async {
            if !with_sole {
                match self.administer_stores(StoresRequest { call: Some(StoresCall::Health(())) }).await {
                    Err(Error::Errno(Errno::NOSYS)) => {}
                    response => return Ok(*response?.health.unwrap_or_default()),
                }
            }
            match self.peers.metadata(MetadataCall::Health(())).await {
                Err(Error::Errno(Errno::NOSYS)) => self.health_of_format_2().await,
                response => Ok(*response?.health.unwrap_or_default()),
            }
        };
        tokio::time::timeout(timeout, ask).await.ok().and_then(Result::ok).unwrap_or_else(|| {
            let (mut health, remedy) = (Health::default(), "a majority of its nodes must be UP and have working disks; see `ssi nodes` and their ssid-data.log");
            health.add(HealthProblemKind::NoMetadata, 0, "the metadata server does not answer".into(), remedy);
            health.add_slow(self.peers.local().0, &self.peers.waits.slow());
            health
        })
    }

    /// ENOSYS if the metadata's leader runs an older build.
    pub(crate) async fn administer_stores(&self, request: StoresRequest) -> Result<MetadataResponse, Error> {
        self.peers.metadata(MetadataCall::Stores(request)).await
    }

    async fn health_of_format_2(&self) -> Result<Health, Error> {
        let mut findings = SurveyFindings { next: Some(Default::default()), ..SurveyFindings::default() };
        while let Some(from) = findings.next {
            let survey = Call::Survey(SurveyRequest { from, ..SurveyRequest::default() });
            findings.add(self.administer(Request { call: Some(survey) }).await?.findings);
        }
        Ok(Health::of_older_build(findings, self.overview().await?.has_metadata_copies))
    }

    /// Moves some copies from fuller stores to emptier ones, and to other racks. Begin with `from` 0, and go on with
    /// [`RebalanceProgress::next`]. Files stay in use.
    ///
    /// # Errors
    /// ENOSYS if the metadata's leader runs an older build; it cannot be reached.
    pub async fn rebalance(&self, from: u64) -> Result<RebalanceProgress, Error> {
        Ok(self.peers.metadata(MetadataCall::Rebalance(from)).await?.rebalanced.unwrap_or_default())
    }

    /// Sets the time from the start of one background scrub to that of the next; zero: never.
    ///
    /// # Errors
    /// As [`Client::rebalance`].
    pub async fn set_scrub_interval(&self, interval: Duration) -> Result<(), Error> {
        self.peers.metadata(MetadataCall::SetScrubInterval(interval.as_secs())).await.map(drop)
    }

    /// Sets the number of copies of a file, or of new files in a directory; 0: the filesystem's default. Copies are added
    /// and removed in the background.
    ///
    /// # Errors
    /// EPERM unless `uid` is root or the owner, EINVAL for more than [`crate::rpc::admin::COPIES_MAX`].
    pub async fn set_copies_of(&self, ino: u64, copies: u32, uid: u32) -> Result<(), Error> {
        self.call(MetadataCall::SetCopies(SetCopies { ino, copies, uid })).await.map(drop)
    }

    /// Lets `node` create empty stores in place of those that are missing. False if none is.
    ///
    /// # Errors
    /// The node cannot be reached, or cannot write its registry.
    pub async fn replace_stores(&self, node: NodeId) -> Result<bool, Error> {
        Ok(self.peers.store(StoreNumber::first_of(node), ObjectCall::ReplaceStores(())).await?.length > 0)
    }

    /// As [`Client::replace_stores`], for one store. The node's data daemon keeps running.
    pub(crate) async fn replace_store(&self, store: StoreNumber) -> Result<bool, Error> {
        Ok(self.peers.store(store, ObjectCall::ReplaceDisk(store.disk().0.into())).await?.length > 0)
    }

    /// Gives the regular file with this name another layout, by copying its data to a new inode that takes its name and attributes.
    /// If that fails the file stays as it is.
    ///
    /// # Errors
    /// EBUSY if it is open or changes meanwhile, EMLINK if it has several names, EINVAL if it is no regular file; ENOSPC.
    /// EUCLEAN if it is damaged.
    pub async fn restripe(&self, place: EntryName, pattern: StripePattern) -> Result<(), Error> {
        let found = self.call(crate::rpc::idempotent(NamespaceOp::Lookup(place.clone()))).await?;
        let old = self.current(super::File::of(&found)?.attr.ino).await?;
        if old.attr.nlink > 1 {
            return Err(Errno::MLINK.into());
        }
        let caller = self.caller(0, 0);
        let handle = Some(self.handle(0, self.handle_number(caller)));
        let create = Create {
            place: Some(place.clone()),
            mode: REGULAR,
            pattern: Some(pattern),
            handle,
            ..Create::default()
        };
        let verb = Some(NamespaceOp::Create(create));
        let request = MetaRequest { operation: Some(caller.operation), uid: 0, gid: 0, verb };
        let made = self
            .call(MetadataCall::Make(MountCreate { request, umask: 0, unnamed: true, is_spare: false }))
            .await?;
        let new = made.reply.attr.ok_or(Errno::IO)?.ino;
        let _open =
            ReleaseOnDrop { client: self, handle: Some(self.handle(new, self.handle_number(caller))) };
        self.set_copies_of(new, found.copies, 0).await?;
        self.copy_data(old.attr.ino, new, old.attr.size).await?;
        Box::pin(self.copy_reserved_space(&old, new)).await?;
        self.sync(new).await?;
        // The attributes are the old file's, so the copying must not count as a write.
        let stats = Vec::from_iter(self.current(new).await?.map.objects.iter().map(|object| object.stat));
        stats.iter().all(|stat| stat.state() != ObjectState::Lost).then_some(()).ok_or(Errno::IO)?;
        let set = crate::rpc::Setattr { ino: new, ..Default::default() };
        self.call(MetadataCall::SetTimes(crate::rpc::SetTimes { set, stats })).await?;
        let (version, mtime) = (old.map.version, old.attr.mtime);
        self.call(MetadataCall::Substitute(ReplaceFile { place, old: old.attr.ino, version, mtime, new }))
            .await
            .map(drop)
    }

    /// The bytes of a file that have space, also beyond its end. A store of release 0.4 does not tell.
    async fn allocation(&self, file: &super::File) -> Result<RangeSet<u64>, Error> {
        let (layout, mut allocated) = (&file.layout, RangeSet::new());
        let mut next = BTreeMap::from_iter(file.map.objects.iter().map(|object| (object.stat.stripe, 0)));
        while !next.is_empty() {
            let asked = std::mem::take(&mut next);
            let ask = |object: ObjectRef| asked.get(&object.stripe).copied().map(ObjectCall::Allocation);
            let replies = match self.call_objects(file, ask).await {
                Err(Error::Errno(Errno::NOSYS)) => break,
                replies => replies?,
            };
            for (stripe, reply) in replies {
                for Extent { mut offset, length } in reply.extents {
                    let end = offset.saturating_add(length);
                    while offset < end {
                        let stop = end.min((offset + 1).next_multiple_of(layout.stripe_size));
                        allocated
                            .insert(layout.file_end(stripe, offset + 1) - 1..layout.file_end(stripe, stop));
                        offset = stop;
                    }
                    next.insert(stripe, end);
                }
            }
        }
        Ok(allocated)
    }

    /// Reserves what a file has allocated and not written, which reads like a hole.
    async fn copy_reserved_space(&self, from: &super::File, to: u64) -> Result<(), Error> {
        let new = self.fetch(to).await?;
        let (wanted, mut present) = (self.allocation(from).await?, self.allocation(&new).await?);
        present.extend((new.map.inline.length > 0).then(|| 0..new.map.inline.length.next_multiple_of(BLOCK)));
        for gap in Vec::from_iter(wanted.iter().flat_map(|range| present.gaps(range))) {
            let allocate = || {
                Box::pin(self.allocate_open(
                    to,
                    AllocateMode::KeepSize as u32,
                    gap.start,
                    gap.end - gap.start,
                ))
            };
            match self.making_room(to, allocate).await {
                Err(Error::Errno(Errno::OPNOTSUPP)) => break,
                allocated => allocated?,
            }
        }
        Ok(())
    }

    /// Copies a file's data to another inode, keeping its holes.
    async fn copy_data(&self, from: u64, to: u64, size: u64) -> Result<(), Error> {
        let mut offset = 0;
        loop {
            offset = match self.seek(from, offset, false).await {
                Err(Error::Errno(Errno::NXIO)) => return self.truncate(self.fetch(to).await?, size).await,
                data => data?,
            };
            let hole = self.seek(from, offset, true).await?;
            while offset < hole {
                let length = (hole - offset).min(TRANSFER_BYTES_MAX as u64);
                let bytes = Bytes::from(self.read_pooled(from, offset, length as u32).await?.concat());
                if bytes.len() as u64 != length {
                    return Err(Errno::BUSY.into());
                }
                let payload = bytes.into();
                let write = || Box::pin(self.write_open(to, offset, &payload));
                if self.completing(to, self.making_room(to, write).await?, length, write).await? != length {
                    return Err(Errno::NOSPC.into());
                }
                offset += length;
            }
        }
    }
}
