//! Which locks a client gets, and the records that go with them.

use super::contention::InodeAccess;
use super::lock_table::Holder;
use super::{Coordinator, Requester};
use crate::host::RequestTime;
use crate::model::{Error, FileEvent, FileState, Handle, Inode, ListingRecord, record};
use crate::namespace::change::ReadSet;
use crate::namespace::ops::acl;
use crate::namespace::{Batch, Store, read_all};
use crate::rpc::{
    Acquire, CACHING_HANDLE, CacheResponse, ClientId, END_OF_LISTING, IoAccessMode, ListingUpdate, LockGrant,
    MetadataCall, MetadataResponse, MetadataRow, NamespaceOp, RetainedListing, VERSIONS_FORMAT,
};
use dlm::Mode;
use prost::Message;
use rustix::io::Errno;
use std::collections::BTreeMap;

/// A directory with at most this many names is sent whole with any lock.
pub(super) const SMALL_DIRECTORY: u64 = 256;
const NAMES_PER_GRANT: usize = 2_048;
/// With more bytes of extended attributes only the ACLs are cached, unless the file has capabilities.
const XATTR_BYTES_MAX: usize = 4_096;
const PREFETCH_BYTES_MAX: usize = 512 << 10;
const SEQUENCES_MAX: usize = 4_096;

/// The locks to be granted.
pub type GrantPlan = BTreeMap<u64, Mode>;

/// Who has a file open.
#[derive(Default)]
struct FileOpeners {
    own: bool,
    own_writer: bool,
    others: bool,
    other_writer: bool,
    /// A writer that takes no cache locks.
    unlocked_writer: bool,
}

fn is_own(client: ClientId, handle: &Handle) -> bool {
    (handle.node, handle.incarnation) == (client.node.0, client.incarnation)
        && handle.handle & CACHING_HANDLE != 0
}

impl<S: Store> Coordinator<S> {
    fn users(&self, client: ClientId, ino: u64) -> FileOpeners {
        let mut users = FileOpeners::default();
        for (handle, writes) in self.namespace.index.handles_of(ino) {
            let own = is_own(client, &handle);
            users.own |= own;
            users.own_writer |= own && writes;
            users.others |= !own;
            users.other_writer |= !own && writes;
            users.unlocked_writer |= writes && handle.handle & CACHING_HANDLE == 0;
        }
        users
    }

    /// The lock under which `client` can cache `ino`, and change it if `writes`; `None` if it should not.
    pub(super) fn caching_mode(
        &self,
        now: RequestTime,
        client: ClientId,
        inode: &Inode,
        writes: bool,
    ) -> Option<Mode> {
        let (held, users) = (self.table.holder(inode.ino, client), self.users(client, inode.ino));
        match held {
            Some(held) if held.is_being_revoked => return None,
            Some(held) if held.mode.covers(if writes { Mode::EX } else { Mode::PR }) => {
                return Some(held.mode);
            }
            // CW is not converted but revoked, and that waits for the client's I/O, which may be what sent this request.
            Some(held) if held.mode == Mode::CW && users.own => return None,
            _ => {}
        }
        // The last close of a file without a name destroys it.
        let exclusive = writes
            || users.own_writer
            || inode.nlink == 0
            || self.table.takes_turns(now.steady, inode.ino, client);
        let is_free = if exclusive { !users.others } else { !users.other_writer };
        (is_free && self.may_cache(now.steady, client, inode.ino)).then_some(if exclusive {
            Mode::EX
        } else {
            Mode::PR
        })
    }

    /// The locks for an attempt. `None` if the server has to commit it.
    pub(super) fn plan(
        &self,
        now: RequestTime,
        Requester { client, request }: Requester<'_>,
        call: &MetadataCall,
        reads: &ReadSet,
        writes: &Batch,
    ) -> Result<Option<GrantPlan>, Error> {
        let changes = !writes.is_empty();
        if (changes && request.execute) || !call.is_cacheable() {
            return Ok(None);
        }
        let mut plan = GrantPlan::new();
        for &ino in &reads.inos {
            let Some(inode) = self.namespace.shared_inode(ino)?.filter(|inode| !inode.is_for_snapshots())
            else {
                continue;
            };
            let is_written =
                (request.removes && !request.plus) || writes.contains_key(&record::inode_key(ino));
            match self.caching_mode(now, client, &inode, is_written) {
                Some(mode) => drop(plan.insert(ino, mode)),
                None if changes => return Ok(None),
                None => {}
            }
        }
        Ok(Some(plan))
    }

    pub(super) fn acquire(
        &mut self,
        now: RequestTime,
        requester: Requester<'_>,
        acquire: &Acquire,
    ) -> Result<Option<MetadataResponse>, Error> {
        let (client, ino) = (requester.client, acquire.ino);
        let inode = self.namespace.inode(ino)?.filter(|inode| !inode.is_retained).ok_or(Errno::STALE)?;
        let users = self.users(client, ino);
        let may_share_pages = !users.unlocked_writer && !users.own_writer && inode.nlink > 0;
        let event = match acquire.access() {
            // Another writer, even an idle one, may have an interrupted append whose place only the object server
            // knows.
            IoAccessMode::Write if acquire.prefers_caching && !users.other_writer => FileEvent::Own,
            IoAccessMode::Write => FileEvent::Write,
            IoAccessMode::Read if acquire.prefers_caching && may_share_pages => FileEvent::Fill,
            IoAccessMode::Read => FileEvent::Read,
            IoAccessMode::Exclusive => FileEvent::Own,
            // With a writer that takes no cache locks, no mode keeps the client's pages valid, so grant the weakest that allows the I/O.
            IoAccessMode::Pages if users.unlocked_writer && users.own_writer => FileEvent::Write,
            IoAccessMode::Pages if users.unlocked_writer => FileEvent::Read,
            IoAccessMode::Pages if may_share_pages => FileEvent::Fill,
            IoAccessMode::Pages => FileEvent::Own,
        };
        let state = FileState::of(self.table.holder(ino, client).map_or(Mode::NL, |held| held.mode), false);
        // An earlier request waits for all locks on the inode to be revoked. Granting a new one now could starve it.
        if !state.allows(event) && self.table.is_being_revoked(ino) {
            return Ok(None);
        }
        let caching = self.caching_mode(now, client, &inode, event == FileEvent::Write);
        let caching = caching.filter(|mode| FileState::of(*mode, false).allows(event));
        let mode = caching.unwrap_or(state.after(event).mode());
        // Nodes of an older format, like writers without locks, would not ask for the buffers.
        let may_buffer =
            mode == Mode::CW && !users.unlocked_writer && self.namespace.index.format >= VERSIONS_FORMAT;
        if let Some(range) = acquire.range.filter(|_| may_buffer) {
            return Ok(self.grant_range(now, requester, ino, range));
        }
        let reads = ReadSet { inos: vec![ino], keys: vec![record::inline_key(ino)] };
        let grants = self.grant(
            now,
            requester,
            &MetadataCall::Acquire(*acquire),
            GrantPlan::from([(ino, mode)]),
            &reads,
        )?;
        let cache = grants.map(|grants| CacheResponse { grants, ..CacheResponse::default() });
        Ok(cache.map(|cache| MetadataResponse { cache: Some(cache), ..MetadataResponse::default() }))
    }

    /// Starts revoking the locks that conflict with a lock in `mode`. True if there are none.
    fn clear_for_grant(&mut self, now: RequestTime, client: ClientId, ino: u64, mode: Mode) -> bool {
        let conflicts = |held: &Holder| match held.client == client {
            true if !held.ranges().is_empty() => true,
            true => {
                held.is_being_revoked
                    || (held.mode != mode
                        && (held.mode == Mode::CW || held.is_outdated || !mode.covers(held.mode)))
            }
            false => held.excludes(FileState::of(mode, false)),
        };
        // Hundreds of clients may share a directory, and none of them conflicts with a lock that this one has already.
        let is_held =
            self.table.holder(ino, client).is_some_and(|held| held.mode == mode && !conflicts(held));
        is_held || self.table.clear(now.steady, ino, conflicts)
    }

    /// Grants the plan, and what the client is likely to need next.
    pub(super) fn grant(
        &mut self,
        now: RequestTime,
        Requester { client, request }: Requester<'_>,
        call: &MetadataCall,
        plan: GrantPlan,
        reads: &ReadSet,
    ) -> Result<Option<Vec<LockGrant>>, Error> {
        if plan.keys().any(|&ino| self.table.awaits_turn(now.steady, ino, client)) {
            return Ok(None);
        }
        // A read under CR may have sent these before the lock became EX, and the revocation waits for that read. They
        // miss no earlier change, because a client flushes an inode before it asks about it.
        let may_be_awaited = matches!(call, MetadataCall::ReadInline(_))
            || matches!(call.verb(), Some(NamespaceOp::Getattr(_)));
        let mut is_clear = true;
        for &ino in reads.inos.iter().filter(|ino| !plan.contains_key(ino)) {
            let hides_changes = |held: &Holder| {
                held.mode == Mode::EX && (held.client != client || (held.is_being_revoked && !may_be_awaited))
            };
            is_clear &= self.table.clear(now.steady, ino, hides_changes);
            self.table.note_use(now.steady, ino, client, InodeAccess::Read);
        }
        for (&ino, &mode) in &plan {
            is_clear &= self.clear_for_grant(now, client, ino, mode);
        }
        let prefetch = self.prefetch(now, Requester { client, request }, call, reads)?;
        for (&ino, &mode) in prefetch.plan.iter().filter(|(ino, _)| !plan.contains_key(ino)) {
            is_clear &= self.clear_for_grant(now, client, ino, mode);
        }
        if !is_clear {
            return Ok(None);
        }
        let mut grants = Vec::new();
        for (&ino, &mode) in &plan {
            let mut keys: Vec<_> =
                reads.keys.iter().filter(|key| record::lock_of(key) == Some(ino)).cloned().collect();
            // A read that began under CR must not have to ask for the inline data while the new lock is being revoked.
            let with_data = (!request.removes
                && matches!(call.verb(), Some(NamespaceOp::Lookup(_) | NamespaceOp::Open(_))))
                || self.table.holder(ino, client).is_some_and(|held| held.mode == Mode::CR);
            keys.extend(with_data.then(|| record::inline_key(ino)));
            // Each failed lookup sends more of the directory's names, until the client can answer such lookups itself.
            // Prefetched files need their names too.
            let misses = reads.keys.iter().any(|key| key[..1] == *record::NAMES) && reads.inos.len() == 1;
            let lists = misses
                || !prefetch.plan.is_empty()
                || matches!(call, MetadataCall::Make(_))
                || matches!(call.verb(), Some(NamespaceOp::Readdir(_)));
            let (mut after, mut update) = (None, None);
            if call.subject() == ino
                && let Some(inode) = self.namespace.inode(ino)?
            {
                update =
                    request.retained.map(|from| self.listing_update(&inode, from)).transpose()?.flatten();
                after = Some(match &update {
                    Some(update) => update.from.listed,
                    None if lists || inode.entries <= SMALL_DIRECTORY => request.listed,
                    None => END_OF_LISTING,
                });
            }
            grants.extend(
                self.records(client, ino, mode, &keys, after)?.map(|grant| LockGrant { update, ..grant }),
            );
        }
        let (mut bytes, mut prefetched) = (0, Vec::new());
        for (&ino, &mode) in prefetch.plan.iter().filter(|(ino, _)| !plan.contains_key(ino)) {
            let keys = Vec::from_iter(
                (prefetch.with_data.contains(&ino) && bytes < PREFETCH_BYTES_MAX)
                    .then(|| record::inline_key(ino)),
            );
            // A directory's names have come with the lock that this one converts.
            let after = self.table.holder(ino, client).map(|_| END_OF_LISTING);
            if bytes < 2 * PREFETCH_BYTES_MAX {
                let grant = self.records(client, ino, mode, &keys, after);
                bytes += grant.iter().flatten().map(Message::encoded_len).sum::<usize>();
                prefetched.push(grant);
            }
        }
        grants.extend(read_all(prefetched)?.into_iter().flatten());
        if self.sequences.len() >= SEQUENCES_MAX {
            self.sequences.clear();
        }
        self.sequences.extend(prefetch.sequences);
        grants.iter().for_each(|grant| {
            self.table.grant(grant.ino, client, crate::rpc::mode_of(grant.mode), request.number);
            grant.voucher.inspect(|_| self.table.note_voucher(grant.ino, client));
        });
        plan.keys().for_each(|&ino| self.table.begin_turn(now.steady, ino, client));
        Ok(Some(grants))
    }

    /// A grant with the inode, its handles and extended attributes, the records at `keys`, and the names `after` a cookie:
    /// by default all of a small directory.
    pub(super) fn records(
        &self,
        client: ClientId,
        ino: u64,
        mode: Mode,
        keys: &[Vec<u8>],
        after: Option<u64>,
    ) -> Result<Option<LockGrant>, Error> {
        let mut grant = LockGrant { ino, mode: mode as u32, ..LockGrant::default() };
        if !mode.covers(Mode::PR) {
            return Ok(Some(grant));
        }
        let (store, key) = (self.namespace.store(), record::inode_key(ino));
        let Some(value) = store.read(&key)? else { return Ok(None) };
        let inode = self.namespace.decode_inode(ino, &value)?;
        let voucher = keys.iter().any(|key| key.starts_with(record::INLINE)).then(|| self.voucher(&inode));
        let present = |(key, value)| MetadataRow { key, value: Some(value) };
        grant.rows.push(present((key, value)));
        let mut keys: Vec<Vec<u8>> = keys.to_vec();
        keys.retain(|key| match &key[..1] {
            record::INLINE => inode.inline().length > 0,
            prefix => [record::NAMES, record::XATTRS].contains(&prefix),
        });
        grant.all_xattrs = true;
        if !inode.never_had_xattrs {
            let prefix = record::xattr_key(ino, &[]);
            let xattrs = store.scan(&prefix, &prefix, usize::MAX)?;
            // A write removes the capabilities under its lock. Asking for records then could wait for a revocation that
            // waits for the write.
            let capabilities = record::xattr_key(ino, acl::CAPABILITIES);
            grant.all_xattrs = xattrs.iter().map(|(key, value)| key.len() + value.len()).sum::<usize>()
                <= XATTR_BYTES_MAX
                || xattrs.iter().any(|(key, _)| *key == capabilities);
            match grant.all_xattrs {
                true => grant.rows.extend(xattrs.into_iter().map(present)),
                false => keys.extend(
                    [acl::ACCESS, acl::DEFAULT, acl::CAPABILITIES].map(|name| record::xattr_key(ino, name)),
                ),
            }
        }
        for key in keys {
            grant.rows.push(MetadataRow { value: store.read(&key)?, key });
        }
        grant.voucher = voucher.transpose()?.flatten();
        let handles = self.namespace.index.all_handles_of(ino);
        for (handle, writes) in handles.filter(|(handle, _)| mode == Mode::EX || is_own(client, handle)) {
            grant.rows.push(present((record::open_key(&handle), record::handle_value(writes))));
        }
        let after = after.or((inode.entries <= SMALL_DIRECTORY).then_some(0));
        if let Some(after) = after.filter(|&after| inode.is_directory() && after != END_OF_LISTING) {
            let from = record::listing_key(ino, after + 1);
            let names = store.scan(&record::listing_prefix(ino), &from, NAMES_PER_GRANT)?;
            let last = names.last().filter(|_| names.len() == NAMES_PER_GRANT);
            (grant.listed_after, grant.listed) =
                (after, last.map_or(END_OF_LISTING, |(key, _)| record::cookie_of(key)));
            grant.rows.extend(names.into_iter().map(present));
        }
        Ok(Some(grant))
    }

    fn listing_update(
        &self,
        directory: &Inode,
        from: RetainedListing,
    ) -> Result<Option<ListingUpdate>, Error> {
        let Some(names) = self.namespace.removed_since(directory, from.removed) else { return Ok(None) };
        let row = |name: Vec<u8>| {
            let key = record::name_key(directory.ino, &name);
            self.namespace.store().read(&key).map(|value| MetadataRow { key, value })
        };
        let names = read_all(names.into_iter().map(row))?;
        Ok(Some(ListingUpdate { from, to: directory.names_version(), names }))
    }

    pub(super) fn names_after(
        &self,
        directory: u64,
        cookie: u64,
        limit: usize,
    ) -> Result<Vec<(u64, ListingRecord)>, Error> {
        self.namespace.store().names_after(directory, cookie, limit)
    }
}
