//! What the client adds to each operation, and what it keeps of the reply.

use super::call::{Call, CallerState};
use super::effect::Effect;
use super::inodes::RemoteInode;
use super::recent::RecentReply;
use crate::ioctls::{Argument, Ioctl};
use crate::peers::Scope;
use crate::wire::{FileState, HeldLock, Reply, Request, fuse_message};
use bytes::Bytes;
use fuse::{Errno, Operation, abi, open_flags};
use pm::rights::{Right, Rights};
use rustix::io::Result;
use std::time::Instant;
use zerocopy::{FromBytes, Immutable, IntoBytes};

/// `PollIn.flags`: a thread sleeps until the file is ready.
const POLL_SCHEDULE_NOTIFY: u32 = 1;
/// `IoctlIn.flags`: the caller is a 32-bit program, whose layouts differ.
const IOCTL_COMPAT: u32 = 1;
/// Of one inode. Keeps a file's state within one message.
const LOCKS_MAX: usize = 16_384;

fn encode(value: impl IntoBytes + Immutable) -> Bytes {
    Bytes::copy_from_slice(value.as_bytes())
}

impl Call {
    /// Returns the payload of the reply to the kernel.
    pub async fn run(&self, operation: &Operation) -> Result<Bytes> {
        let payload = |reply: Reply| reply.payload;
        let with_other =
            |id| Ok::<_, Errno>(Request { other: self.mount.resolve(id)?.handle, ..self.as_caller() });
        let attr_reply =
            |reply| Ok(encode(abi::AttrReply { attr: self.attributes(&reply)?, ..Default::default() }));
        match *operation {
            Operation::Lookup { ref name } => {
                // A lookup does not wait for a killed writer of the file, so it must not answer the next GETATTR.
                let is_settled = !self.mount.peers.abandoned.has_any(&Scope::Tree(self.mount.tree));
                let reply = self.plain(Effect::None).await?;
                self.check_rename(name, &reply.inode).await?;
                let entry = self.entry(&reply)?;
                // An open file's size comes from GETATTR alone, which also updates the kernel's.
                let is_tracked = entry.attr.mode & libc::S_IFMT == libc::S_IFREG
                    && self.mount.files.lock().open_count(entry.nodeid) > 0;
                if !is_tracked {
                    self.mount.inodes.lock().set_size(entry.nodeid, entry.attr.size);
                }
                self.note(entry.nodeid, (is_settled && !is_tracked).then_some(entry.attr), &reply);
                Ok(encode(entry))
            }
            Operation::GetAttr { .. } => {
                let cached_size = self.mount.inodes.lock().size(self.header.nodeid);
                let reply = self.send(Effect::None, Request { cached_size, ..Request::default() }).await?;
                self.invalidate_others().await;
                self.mount.inodes.lock().set_size(self.header.nodeid, self.attributes(&reply)?.size);
                self.note(self.header.nodeid, None, &reply);
                attr_reply(reply)
            }
            Operation::SetAttr(_) => attr_reply(self.send(Effect::Repeatable, self.as_caller()).await?),
            Operation::SymLink { .. } | Operation::MkNod { .. } | Operation::MkDir { .. } => {
                self.entry(&self.send(Effect::Once, self.as_caller()).await?).map(encode)
            }
            Operation::Link { existing, .. } => {
                self.entry(&self.send(Effect::Once, with_other(existing)?).await?).map(encode)
            }
            Operation::Rename { new_parent, .. } => {
                self.send(Effect::Once, with_other(new_parent)?).await.map(payload)
            }
            Operation::Unlink { .. }
            | Operation::RmDir { .. }
            | Operation::SetXattr { .. }
            | Operation::RemoveXattr { .. } => self.send(Effect::Once, self.as_caller()).await.map(payload),
            Operation::ListXattr { .. } => self.send(Effect::None, self.as_caller()).await.map(payload),
            Operation::Open { flags } if self.mount.recalling.lock().contains(&self.header.pid) => {
                let keeps =
                    if flags & super::mappings::KEEP_PAGES.bits() == 0 { 0 } else { open_flags::KEEP_CACHE };
                Ok(encode(abi::OpenOut { fh: 0, open_flags: open_flags::DIRECT_IO | keeps, backing_id: 0 }))
            }
            Operation::Open { flags } | Operation::OpenDir { flags } => self.open(flags, false).await,
            Operation::Create { flags, .. } => self.open(flags, true).await,
            Operation::Read { .. } if self.is_device() => self.plain(Effect::Once).await.map(payload),
            Operation::Read { lock_owner: Some(_), .. } if self.has_shared_offset() => {
                self.plain(Effect::Once).await.map(payload)
            }
            // Only a read for the page cache has no lock owner.
            Operation::Read { lock_owner: None, .. } => {
                let request = Request { is_mapped: self.is_mapped().await, ..Request::default() };
                if let Some(lender) = self.mount.lender.as_ref().filter(|_| request.is_mapped) {
                    let is_writable = self.mount.files.lock().is_open_for_writing(self.header.nodeid);
                    lender.guard.arm(is_writable).await;
                }
                self.send(Effect::None, request).await.map(payload).inspect(|_| self.note_page_read())
            }
            Operation::Write { flags, .. }
                if self.is_device() || flags.cast_signed() & libc::O_APPEND != 0 =>
            {
                self.plain(Effect::Once).await.map(payload)
            }
            Operation::Fallocate { .. } => self.send(Effect::Repeatable, self.as_caller()).await.map(payload),
            // The kernel raises its size only when the writer runs again, which a user of another descriptor could notice.
            Operation::Write { offset, .. }
                if self.mount.files.lock().open_count(self.header.nodeid) == 1 =>
            {
                let written = self.plain(Effect::Repeatable).await?.payload;
                let length = abi::WriteOut::read_from_bytes(&written).map_err(|_| Errno::IO)?.size;
                let mut inodes = self.mount.inodes.lock();
                let size = inodes.size(self.header.nodeid).max(offset + u64::from(length));
                inodes.set_size(self.header.nodeid, size);
                Ok(written)
            }
            Operation::Write { .. } | Operation::Fsync { .. } | Operation::FsyncDir { .. } => {
                self.plain(Effect::Repeatable).await.map(payload)
            }
            // The owner keeps the result, because the kernel reports an error only once.
            Operation::GetXattr { ref name, .. } if name == crate::SYNC_ATTRIBUTE => {
                self.plain(Effect::Repeatable).await.map(payload)
            }
            Operation::Read { .. }
            | Operation::ReadDir { .. }
            | Operation::ReadLink
            | Operation::StatFs
            | Operation::GetXattr { .. }
            | Operation::Lseek { .. }
            | Operation::GetLock { .. } => self.plain(Effect::None).await.map(payload),
            Operation::SetLock { fh, owner, lock, flock, wait } => {
                self.lock(HeldLock::new(fh, owner, lock, flock), wait).await.map(payload)
            }
            Operation::Flush { lock_owner, .. } => self.drop_locks(lock_owner).await,
            Operation::Release { fh, .. } | Operation::ReleaseDir { fh, .. } => self.release(fh).await,
            Operation::Poll { fh, kh, flags, events } if self.is_device() => {
                let ready = self.plain(Effect::None).await?.payload;
                if flags & POLL_SCHEDULE_NOTIFY != 0 {
                    service::task::spawn(self.follow_up(Bytes::new()).watch(fh, kh, events, revents(&ready)));
                }
                Ok(ready)
            }
            Operation::Ioctl { command: pm::loans::SEEK_IOCTL, .. } if self.has_shared_offset() => {
                let output = self.plain(Effect::Once).await?.payload;
                Ok([encode(abi::IoctlOut::default()), output].concat().into())
            }
            Operation::Ioctl { command, argument, ref input, out_size, flags, .. } => {
                let ioctl = Ioctl::find(command).filter(|_| self.is_device() && flags & IOCTL_COMPAT == 0);
                self.ioctl(ioctl.ok_or(Errno::NOTTY)?, argument, input.clone(), out_size > 0).await
            }
            _ => Err(Errno::NOSYS),
        }
    }

    /// Sends a request that needs no credentials: it uses an open file, or reads what the kernel has just permitted.
    async fn plain(&self, effect: Effect) -> Result<Reply> {
        self.send(effect, Request::default()).await
    }

    fn has_shared_offset(&self) -> bool {
        self.mount.lender.as_ref().is_some_and(|lender| lender.has_shared_offset)
    }

    fn as_caller(&self) -> Request {
        Request { credentials: Some(super::caller::credentials(&self.header)), ..Request::default() }
    }

    fn note(&self, inode: u64, attributes: Option<abi::AttrOut>, &Reply { has_xattrs, .. }: &Reply) {
        let reply = RecentReply { inode, attributes, has_xattrs, at: Instant::now() };
        self.mount.recent.lock().note(self.header.pid, reply);
    }

    fn attributes(&self, reply: &Reply) -> Result<abi::AttrOut> {
        let attr = abi::AttrOut::read_from_bytes(&reply.payload).map_err(|_| Errno::IO)?;
        // The devices of all nodes share one mount, and `cp` and `cmp` must not take two of them for the same file.
        Ok(abi::AttrOut { ino: attr.ino ^ self.inode.node.map_or(0, |node| u64::from(node.0) << 32), ..attr })
    }

    fn entry(&self, reply: &Reply) -> Result<abi::Entry> {
        if self.is_abandoned() {
            return Err(Errno::INTR);
        }
        let attr = self.attributes(reply)?;
        // A copy, because the reply is a part of a large receive buffer.
        let inode = RemoteInode { node: self.inode.node, handle: Bytes::copy_from_slice(&reply.inode) };
        Ok(abi::Entry {
            nodeid: self.mount.inodes.lock().remember(inode, attr.ino),
            attr,
            ..Default::default()
        })
    }

    /// Waits until the owner knows of this node's earlier closes of the inode.
    async fn await_closes(&self) {
        let mut closing = self.mount.closing.subscribe();
        let earlier: Vec<u64> = closing
            .borrow()
            .iter()
            .filter(|(_, inode)| **inode == self.header.nodeid)
            .map(|(file, _)| *file)
            .collect();
        let _ = closing.wait_for(|closing| !earlier.iter().any(|file| closing.contains_key(file))).await;
    }

    async fn open(&self, flags: u32, creates: bool) -> Result<Bytes> {
        if !self.mount.files.lock().has_room_for(self.header.uid) {
            return Err(Errno::NFILE);
        }
        let file = self.mount.peers.next_number();
        let cached_size = self.mount.inodes.lock().size(self.header.nodeid);
        let request = Request { file, cached_size, ..self.as_caller() };
        if self.is_device() {
            if Rights::of(self.header.pid).is_some_and(|rights| !rights.include(Right::Cluster)) {
                return Err(Errno::PERM);
            }
            self.await_closes().await;
        }
        let credentials = request.credentials.clone().unwrap_or_default();
        let reply = self.send(if creates { Effect::Once } else { Effect::Repeatable }, request).await?;
        *self.opened.lock() = Some(file);
        let entry = creates.then(|| self.entry(&reply)).transpose()?;
        if let Some(entry) = entry {
            self.note(entry.nodeid, Some(entry.attr), &reply);
        }
        let inode = entry.map_or(self.header.nodeid, |entry| entry.nodeid);
        let state = FileState {
            file,
            inode: self.mount.resolve(inode)?.handle,
            flags,
            credentials,
            ..FileState::default()
        };
        self.mount.files.lock().insert(inode, state);
        let stream = if reply.is_stream { open_flags::STREAM | open_flags::NONSEEKABLE } else { 0 };
        let open_flags = open_flags::DIRECT_IO | open_flags::PARALLEL_DIRECT_WRITES | stream;
        let opened = encode(abi::OpenOut { fh: file, open_flags, backing_id: 0 });
        Ok([entry.map(encode).unwrap_or_default(), opened].concat().into())
    }

    /// The kernel sends no RELEASE for an open whose caller was killed.
    pub async fn close_unused_file(&self) {
        let Some(file) = self.opened.lock().take() else { return };
        let release = abi::ReleaseIn { fh: file, ..Default::default() };
        let _ = self.follow_up(fuse_message(abi::opcode::RELEASE, release.as_bytes())).release(file).await;
    }

    async fn release(&self, file: u64) -> Result<Bytes> {
        self.mount.files.lock().remove(file);
        self.mount.files.lock().drop_locks(self.header.nodeid, |lock| lock.file == file);
        let result = self.plain(Effect::CleanUp).await;
        self.mount.closing.send_modify(|closing| _ = closing.remove(&file));
        result.map(|reply| reply.payload)
    }

    async fn drop_locks(&self, owner: u64) -> Result<Bytes> {
        if self
            .mount
            .files
            .lock()
            .drop_locks(self.header.nodeid, |lock| lock.owner == owner && !lock.is_flock)
        {
            self.plain(Effect::CleanUp).await?;
        }
        Ok(Bytes::new())
    }

    async fn lock(&self, lock: HeldLock, waits: bool) -> Result<Reply> {
        let record = |lock| self.mount.files.lock().set_lock(self.header.nodeid, lock);
        if lock.kind == libc::F_UNLCK {
            record(lock);
            return self.plain(Effect::CleanUp).await;
        }
        if self.mount.files.lock().lock_count(self.header.nodeid) >= LOCKS_MAX {
            return Err(Errno::NOLCK);
        }
        self.await_closes().await;
        loop {
            match self.plain(Effect::Repeatable).await {
                // flock(2) gives up the old lock before it converts it.
                Err(Errno::AGAIN) if lock.is_flock => record(HeldLock { kind: libc::F_UNLCK, ..lock }),
                Err(Errno::AGAIN) => {}
                Ok(_) if self.is_abandoned() && !lock.is_flock => {
                    let flush = abi::FlushIn { fh: lock.file, lock_owner: lock.owner, ..Default::default() };
                    let undo = self.follow_up(fuse_message(abi::opcode::FLUSH, flush.as_bytes()));
                    return undo.plain(Effect::CleanUp).await;
                }
                result => return result.inspect(|_| record(lock)),
            }
            if !waits {
                return Err(Errno::AGAIN);
            }
            if *self.caller.borrow() != CallerState::Waiting {
                return Err(Errno::INTR);
            }
        }
    }

    /// Wakes the file's pollers when one of `events` occurs that is not `ready` yet.
    async fn watch(mut self, fh: u64, kh: u64, events: u32, ready: u32) {
        let mount = self.mount.clone();
        let update = |change: &dyn Fn(u32) -> u32| {
            let mut files = mount.files.lock();
            let watched = files.watched(fh)?;
            Some(std::mem::replace(watched, change(*watched)))
        };
        let Some(earlier) = update(&|watched| watched | events) else { return };
        let events = events & !earlier;
        if events == 0 {
            return;
        }
        // An edge-triggered epoll does not ask again, so events that are ready now are watched too, after a pause.
        if ready != 0 {
            tokio::time::sleep(crate::peers::RETRY_DELAY).await;
        }
        self.message = fuse_message(abi::opcode::POLL, abi::PollIn { fh, kh, flags: 0, events }.as_bytes());
        let request = Request { waits: true, ..Request::default() };
        while self.send(Effect::None, request.clone()).await.is_ok_and(|reply| revents(&reply.payload) == 0) {
        }
        update(&|watched| watched & !events);
        let _ = mount.notifier.wake_pollers(kh);
    }

    /// The kernel copies an argument only if the command's number encodes its size, which the oldest commands' do not.
    async fn ioctl(
        &self,
        ioctl: Ioctl,
        address: u64,
        mut input: Bytes,
        kernel_copies: bool,
    ) -> Result<Bytes> {
        if let (Argument::In(length), true) = (ioctl.argument(), input.is_empty()) {
            input = self.copy_memory(address, vec![0; length], false).await?.into();
        }
        let mut output = self.send(Effect::Once, Request { input, ..self.as_caller() }).await?.payload;
        if !output.is_empty() && !kernel_copies && !self.is_abandoned() {
            self.copy_memory(address, std::mem::take(&mut output).into(), true).await?;
        }
        Ok([encode(abi::IoctlOut::default()), output].concat().into())
    }

    /// On a thread, because the memory may be mapped from one of our mounts.
    async fn copy_memory(&self, address: u64, mut buffer: Vec<u8>, to_caller: bool) -> Result<Vec<u8>> {
        let pid = self.header.pid;
        let copy = move || crate::sys::copy_memory(pid, address, &mut buffer, to_caller).map(|()| buffer);
        service::task::spawn_blocking(copy).await.unwrap_or(Err(Errno::IO))
    }
}

fn revents(payload: &[u8]) -> u32 {
    abi::PollOut::read_from_bytes(payload).map_or(libc::POLLERR as u32, |out| out.revents)
}
