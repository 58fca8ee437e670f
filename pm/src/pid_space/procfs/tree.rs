//! The FUSE operations of the cluster-wide /proc: lookup, ownership, contents and listings.

use super::binding::{BoundInode, InodeNumber};
use super::files::{FILES, file_index};
use super::foreign::RemoteCache;
use super::handles::{HandleState, HandleTable};
use super::inode::{Fd, ProcInode, StartTime};
use super::listing::{self, Listing};
use super::local::{LocalProc, REAL, SYS, absent};
use super::mounts::HidePid;
use super::parent;
use super::resources::{NAMES, merge_file, source};
use super::reuse::ReuseGuards;
use super::snapshot::{ReaderIds, parse_fd, parse_pid};
use bytes::Bytes;
use fuse::{EntryOut, Errno, Header, Operation, Reply, Request, StatFs, open_flags};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::sync::Arc;
use std::time::Duration;

/// The filesystem's state.
pub(crate) struct ProcTree {
    pub(super) local: LocalProc,
    pub(super) foreign: Arc<RemoteCache>,
    pub(super) handles: HandleTable,
    pub(super) guards: ReuseGuards,
    pub(super) hiding: HidePid,
}

/// Names in /proc that are not listed.
const CLUSTER: &str = ".cluster";

impl ProcTree {
    pub(super) async fn handle_request(
        &self,
        number: InodeNumber,
        Request { header, operation, reply }: Request,
    ) {
        let node = number.outline;
        if concerns_processes(node, &operation) {
            self.foreign.until_known().await;
        }
        match operation {
            Operation::Lookup { name } => match self.look_up(number, &name, &header).await.map_err(absent) {
                // Let the kernel cache the absence of a name that no process directory ever has.
                Err(Errno::NOENT) if self.is_never_in(node, &name) => {
                    reply.entry(&negative_entry());
                }
                found => send_reply(reply, found, |reply, entry| reply.entry(&entry)),
            },
            Operation::Write { data, .. } => {
                let moved = self.goto(number, &data, &header).await;
                send_reply(reply, moved, |reply, ()| reply.written(data.len() as u32));
            }
            // Opening `goto` truncates it.
            Operation::GetAttr { .. } | Operation::SetAttr(_)
                if matches!(operation, Operation::GetAttr { .. })
                    || matches!(node, ProcInode::Goto { .. }) =>
            {
                let entry = async {
                    let inode = self.resolve(number, &header).await?;
                    Ok(self.entry(inode, self.owner(inode.node, &header).await?, &header))
                };
                send_reply(reply, entry.await.map_err(absent), |reply, entry| {
                    reply.attr(&entry.attr, entry.attr_valid)
                });
            }
            Operation::ReadLink => {
                let target = self.target(number, &header).await.map_err(absent);
                send_reply(reply, target, |reply, target| reply.data(&target));
            }
            Operation::Open { flags } => {
                let fh = self.open(number, flags, &header).await;
                send_reply(reply, fh, |reply, fh| reply.opened(fh, open_flags::DIRECT_IO));
            }
            Operation::OpenDir { .. } => {
                let fh = self.open_directory(number, &header).await;
                send_reply(reply, fh, |reply, fh| reply.opened(fh, 0));
            }
            Operation::Read { fh, offset, size, .. } => {
                let content = self.read(number, fh, offset, &header).await;
                send_reply(reply, content, |reply, content| {
                    let start =
                        usize::try_from(offset).map_or(content.len(), |offset| offset.min(content.len()));
                    let end = content.len().min(start.saturating_add(size as usize));
                    reply.data(&content[start..end]);
                });
            }
            Operation::ReadDir { fh, offset, size } | Operation::ReadDirPlus { fh, offset, size } => {
                let plus = matches!(operation, Operation::ReadDirPlus { .. });
                let entries = async {
                    let inode = self.resolve(number, &header).await?;
                    let listing = self.list(inode, fh, offset, &header).await?;
                    let entry = |node, uid, gid| self.listed(inode, node, (uid, gid), &header);
                    Ok(listing.fill(offset, size, plus, entry))
                };
                send_reply(reply, entries.await.map_err(absent), |reply, entries| reply.directory(&entries));
            }
            _ => self.handle_generic(&operation, &header, reply),
        }
    }

    /// Handles operations that are the same for every inode, or concern only open handles.
    fn handle_generic(&self, operation: &Operation, header: &Header, reply: Reply) {
        match *operation {
            Operation::Release { fh, .. } | Operation::ReleaseDir { fh, .. } => {
                self.handles.close(fh);
                self.guards.closed(header.nodeid, fh);
                reply.empty();
            }
            Operation::Interrupt { .. } => reply.none(),
            Operation::StatFs => {
                reply.statfs(&StatFs { bsize: 4_096, frsize: 4_096, namelen: 255, ..StatFs::default() })
            }
            Operation::SetAttr(_)
            | Operation::Create { .. }
            | Operation::MkDir { .. }
            | Operation::MkNod { .. }
            | Operation::SymLink { .. }
            | Operation::Link { .. }
            | Operation::Unlink { .. }
            | Operation::RmDir { .. }
            | Operation::Rename { .. } => reply.error(Errno::PERM),
            // ENOSYS makes the kernel stop asking (flushing at each close, extended attributes, seeking, polling, ioctl).
            _ => reply.error(Errno::NOSYS),
        }
    }

    /// Moves a process to the node that `text` names.
    async fn goto(&self, number: InodeNumber, text: &[u8], header: &Header) -> Result<(), Errno> {
        let ProcInode::Goto { pid } = number.outline else { return Err(Errno::BADF) };
        match str::from_utf8(text).map_err(|_| Errno::INVAL)?.trim_start_matches('\u{feff}').trim() {
            // The end of the line may come in a write of its own.
            "" => Ok(()),
            word => {
                if let start @ StartTime::Remote(_) = self.resolve(number, header).await?.start {
                    start.confirm(self.foreign.current_start_time(pid, header).await?)?;
                }
                self.foreign.goto(pid, word.to_owned(), header).await
            }
        }
    }

    async fn look_up(&self, parent: InodeNumber, name: &OsStr, header: &Header) -> Result<EntryOut, Errno> {
        let directory = self.resolve(parent, header).await?;
        let parent = directory.node;
        let bytes = name.as_bytes();
        let text = name.to_str().unwrap_or_default();
        let number = || parse_pid(bytes).ok_or(Errno::NOENT);
        let found = match parent {
            ProcInode::Root if text == CLUSTER => ProcInode::Cluster,
            ProcInode::Root if text == REAL => return Ok(listing::entry(ProcInode::Real, 0, 0)),
            ProcInode::Real => return self.local.real_entry(bytes),
            // Without these tables, ipcs(1) uses system calls, which cover the cluster.
            ProcInode::Root if bytes == listing::SYSVIPC && self.local.has_cluster_keys(header.pid) => {
                return Err(Errno::NOENT);
            }
            ProcInode::Root => match parse_pid(bytes) {
                None => return self.local.entry(bytes),
                Some(pid) => match self.directory_here(pid) {
                    Some((here, _)) => here,
                    None => ProcInode::Process { pid, start: self.foreign.start_time(pid, header).await? },
                },
            },
            ProcInode::Sys => return self.local.entry(&[SYS, bytes].concat()),
            ProcInode::Local { pid, .. } | ProcInode::Process { pid, .. } if text == "goto" => {
                ProcInode::Goto { pid }
            }
            ProcInode::Local { pid, .. }
                if parent::FILES.contains(&text) && self.foreign.launcher_of(pid).is_some() =>
            {
                ProcInode::ProcessFile { pid, file: file_index(text).ok_or(Errno::NOENT)? }
            }
            ProcInode::Local { pid, .. } => self.local.entry_of(pid, bytes)?,
            ProcInode::LocalTasks { pid } => {
                let tid = number()?;
                self.local
                    .has_thread(pid, tid)
                    .then_some(ProcInode::LocalTask { pid, tid })
                    .ok_or(Errno::NOENT)?
            }
            ProcInode::LocalTask { pid, tid } => return self.local.entry_of_task(pid, tid, bytes),
            ProcInode::Cluster => {
                let file = NAMES.iter().position(|name| *name == text).ok_or(Errno::NOENT)?;
                ProcInode::ClusterFile { file: file as u8 }
            }
            _ => self.look_up_foreign(directory, text, header).await?,
        };
        let (uid, gid) = self.owner(found, header).await?;
        if parent == ProcInode::Root && self.hides(2, (uid, gid), header) {
            return Err(Errno::NOENT);
        }
        let start = match (found.process(), found.pid()) {
            (Some((_, own)), _) => own,
            // A thread's descriptors are found by its own id.
            (None, Some(tid)) if Some(tid) != parent.pid() => self.foreign.start_time(tid, header).await?,
            _ => directory.start,
        };
        let inode = BoundInode { node: found, start };
        self.guards.looked_up(inode);
        let entry = self.entry(inode, (uid, gid), header);
        let is_own_file = matches!(found, ProcInode::ProcessFile { .. } | ProcInode::Goto { .. });
        if matches!(parent, ProcInode::Local { .. }) && !is_own_file {
            return Ok(entry);
        }
        // Do not cache a lookup, so that a reaped process disappears at once. A full scan is the exception: it looks up each pid
        // about ten times, and needs no such freshness.
        let is_agent_file = matches!(parent, ProcInode::Local { .. });
        let is_fresh = is_agent_file
            || self.hiding.level > 0
            || parent == ProcInode::Root && !self.foreign.is_scanning(header);
        Ok(if is_fresh { EntryOut { entry_valid: Duration::ZERO, ..entry } } else { entry })
    }

    async fn look_up_foreign(
        &self,
        directory: BoundInode,
        name: &str,
        header: &Header,
    ) -> Result<ProcInode, Errno> {
        let (parent, salt) = (directory.node, self.local.salt());
        let found = match (parent, name) {
            (ProcInode::Process { pid, .. }, "task") => ProcInode::Tasks { pid },
            (ProcInode::Process { pid, .. } | ProcInode::Task { tid: pid, .. }, "fd") => {
                ProcInode::Fds { pid }
            }
            (ProcInode::Process { pid, .. } | ProcInode::Task { tid: pid, .. }, "fdinfo") => {
                ProcInode::FdInfos { pid }
            }
            (ProcInode::Process { pid, .. }, _) => {
                ProcInode::of_process(pid, file_index(name).ok_or(Errno::NOENT)?, salt)
            }
            (ProcInode::Task { pid, tid }, _) => {
                ProcInode::of_task(pid, tid, file_index(name).ok_or(Errno::NOENT)?, salt)
            }
            (ProcInode::Tasks { pid }, _) => {
                let tid = parse_pid(name.as_bytes()).ok_or(Errno::NOENT)?;
                self.foreign.find_thread(directory, tid, header).await?;
                ProcInode::Task { pid, tid }
            }
            (ProcInode::Fds { pid } | ProcInode::FdInfos { pid }, _) => {
                let number = parse_fd(name.as_bytes()).ok_or(Errno::NOENT)?;
                let fd = self.foreign.find_fd(directory, number, header).await?;
                of_descriptor(parent, pid, fd, salt)
            }
            _ => return Err(Errno::NOTDIR),
        };
        // Decoding the inode number rejects a file that does not belong in this kind of directory.
        ProcInode::of_id(found.id()).ok_or(Errno::NOENT)
    }

    fn is_never_in(&self, directory: ProcInode, name: &OsStr) -> bool {
        match directory {
            ProcInode::Process { .. } => !is_foreign_file(name),
            ProcInode::Local { .. } => self.local.never_has(name.as_bytes()),
            _ => false,
        }
    }

    /// The owner of a process that runs here, and is not only the shadow of one elsewhere.
    fn owner_here(&self, pid: u32) -> Option<(u32, u32)> {
        if self.foreign.is_shadow(pid) { None } else { self.local.owner(pid) }
    }

    /// The directory and the owner of a process that runs here, or has its shadow here.
    fn directory_here(&self, pid: u32) -> Option<(ProcInode, (u32, u32))> {
        if !self.foreign.is_shadow(pid) {
            return self.local.identify(pid).map(|(start, owner)| (ProcInode::Local { pid, start }, owner));
        }
        let (start, owner) = self.foreign.is_away(pid).then(|| self.local.identify(pid))??;
        Some((ProcInode::Process { pid, start }, owner))
    }

    /// The uid and gid of an inode.
    async fn owner(&self, node: ProcInode, header: &Header) -> Result<(u32, u32), Errno> {
        match node {
            ProcInode::LocalTask { pid, tid } if !self.local.has_thread(pid, tid) => Err(Errno::SRCH),
            ProcInode::Local { pid, .. }
            | ProcInode::LocalTasks { pid }
            | ProcInode::LocalTask { pid, .. } => self.local.owner(pid).ok_or(Errno::SRCH),
            ProcInode::ProcessFile { pid, .. } if self.foreign.launcher_of(pid).is_some() => {
                self.local.owner(pid).ok_or(Errno::SRCH)
            }
            ProcInode::Root
            | ProcInode::LocalEntry { .. }
            | ProcInode::LocalFile { .. }
            | ProcInode::LocalLink { .. }
            | ProcInode::LocalTaskFile { .. }
            | ProcInode::Cluster
            | ProcInode::Sys
            | ProcInode::Real
            | ProcInode::RealEntry { .. }
            | ProcInode::RealProcess { .. }
            | ProcInode::ClusterFile { .. } => Ok((0, 0)),
            ProcInode::Goto { pid } if self.owner_here(pid).is_some() => {
                self.local.owner(pid).ok_or(Errno::SRCH)
            }
            ProcInode::Goto { pid }
            | ProcInode::Process { pid, .. }
            | ProcInode::ProcessFile { pid, .. }
            | ProcInode::ProcessLink { pid, .. }
            | ProcInode::Tasks { pid }
            | ProcInode::Task { pid, .. }
            | ProcInode::TaskFile { pid, .. }
            | ProcInode::Fds { pid }
            | ProcInode::FdInfos { pid }
            | ProcInode::Fd { pid, .. }
            | ProcInode::FdInfo { pid, .. } => {
                let owner = self.foreign.owner(pid, header).await;
                owner.or_else(|errno| self.shadow(pid, errno, || self.local.owner(pid)))
            }
        }
    }

    /// True if processes of this owner are hidden from the reader by `hidepid` of at least `level`.
    fn hides(&self, level: u8, owner: (u32, u32), header: &Header) -> bool {
        let reader = ReaderIds { uid: header.uid, gid: header.gid };
        self.hiding.hides(level, owner, reader, || self.local.groups(header.pid))
    }

    /// The contents of a foreign process's file, or of a cluster-wide file.
    async fn content(&self, inode: BoundInode, header: &Header) -> Result<Bytes, Errno> {
        let content = self.fetch(inode, header).await?;
        self.confirm_local(inode).map(|()| content)
    }

    async fn fetch(&self, inode: BoundInode, header: &Header) -> Result<Bytes, Errno> {
        let node = inode.node;
        if let ProcInode::ClusterFile { file } = node {
            let name = NAMES[usize::from(file)];
            return Ok(merge_file(name, &self.foreign.read_on_all_nodes(source(name)).await?).into());
        }
        if self.hiding.level > 0 && self.hides(1, self.owner(node, header).await?, header) {
            return Err(Errno::PERM);
        }
        self.must_trace(node, header)?;
        if let StartTime::Remote(_) = inode.start {
            return self.foreign.content(inode, header).await;
        }
        if let ProcInode::ProcessFile { pid, file } = node
            && let launcher @ Some(_) = self.foreign.launcher_of(pid)
        {
            let content = self.local.file(pid, file, header).ok_or(Errno::SRCH)?;
            return Ok(parent::file(FILES[usize::from(file)].name, content, launcher).into());
        }
        let content = self.foreign.content(inode, header).await;
        let ProcInode::ProcessFile { pid, file } = node else { return content };
        let same = || self.local.file(pid, file, header).map(Bytes::from);
        content.or_else(|errno| self.shadow(pid, errno, same))
    }

    /// While a process's node is unresponsive, its local shadow stands in for it. A placeholder does not.
    fn shadow<T>(&self, pid: u32, errno: Errno, find: impl FnOnce() -> Option<T>) -> Result<T, Errno> {
        let is_silent = !matches!(errno, Errno::ACCESS | Errno::PERM);
        if is_silent && self.foreign.is_away(pid) { find().ok_or(errno) } else { Err(errno) }
    }

    /// Denies guarded files to a root reader without CAP_SYS_PTRACE. Other nodes see only its ids, and would allow them.
    fn must_trace(&self, node: ProcInode, header: &Header) -> Result<(), Errno> {
        let may_trace = || self.foreign.may_trace(header, || self.local.may_trace(header.pid));
        let guarded = header.uid == 0 && node.is_guarded();
        if guarded && !may_trace() { Err(Errno::ACCESS) } else { Ok(()) }
    }

    async fn target(&self, number: InodeNumber, header: &Header) -> Result<Bytes, Errno> {
        let inode = self.resolve(number, header).await?;
        match inode.node {
            ProcInode::LocalEntry { .. }
            | ProcInode::LocalFile { .. }
            | ProcInode::LocalLink { .. }
            | ProcInode::RealEntry { .. }
            | ProcInode::RealProcess { .. }
            | ProcInode::LocalTaskFile { .. } => {
                let is_link = matches!(inode.node, ProcInode::LocalLink { .. });
                let target =
                    self.local.target(inode.node, is_link && self.is_following(header).await, header)?;
                self.confirm_local(inode).map(|()| target.into())
            }
            _ => self.follow(inode, self.content(inode, header).await?, header).await,
        }
    }

    async fn open_directory(&self, number: InodeNumber, header: &Header) -> Result<u64, Errno> {
        // The kernel may have cached the name for an earlier process with this pid, and looks it up again after ESTALE.
        let inode = self.resolve(number, header).await.map_err(absent)?;
        let fh = self.handles.open(header.nodeid, HandleState::Unread)?;
        self.guard_directory(inode.node, fh, header);
        Ok(fh)
    }

    async fn open(&self, number: InodeNumber, flags: u32, header: &Header) -> Result<u64, Errno> {
        const ACCESS_MODE: u32 = 3;
        let inode = self.resolve(number, header).await.map_err(absent)?;
        let node = inode.node;
        if matches!(node, ProcInode::Goto { .. }) && flags & ACCESS_MODE == libc::O_WRONLY as u32 {
            return self.handles.open(header.nodeid, HandleState::Unread);
        }
        if flags & ACCESS_MODE != 0 || matches!(node, ProcInode::Goto { .. }) {
            return Err(Errno::ACCESS);
        }
        let content = self.content(inode, header).await.map_err(absent)?;
        // Copy the contents, so that an open file does not pin the whole table's buffer.
        let content = Bytes::copy_from_slice(&content);
        self.handles.open(header.nodeid, HandleState::Content(inode, content, false))
    }

    /// What was there when the file was opened, or last read from its start. A file that was opened under the daemon before
    /// is read anew.
    async fn read(&self, number: InodeNumber, fh: u64, offset: u64, header: &Header) -> Result<Bytes, Errno> {
        let (inode, kept) = match self.handles.find(header.nodeid, fh) {
            Some(HandleState::Content(inode, content, begun)) => {
                (inode, (!begun || offset > 0).then_some(content))
            }
            _ => (self.resolve(number, header).await?, None),
        };
        let content = match kept {
            Some(content) => content,
            None => Bytes::copy_from_slice(&self.content(inode, header).await?),
        };
        if offset == 0 {
            self.handles.keep(header.nodeid, fh, HandleState::Content(inode, content.clone(), true))?;
        }
        Ok(content)
    }

    /// Lists a directory. Offset 0 takes a new snapshot; later offsets continue in it.
    async fn list(
        &self,
        inode: BoundInode,
        fh: u64,
        offset: u64,
        header: &Header,
    ) -> Result<Arc<Listing>, Errno> {
        if let (true, Some(HandleState::Listing(listing))) =
            (offset > 0, self.handles.find(header.nodeid, fh))
        {
            return Ok(listing);
        }
        let listing = if inode.node == ProcInode::Root {
            let scan = self.foreign.scan(header).await;
            let shown = |owner: &(u32, u32)| !self.hides(2, *owner, header);
            // An unresponsive node's processes are listed through their shadows, since they may not have exited.
            let entry = |pid| self.directory_here(pid).filter(|(_, owner)| shown(owner));
            let foreign = scan.known().iter().filter(|known| shown(&(known.uid, known.gid)));
            Listing::root(&self.local.names(".")?, entry, foreign)
        } else {
            self.list_below(inode, header).await?
        };
        self.confirm_local(inode)?;
        let listing = Arc::new(listing);
        self.handles.keep(header.nodeid, fh, HandleState::Listing(listing.clone()))?;
        Ok(listing)
    }

    async fn list_below(&self, directory: BoundInode, header: &Header) -> Result<Listing, Errno> {
        let node = directory.node;
        let (uid, gid) = self.owner(node, header).await?;
        if !matches!(node, ProcInode::Cluster | ProcInode::Sys) && self.hides(1, (uid, gid), header) {
            return Err(Errno::PERM);
        }
        self.must_trace(node, header)?;
        Ok(match node {
            ProcInode::Cluster => Listing::cluster(),
            ProcInode::Real => Listing::default(),
            ProcInode::Sys => Listing::links(&self.local.names_in_sys()?, SYS.len()),
            ProcInode::Local { pid, .. } => {
                Listing::local(pid, &self.local.names(&pid.to_string())?, uid, gid)
            }
            ProcInode::LocalTasks { pid } => {
                Listing::tasks(&self.local.tids(pid)?, |tid| ProcInode::LocalTask { pid, tid }, uid, gid)
            }
            ProcInode::LocalTask { pid, tid } => {
                Listing::local_task(pid, tid, self.local.task_names()?, uid, gid)
            }
            ProcInode::Process { pid, .. } => Listing::process(pid, uid, gid),
            ProcInode::Tasks { pid } => {
                let tids = self.foreign.tids(directory, header).await?;
                Listing::tasks(&tids, |tid| ProcInode::Task { pid, tid }, uid, gid)
            }
            ProcInode::Task { pid, tid } => Listing::task(pid, tid, uid, gid),
            ProcInode::Fds { pid } | ProcInode::FdInfos { pid } => {
                let fds = self.foreign.fds(directory, header).await?;
                let salt = self.local.salt();
                let entry = |fd: Fd| (fd.number, of_descriptor(node, pid, fd, salt));
                Listing::numbers(fds.into_iter().map(entry), uid, gid)
            }
            _ => return Err(Errno::NOTDIR),
        })
    }
}

/// True if the operation must wait until the daemon knows where processes run. The lookup of /proc/sys must not, because it is bind-mounted before
/// the view has its first task.
fn concerns_processes(node: ProcInode, operation: &Operation) -> bool {
    match (node, operation) {
        (ProcInode::Root, Operation::Lookup { name }) => parse_pid(name.as_bytes()).is_some(),
        (ProcInode::Root, Operation::GetAttr { .. }) | (ProcInode::Sys | ProcInode::Real, _) => false,
        _ => true,
    }
}

/// The inode of a descriptor's entry in `fd` or `fdinfo`.
fn of_descriptor(parent: ProcInode, pid: u32, fd: Fd, salt: u32) -> ProcInode {
    match parent {
        ProcInode::FdInfos { .. } => ProcInode::FdInfo { pid, fd: fd.number },
        _ => ProcInode::of_fd(pid, fd, salt),
    }
}

fn is_foreign_file(name: &OsStr) -> bool {
    name.to_str().is_some_and(|name| ["task", "fd", "fdinfo"].contains(&name) || file_index(name).is_some())
}

/// A negative entry, which the kernel caches.
fn negative_entry() -> EntryOut {
    EntryOut { entry_valid: listing::NAME_VALID, ..EntryOut::default() }
}

fn send_reply<T>(reply: Reply, result: Result<T, Errno>, say: impl FnOnce(Reply, T)) {
    match result {
        Ok(value) => say(reply, value),
        Err(errno) => reply.error(errno),
    }
}
