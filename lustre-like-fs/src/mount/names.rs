//! Names: making, removing, renaming; extended attributes.

use super::{Answer, ReplyResult, RequestTask, empty_answer, unknown};
use crate::cache::{NameRemoval, now};
use crate::client::{CallerContext, QuotaCharge, once};
use crate::model::{Attr, DIRECTORY, EntryName, Error, KIND_MASK, REGULAR, SYMLINK};
use crate::rpc::{
    Create, EXCHANGE, Link, MetaRequest, MetadataCall, MountCreate, NamespaceOp, Rename, Setattr, Setxattr,
    WHITEOUT, WRITING_HANDLE, idempotent,
};
use fuse::Operation;
use rustix::fs::OFlags;
use rustix::io::Errno;
use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::sync::atomic::Ordering::Relaxed;

impl RequestTask {
    pub(super) async fn name(&self, operation: Operation) -> ReplyResult {
        match operation {
            Operation::ReadLink => {
                let reply = self.client().ask(NamespaceOp::Readlink(self.header.nodeid)).await?;
                Ok(Box::new(move |to| to.data(&reply.data)))
            }
            Operation::SymLink { name, target } => {
                let target = target.into_vec();
                self.make(name, Create { mode: SYMLINK | 0o777, target, ..Create::default() }, 0).await
            }
            Operation::MkNod { name, mode, rdev, umask } => {
                let rdev = if super::ipc::has_host(mode) { self.client().peers.local().0 } else { rdev };
                self.make(name, Create { mode, rdev, ..Create::default() }, umask).await
            }
            Operation::MkDir { name, mode, umask } => {
                self.make(name, Create { mode: DIRECTORY | mode & 0o7777, ..Create::default() }, umask).await
            }
            Operation::Create { name, mode, umask, flags } => {
                self.create(Some(name), mode, umask, flags).await
            }
            Operation::TmpFile { mode, umask, flags } => self.create(None, mode, umask, flags).await,
            Operation::Unlink { name } => self.remove(name, NamespaceOp::Unlink).await,
            Operation::RmDir { name } => self.remove(name, NamespaceOp::Rmdir).await,
            Operation::Rename { name, new_parent, new_name, flags } => {
                self.rename(
                    self.place(name),
                    EntryName { parent: new_parent, name: new_name.into_vec() },
                    flags,
                )
                .await
            }
            Operation::Link { existing, new_name } => {
                let watch =
                    self.requester().watch_pages(existing, self.mount.reservations.is_mappable(existing));
                let link = Link { ino: existing, to: Some(self.place(new_name)) };
                let mut attr = self.client().entry(once(self.caller, NamespaceOp::Link(link))).await?;
                let held = match self.client().cache() {
                    Some(cache) => cache.kernel.impose_size(&mut attr).await,
                    None => None,
                };
                // Do not let the kernel cache these attributes: it would accept them even after a later invalidation.
                let entry = self.uncached_entry(&attr);
                Ok(self.requester().releasing(
                    attr.ino,
                    held,
                    watch,
                    Box::new(move |reply| reply.entry(&entry)),
                ))
            }
            Operation::ReadDir { fh, offset, size } => self.read_directory(fh, offset, size, false).await,
            Operation::ReadDirPlus { fh, offset, size } => self.read_directory(fh, offset, size, true).await,
            _ => unknown(),
        }
    }

    pub(super) fn place(&self, name: OsString) -> EntryName {
        EntryName { parent: self.header.nodeid, name: name.into_vec() }
    }

    async fn done(&self, verb: NamespaceOp) -> ReplyResult {
        self.client().change(self.caller, verb).await?;
        empty_answer()
    }

    async fn remove(&self, name: OsString, verb: fn(EntryName) -> NamespaceOp) -> ReplyResult {
        let place = self.place(name);
        self.requester().check_sticky(&place).await?;
        self.client().cache().inspect(|cache| cache.state().before_removal(&place));
        let removal = self.begin_removal(&place);
        let answer = self.done(verb(place.clone())).await?;
        self.client().cache().inspect(|cache| cache.state().remove_name(now().steady, &place));
        Ok(self.finishing(removal, answer))
    }

    fn begin_removal(&self, place: &EntryName) -> Option<NameRemoval> {
        self.client().cache()?.kernel.begin_removal(place, self.header.pid)
    }

    /// Makes `answer` keep the removal until its caller has gone on, if that can be seen.
    fn finishing(&self, removal: Option<NameRemoval>, answer: Answer) -> Answer {
        let Some(removal) = removal else { return answer };
        let thread = self.requester().thread().map(|thread| self.requester().directory_of(thread));
        Box::new(move |reply| {
            answer(reply);
            if let Some(thread) = thread {
                service::task::spawn(removal.finish(thread));
            }
        })
    }

    async fn rename(&self, from: EntryName, to: EntryName, flags: u32) -> ReplyResult {
        let removal = self.begin_removal(&to);
        self.client().cache().inspect(|cache| _ = cache.state().sightings.thread_went_on(self.header.pid));
        self.mount.moves.cancel(self.header.pid);
        self.requester().check_sticky(&from).await?;
        if flags & libc::RENAME_NOREPLACE == 0 {
            self.requester().check_sticky(&to).await?;
        }
        let mut _charge = None;
        if flags & WHITEOUT != 0 {
            _charge = self.charge_create(&from).await?;
        }
        let answer = self
            .done(NamespaceOp::Rename(Rename { from: Some(from.clone()), to: Some(to.clone()), flags }))
            .await?;
        if let Some(cache) = self.client().cache() {
            let moves = [(&from, &to), (&to, &from)];
            let doubtful = cache.state().move_names(&moves[..if flags == EXCHANGE { 2 } else { 1 }]);
            doubtful.into_iter().for_each(|directory| _ = cache.notifier().invalidate_attributes(directory));
        }
        Ok(self.finishing(removal, answer))
    }

    fn make_call(&self, create: Create, umask: u32, unnamed: bool) -> MetadataCall {
        let (uid, gid, operation) = (self.caller.uid, self.caller.gid, Some(self.caller.operation));
        let request = MetaRequest { operation, uid, gid, verb: Some(NamespaceOp::Create(create)) };
        MetadataCall::Make(MountCreate { request, umask, unnamed, is_spare: false })
    }

    async fn charge_create(&self, place: &EntryName) -> Result<Option<QuotaCharge>, Error> {
        // The previous daemon has charged a repeated request to the quota, and may have executed it.
        match self
            .client()
            .cache()
            .is_some_and(|cache| cache.predecessor.has_read(self.caller.operation.sequence))
        {
            true => Ok(None),
            false => self.client().charge_create(place.parent, self.caller).await,
        }
    }

    async fn make(&self, name: OsString, create: Create, umask: u32) -> ReplyResult {
        let place = self.place(name);
        let _charge = self.charge_create(&place).await?;
        let call = self.make_call(Create { place: Some(place.clone()), ..create }, umask, false);
        let entry = self.entry(&place, &self.client().entry(call).await?);
        Ok(Box::new(move |reply| reply.entry(&entry)))
    }

    /// Handles a FUSE create, which the kernel sends after a failed lookup. If another node has created the name since and O_EXCL is not set,
    /// that file is opened. If the permission to open it is uncertain, the kernel is made to look it up again and check.
    async fn create(&self, name: Option<OsString>, mode: u32, umask: u32, flags: u32) -> ReplyResult {
        let (unnamed, number) = (name.is_none(), self.handle_number(flags.cast_signed()) | WRITING_HANDLE);
        let place = self.place(name.unwrap_or_else(|| "(O_TMPFILE)".into()));
        let create = Create {
            place: Some(place.clone()),
            mode: REGULAR | mode & 0o7777,
            handle: Some(self.client().handle(0, number)),
            ..Create::default()
        };
        let exclusive = OFlags::from_bits_retain(flags).contains(OFlags::EXCL);
        let _charge = self.charge_create(&place).await?;
        let response = loop {
            match self.client().call(self.make_call(create.clone(), umask, unnamed)).await {
                Err(Error::Errno(Errno::EXIST)) if !exclusive => {}
                other => break other?,
            }
            match Box::pin(self.open_existing(&place, number, flags.cast_signed())).await {
                Err(Error::Errno(Errno::NOENT)) => {}
                opened => return opened,
            }
        };
        self.after_open(number, &response).await?;
        // The file is new and unwritten, so the metadata server's attributes are complete.
        let attr = response.reply.attr.ok_or(Errno::IO)?;
        let entry = match unnamed {
            // The kernel itself decrements the link count of an O_TMPFILE file.
            true => self.uncached_entry(&Attr { nlink: 1, ..attr }),
            false => self.entry(&place, &attr),
        };
        let _ = self.opened.set((entry.nodeid, number));
        let flags = self.open_flags(entry.nodeid, number, flags.cast_signed());
        Ok(Box::new(move |reply| reply.created(&entry, number, flags)))
    }

    async fn open_existing(&self, place: &EntryName, number: u64, flags: i32) -> ReplyResult {
        let client = self.client();
        let found = client.call(idempotent(NamespaceOp::Lookup(place.clone()))).await?;
        let Attr { ino, mode, uid, gid, .. } = found.reply.attr.ok_or(Errno::IO)?;
        let bits = match uid == self.caller.uid {
            true => mode >> 6,
            // The existing file may have an ACL, or be protected by a sticky directory.
            false
                if found.may_have_xattrs || client.getattr(place.parent).await?.mode & libc::S_ISVTX != 0 =>
            {
                0
            }
            false if self.requester().is_in_group(gid) => mode >> 3,
            false => mode >> 3 & mode,
        };
        if mode & KIND_MASK != REGULAR
            || bits & 0o6 != 0o6
            || mode & (libc::S_ISUID | libc::S_ISGID | 0o111) != 0
        {
            return Err(self.mount.retries.retry_create(self.requester()));
        }
        let response = client.call(MetadataCall::OpenForWriting(client.handle(ino, number))).await?;
        self.after_open(number, &response).await?;
        // The kernel takes the file for new, and so does not truncate it.
        let attr = match flags & libc::O_TRUNC {
            0 => client.getattr(ino).await,
            _ if self.member.is_some() => self.truncate_for_job(ino).await,
            _ => client.setattr(client.caller(0, 0), Setattr { ino, ..Setattr::default() }, Some(0)).await,
        };
        if attr.is_err() {
            self.mount.release_for_job(number).await?;
            self.mount.locks.release(ino, number).await?;
        }
        let entry = self.uncached_entry(&attr?);
        let _ = self.opened.set((ino, number));
        let flags = self.open_flags(ino, number, flags) & !fuse::open_flags::KEEP_CACHE;
        Ok(Box::new(move |reply| reply.created(&entry, number, flags)))
    }

    pub(super) async fn xattr(&self, operation: Operation) -> ReplyResult {
        let ino = self.header.nodeid;
        let (value, size) = match operation {
            Operation::SetXattr { name, value, flags } => {
                self.requester().check_acl_owner(name.as_encoded_bytes()).await?;
                // ACLs are not charged, so that permissions can be changed beyond a quota's limit.
                let _charge = match name.as_encoded_bytes().starts_with(b"system.") {
                    true => None,
                    false => self.client().charge_xattr(ino, (name.len() + value.len()) as u64).await?,
                };
                let grants_privileges = name == "security.capability";
                let set = Setxattr { place: Some(self.place(name)), value: value.to_vec(), flags };
                if self.clears_set_id {
                    Box::pin(self.requester().clear_set_group_id()).await?;
                }
                // Unless the kernel decides whether set-group-id is cleared, the server does so by the caller's first
                // group.
                let uid = if self.mount.judges_acls.load(Relaxed) { 0 } else { self.caller.uid };
                self.client()
                    .change(CallerContext { uid, ..self.caller }, NamespaceOp::Setxattr(set))
                    .await?;
                self.client().forget_file(ino);
                if grants_privileges {
                    Box::pin(self.client().announce_privileges(ino)).await?;
                }
                return empty_answer();
            }
            Operation::RemoveXattr { name } => {
                self.requester().check_acl_owner(name.as_encoded_bytes()).await?;
                return self.done(NamespaceOp::Removexattr(self.place(name))).await;
            }
            Operation::GetXattr { name, size } => {
                match self.client().ask(NamespaceOp::Getxattr(self.place(name))).await {
                    // An inode that has been removed has no extended attributes.
                    Err(Error::Errno(Errno::NOENT)) => return Err(Errno::NODATA.into()),
                    reply => (reply?.data, size),
                }
            }
            Operation::ListXattr { size } => match self.client().ask(NamespaceOp::Listxattr(ino)).await {
                Err(Error::Errno(Errno::NOENT)) => (Vec::new(), size),
                reply => (reply?.data, size),
            },
            _ => return unknown(),
        };
        match size as usize {
            0 => Ok(Box::new(move |reply| reply.xattr_size(value.len() as u32))),
            room if value.len() > room => Err(Errno::RANGE.into()),
            _ => Ok(Box::new(move |reply| reply.data(&value))),
        }
    }
}
