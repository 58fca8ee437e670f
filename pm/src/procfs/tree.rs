//! The FUSE operations of the view's /proc: lookup, ownership, contents and listings.

use super::files::{FILES, file_index};
use super::foreign::Foreign;
use super::listing::{self, Listing, attr_valid};
use super::local::{Local, SYS, absent};
use super::mounts::Hiding;
use super::node::{Fd, Node};
use super::opened::{Handles, Opened};
use super::parent;
use super::resources::{NAMES, source, together};
use super::snapshot::{Reader, parse_fd, parse_pid};
use bytes::Bytes;
use fuse::{EntryOut, Errno, Header, Operation, Reply, Request, StatFs, open_flags};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::sync::Arc;
use std::time::Duration;

/// The filesystem's state.
pub(crate) struct Tree {
    pub(super) local: Local,
    pub(super) foreign: Arc<Foreign>,
    pub(super) handles: Handles,
    pub(super) hiding: Hiding,
}

/// Names in /proc that are not listed.
const CLUSTER: &str = ".cluster";

impl Tree {
    pub(super) async fn answer(&self, node: Node, Request { header, operation, reply }: Request) {
        if concerns_processes(node, &operation) {
            self.foreign.until_known().await;
        }
        match operation {
            Operation::Lookup { name } => match self.look_up(node, &name, &header).await.map_err(absent) {
                // The kernel need not ask again for what no process has.
                Err(Errno::NOENT) if self.is_never_in(node, &name) => {
                    reply.entry(&nothing());
                }
                found => answer(reply, found, |reply, entry| reply.entry(&entry)),
            },
            Operation::Write { data, .. } => {
                let moved = self.goto(node, &data, &header).await;
                answer(reply, moved, |reply, ()| reply.written(data.len() as u32));
            }
            // Opening `goto` truncates it.
            Operation::GetAttr { .. } | Operation::SetAttr(_)
                if matches!(operation, Operation::GetAttr { .. }) || matches!(node, Node::Goto { .. }) =>
            {
                let owner = self.owner(node, &header).await.map_err(absent);
                answer(reply, owner, |reply, (uid, gid)| {
                    reply.attr(&listing::attr(node, uid, gid), attr_valid(node))
                });
            }
            Operation::ReadLink => {
                let target = self.target(node, &header).await.map_err(absent);
                answer(reply, target, |reply, target| reply.data(&target));
            }
            Operation::Open { flags } => {
                let fh = self.open(node, flags, &header).await;
                answer(reply, fh, |reply, fh| reply.opened(fh, open_flags::DIRECT_IO));
            }
            Operation::Read { fh, offset, size, .. } => {
                let content = self.read(node, fh, offset, &header).await;
                answer(reply, content, |reply, content| {
                    let start =
                        usize::try_from(offset).map_or(content.len(), |offset| offset.min(content.len()));
                    let end = content.len().min(start.saturating_add(size as usize));
                    reply.data(&content[start..end]);
                });
            }
            Operation::ReadDir { fh, offset, size } => {
                let listing = self.list(node, fh, offset, &header).await;
                answer(reply, listing, |reply, listing| {
                    reply.directory(&listing.fill(offset, size, None));
                });
            }
            Operation::ReadDirPlus { fh, offset, size } => {
                let listing = self.list(node, fh, offset, &header).await;
                let valid = if self.hiding.level > 0 { Duration::ZERO } else { Duration::MAX };
                answer(reply, listing, |reply, listing| {
                    reply.directory(&listing.fill(offset, size, Some(valid)));
                });
            }
            _ => {
                if matches!(operation, Operation::OpenDir { .. }) {
                    self.foreign.opened(node, &header).await;
                }
                self.answer_anywhere(node, &operation, reply);
            }
        }
    }

    /// Handles operations that are the same for every inode, or concern only open handles.
    fn answer_anywhere(&self, node: Node, operation: &Operation, reply: Reply) {
        match *operation {
            Operation::OpenDir { .. } => match self.handles.open(node, Opened::Unread) {
                Ok(fh) => reply.opened(fh, 0),
                Err(errno) => reply.error(errno),
            },
            Operation::Release { fh, .. } | Operation::ReleaseDir { fh, .. } => {
                self.handles.close(fh);
                reply.empty();
            }
            Operation::Forget { .. } | Operation::Interrupt { .. } => reply.none(),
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
    async fn goto(&self, node: Node, text: &[u8], header: &Header) -> Result<(), Errno> {
        let Node::Goto { pid } = node else { return Err(Errno::BADF) };
        match str::from_utf8(text).map_err(|_| Errno::INVAL)?.trim_start_matches('\u{feff}').trim() {
            // The end of the line may come in a write of its own.
            "" => Ok(()),
            word => self.foreign.goto(pid, word.to_owned(), header).await,
        }
    }

    async fn look_up(&self, parent: Node, name: &OsStr, header: &Header) -> Result<EntryOut, Errno> {
        let bytes = name.as_bytes();
        let text = name.to_str().unwrap_or_default();
        let number = || parse_pid(bytes).ok_or(Errno::NOENT);
        let found = match parent {
            Node::Root if text == CLUSTER => Node::Cluster,
            Node::Root => match parse_pid(bytes) {
                None => return self.local.entry(bytes),
                Some(pid) if self.owner_here(pid).is_some() => Node::Local { pid },
                Some(pid) => Node::Process { pid },
            },
            Node::Bound => return self.local.entry(&[SYS, bytes].concat()),
            Node::Local { pid } | Node::Process { pid } if text == "goto" => Node::Goto { pid },
            Node::Local { pid }
                if parent::FILES.contains(&text) && self.foreign.launcher_of(pid).is_some() =>
            {
                Node::ProcessFile { pid, file: file_index(text).ok_or(Errno::NOENT)? }
            }
            Node::Local { pid } => return self.local.entry_of(pid, bytes),
            Node::LocalTasks { pid } => {
                let tid = number()?;
                self.local.has_thread(pid, tid).then_some(Node::LocalTask { pid, tid }).ok_or(Errno::NOENT)?
            }
            Node::LocalTask { pid, tid } => return self.local.entry_of_task(pid, tid, bytes),
            Node::Cluster => {
                let file = NAMES.iter().position(|name| *name == text).ok_or(Errno::NOENT)?;
                Node::ClusterFile { file: file as u8 }
            }
            _ => self.look_up_foreign(parent, text, header).await?,
        };
        let (uid, gid) = self.owner(found, header).await?;
        if parent == Node::Root && self.hides(2, (uid, gid), header) {
            return Err(Errno::NOENT);
        }
        let entry = listing::entry(found, uid, gid);
        // Do not cache a lookup, so that a reaped process disappears at once. A full scan is the exception: it looks up each pid
        // about ten times, and needs no such freshness.
        let is_agent_file = matches!(parent, Node::Local { .. });
        let is_fresh = is_agent_file
            || self.hiding.level > 0
            || parent == Node::Root && !self.foreign.is_scanning(header);
        Ok(if is_fresh { EntryOut { entry_valid: Duration::ZERO, ..entry } } else { entry })
    }

    async fn look_up_foreign(&self, parent: Node, name: &str, header: &Header) -> Result<Node, Errno> {
        let salt = self.local.salt();
        let found = match (parent, name) {
            (Node::Process { pid }, "task") => Node::Tasks { pid },
            (Node::Process { pid } | Node::Task { tid: pid, .. }, "fd") => Node::Fds { pid },
            (Node::Process { pid } | Node::Task { tid: pid, .. }, "fdinfo") => Node::FdInfos { pid },
            (Node::Process { pid }, _) => Node::of_process(pid, file_index(name).ok_or(Errno::NOENT)?, salt),
            (Node::Task { pid, tid }, _) => {
                Node::TaskFile { pid, tid, file: file_index(name).ok_or(Errno::NOENT)? }
            }
            (Node::Tasks { pid }, _) => {
                let tid = parse_pid(name.as_bytes()).ok_or(Errno::NOENT)?;
                let tids = self.foreign.tids(pid, header).await;
                tids.contains(&tid).then_some(Node::Task { pid, tid }).ok_or(Errno::NOENT)?
            }
            (Node::Fds { pid } | Node::FdInfos { pid }, _) => {
                let number = parse_fd(name.as_bytes()).ok_or(Errno::NOENT)?;
                let fds = self.foreign.fds(pid, header).await?;
                let fd = *fds.iter().find(|fd| fd.number == number).ok_or(Errno::NOENT)?;
                of_descriptor(parent, pid, fd, salt)
            }
            _ => return Err(Errno::NOTDIR),
        };
        // Not every file is in every directory.
        Node::of_id(found.id()).ok_or(Errno::NOENT)
    }

    fn is_never_in(&self, directory: Node, name: &OsStr) -> bool {
        match directory {
            Node::Process { .. } => !is_foreign_file(name),
            Node::Local { .. } => self.local.never_has(name.as_bytes()),
            _ => false,
        }
    }

    /// The owner of a process that runs here, and is not only the shadow of one elsewhere.
    fn owner_here(&self, pid: u32) -> Option<(u32, u32)> {
        if self.foreign.is_shadow(pid) { None } else { self.local.owner(pid) }
    }

    /// The uid and gid of an inode.
    async fn owner(&self, node: Node, header: &Header) -> Result<(u32, u32), Errno> {
        match node {
            Node::Local { pid } | Node::LocalTasks { pid } | Node::LocalTask { pid, .. } => {
                self.local.owner(pid).ok_or(Errno::SRCH)
            }
            Node::ProcessFile { pid, .. } if self.foreign.launcher_of(pid).is_some() => {
                self.local.owner(pid).ok_or(Errno::SRCH)
            }
            Node::Root
            | Node::LocalEntry { .. }
            | Node::LocalFile { .. }
            | Node::LocalLink { .. }
            | Node::LocalTaskFile { .. }
            | Node::Cluster
            | Node::Bound
            | Node::ClusterFile { .. } => Ok((0, 0)),
            Node::Goto { pid } if self.owner_here(pid).is_some() => self.local.owner(pid).ok_or(Errno::SRCH),
            Node::Goto { pid }
            | Node::Process { pid }
            | Node::ProcessFile { pid, .. }
            | Node::ProcessLink { pid, .. }
            | Node::Tasks { pid }
            | Node::Task { pid, .. }
            | Node::TaskFile { pid, .. }
            | Node::Fds { pid }
            | Node::FdInfos { pid }
            | Node::Fd { pid, .. }
            | Node::FdInfo { pid, .. } => {
                let owner = self.foreign.owner(pid, header).await;
                owner.or_else(|errno| self.shadow(pid, errno, || self.local.owner(pid)))
            }
        }
    }

    /// True if processes of this owner are hidden from the reader by `hidepid` of at least `level`.
    fn hides(&self, level: u8, owner: (u32, u32), header: &Header) -> bool {
        let reader = Reader { uid: header.uid, gid: header.gid };
        self.hiding.hides(level, owner, reader, || self.local.groups(header.pid))
    }

    /// What a file of another node, or of all, holds.
    async fn content(&self, node: Node, header: &Header) -> Result<Bytes, Errno> {
        if let Node::ClusterFile { file } = node {
            let name = NAMES[usize::from(file)];
            return Ok(together(name, &self.foreign.everywhere(source(name)).await?).into());
        }
        if self.hiding.level > 0 && self.hides(1, self.owner(node, header).await?, header) {
            return Err(Errno::PERM);
        }
        self.must_trace(node, header)?;
        if let Node::ProcessFile { pid, file } = node
            && let launcher @ Some(_) = self.foreign.launcher_of(pid)
        {
            let content = self.local.file(pid, file, header).ok_or(Errno::SRCH)?;
            return Ok(parent::file(FILES[usize::from(file)].name, content, launcher).into());
        }
        let content = self.foreign.content(node, header).await;
        let Node::ProcessFile { pid, file } = node else { return content };
        let same = || self.local.file(pid, file, header).map(Bytes::from);
        content.or_else(|errno| self.shadow(pid, errno, same))
    }

    /// While a process's node is unresponsive, its local shadow stands in for it. A placeholder does not.
    fn shadow<T>(&self, pid: u32, errno: Errno, find: impl FnOnce() -> Option<T>) -> Result<T, Errno> {
        let is_silent = !matches!(errno, Errno::ACCESS | Errno::PERM);
        if is_silent && self.foreign.is_away(pid) { find().ok_or(errno) } else { Err(errno) }
    }

    /// Denies guarded files to a root reader without CAP_SYS_PTRACE. Other nodes see only its ids, and would allow them.
    fn must_trace(&self, node: Node, header: &Header) -> Result<(), Errno> {
        let may_trace = || self.foreign.may_trace(header, || self.local.may_trace(header.pid));
        let guarded = header.uid == 0 && node.is_guarded();
        if guarded && !may_trace() { Err(Errno::ACCESS) } else { Ok(()) }
    }

    async fn target(&self, node: Node, header: &Header) -> Result<Bytes, Errno> {
        match node {
            Node::LocalEntry { .. }
            | Node::LocalFile { .. }
            | Node::LocalLink { .. }
            | Node::LocalTaskFile { .. } => self.local.target(node, header).map(Bytes::from),
            _ => self.content(node, header).await,
        }
    }

    async fn open(&self, node: Node, flags: u32, header: &Header) -> Result<u64, Errno> {
        const ACCESS_MODE: u32 = 3;
        if matches!(node, Node::Goto { .. }) && flags & ACCESS_MODE == libc::O_WRONLY as u32 {
            return self.handles.open(node, Opened::Unread);
        }
        if flags & ACCESS_MODE != 0 || matches!(node, Node::Goto { .. }) {
            return Err(Errno::ACCESS);
        }
        let content = self.content(node, header).await.map_err(absent)?;
        // Copy it, so that an open file does not pin the whole table's buffer.
        let content = Bytes::copy_from_slice(&content);
        self.handles.open(node, Opened::Content(content, false))
    }

    /// What was there when the file was opened, or last read from its start. A file that was opened under the daemon before
    /// is read anew.
    async fn read(&self, node: Node, fh: u64, offset: u64, header: &Header) -> Result<Bytes, Errno> {
        let content = match self.handles.find(node, fh) {
            Some(Opened::Content(content, begun)) if !(begun && offset == 0) => content,
            _ => Bytes::copy_from_slice(&self.content(node, header).await?),
        };
        if offset == 0 {
            self.handles.keep(node, fh, Opened::Content(content.clone(), true))?;
        }
        Ok(content)
    }

    /// The directory as it is at offset 0; further on, as it was then.
    async fn list(&self, node: Node, fh: u64, offset: u64, header: &Header) -> Result<Arc<Listing>, Errno> {
        if let (true, Some(Opened::Listing(listing))) = (offset > 0, self.handles.find(node, fh)) {
            return Ok(listing);
        }
        let listing = if node == Node::Root {
            let scan = self.foreign.scan(header).await;
            let shown = |owner: &(u32, u32)| !self.hides(2, *owner, header);
            // An unresponsive node's processes are listed through their shadows, since they may not have exited.
            let stands = |pid| if self.foreign.is_away(pid) { self.local.owner(pid) } else { None };
            let here = |pid| match self.owner_here(pid) {
                Some(owner) => Some((Node::Local { pid }, owner)),
                None => Some((Node::Process { pid }, stands(pid)?)),
            };
            let entry = |pid| here(pid).filter(|(_, owner)| shown(owner));
            let foreign = scan.known().iter().filter(|known| shown(&(known.uid, known.gid)));
            Listing::root(&self.local.names(".")?, entry, foreign)
        } else {
            self.list_below(node, header).await.map_err(absent)?
        };
        let listing = Arc::new(listing);
        self.handles.keep(node, fh, Opened::Listing(listing.clone()))?;
        Ok(listing)
    }

    async fn list_below(&self, node: Node, header: &Header) -> Result<Listing, Errno> {
        let (uid, gid) = self.owner(node, header).await?;
        if !matches!(node, Node::Cluster | Node::Bound) && self.hides(1, (uid, gid), header) {
            return Err(Errno::PERM);
        }
        self.must_trace(node, header)?;
        Ok(match node {
            Node::Cluster => Listing::cluster(),
            Node::Bound => Listing::links(&self.local.names_in_sys()?, SYS.len()),
            Node::Local { pid } => Listing::local(pid, &self.local.names(&pid.to_string())?, uid, gid),
            Node::LocalTasks { pid } => {
                Listing::tasks(&self.local.tids(pid)?, |tid| Node::LocalTask { pid, tid }, uid, gid)
            }
            Node::LocalTask { pid, tid } => Listing::local_task(pid, tid, self.local.task_names()?, uid, gid),
            Node::Process { pid } => Listing::process(pid, uid, gid),
            Node::Tasks { pid } => {
                let tids = self.foreign.tids(pid, header).await;
                Listing::tasks(&tids, |tid| Node::Task { pid, tid }, uid, gid)
            }
            Node::Task { pid, tid } => Listing::task(pid, tid, uid, gid),
            Node::Fds { pid } | Node::FdInfos { pid } => {
                let fds = self.foreign.fds(pid, header).await?;
                let salt = self.local.salt();
                let entry = |fd: Fd| (fd.number, of_descriptor(node, pid, fd, salt));
                Listing::numbers(fds.into_iter().map(entry), uid, gid)
            }
            _ => return Err(Errno::NOTDIR),
        })
    }
}

/// False for the lookup of /proc/sys, which is bound before the view has its first task.
fn concerns_processes(node: Node, operation: &Operation) -> bool {
    match (node, operation) {
        (Node::Root, Operation::Lookup { name }) => parse_pid(name.as_bytes()).is_some(),
        (Node::Root, Operation::GetAttr { .. }) | (Node::Bound, _) => false,
        _ => true,
    }
}

/// The inode of a descriptor's entry in `fd` or `fdinfo`.
fn of_descriptor(parent: Node, pid: u32, fd: Fd, salt: u32) -> Node {
    match parent {
        Node::FdInfos { .. } => Node::FdInfo { pid, fd: fd.number },
        _ => Node::of_fd(pid, fd, salt),
    }
}

fn is_foreign_file(name: &OsStr) -> bool {
    name.to_str().is_some_and(|name| ["task", "fd", "fdinfo"].contains(&name) || file_index(name).is_some())
}

/// A negative entry, which the kernel caches.
fn nothing() -> EntryOut {
    EntryOut { entry_valid: listing::NAME_VALID, ..EntryOut::default() }
}

fn answer<T>(reply: Reply, result: Result<T, Errno>, say: impl FnOnce(Reply, T)) {
    match result {
        Ok(value) => say(reply, value),
        Err(errno) => reply.error(errno),
    }
}
