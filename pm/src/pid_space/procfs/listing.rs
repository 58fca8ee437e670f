//! Directory listings, and the cookies from which a reader resumes.
//!
//! A cookie does not depend on the other entries: it is a name's position in the real procfs, or the pid itself. A reader thus
//! resumes correctly although processes, or the daemon, came and went.

use super::files::{FILES, file_index};
use super::inode::{Fd, ProcInode, StartTime};
use super::resources::NAMES;
use super::scan::ScannedProcess;
use super::snapshot::parse_pid;
use fuse::{Attr, DirBuffer, EntryOut, FileType, Timestamp};
use rustix::time::{ClockId, clock_gettime};
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::time::Duration;

/// Pids are listed after all other names.
const PID_COOKIES: u64 = 1 << 32;

/// The kernel's cache time for a listed pid, which may exit or become a shadow. Lookups by name are not cached.
pub(crate) const PID_VALID: Duration = Duration::from_millis(100);
/// The cache time for entries that last as long as their parent directory.
pub(crate) const NAME_VALID: Duration = Duration::from_secs(86_400);

/// One entry of a directory listing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ListingEntry {
    cookie: u64,
    name: Vec<u8>,
    node: ProcInode,
    uid: u32,
    gid: u32,
}

/// A directory's entries, ascending by cookie.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Listing(Vec<ListingEntry>);

impl Listing {
    /// The listing of /proc: the names in the real procfs root, and the foreign processes. `entry` gives a local pid's inode, uid
    /// and gid, or `None` to omit it.
    pub(crate) fn root<'a>(
        local_names: &[Vec<u8>],
        entry: impl Fn(u32) -> Option<(ProcInode, (u32, u32))>,
        foreign: impl Iterator<Item = &'a ScannedProcess>,
    ) -> Listing {
        let mut entries = Vec::with_capacity(local_names.len());
        let mut pids = BTreeMap::new();
        for name in local_names {
            match parse_pid(name) {
                Some(pid) => {
                    if let Some((node, (uid, gid))) = entry(pid) {
                        pids.insert(pid, (node, uid, gid));
                    }
                }
                None => {
                    let (cookie, node) = (entries.len() as u64 + 1, ProcInode::of_entry(name));
                    entries.push(ListingEntry { cookie, name: name.clone(), node, uid: 0, gid: 0 });
                }
            }
        }
        for ScannedProcess { pid, uid, gid, start_time, .. } in foreign {
            let start = StartTime::of_row(*start_time);
            // A local process overrides another node's stale row.
            pids.entry(*pid).or_insert((ProcInode::Process { pid: *pid, start }, *uid, *gid));
        }
        let named = |(pid, (node, uid, gid)): (u32, (ProcInode, u32, u32))| ListingEntry {
            cookie: PID_COOKIES + u64::from(pid),
            name: pid.to_string().into_bytes(),
            node,
            uid,
            gid,
        };
        entries.extend(pids.into_iter().map(named));
        Listing(entries)
    }

    /// The directory of a local process, which has these names in the real procfs.
    pub(crate) fn local(pid: u32, names: &[Vec<u8>], uid: u32, gid: u32) -> Listing {
        Listing::named(names.iter().map(|name| (&name[..], ProcInode::of_local(pid, name, 0))), uid, gid)
    }

    /// The directory of a foreign process owned by `uid` and `gid`.
    pub(crate) fn process(pid: u32, uid: u32, gid: u32) -> Listing {
        let mut listing = Listing::files(uid, gid, false, |file| ProcInode::of_process(pid, file, 0));
        listing.add("task", ProcInode::Tasks { pid }, uid, gid);
        listing.add("fd", ProcInode::Fds { pid }, uid, gid);
        listing.add("fdinfo", ProcInode::FdInfos { pid }, uid, gid);
        listing
    }

    /// The directory of a foreign thread.
    pub(crate) fn task(pid: u32, tid: u32, uid: u32, gid: u32) -> Listing {
        let mut listing = Listing::files(uid, gid, true, |file| ProcInode::of_task(pid, tid, file, 0));
        // A thread id can be used like a pid to list the descriptors.
        listing.add("fd", ProcInode::Fds { pid: tid }, uid, gid);
        listing.add("fdinfo", ProcInode::FdInfos { pid: tid }, uid, gid);
        listing
    }

    /// A directory of entries with numbers for names.
    pub(crate) fn numbers(entries: impl Iterator<Item = (u32, ProcInode)>, uid: u32, gid: u32) -> Listing {
        let entry = |(number, node): (u32, ProcInode)| ListingEntry {
            cookie: PID_COOKIES + u64::from(number),
            name: number.to_string().into_bytes(),
            node,
            uid,
            gid,
        };
        Listing(entries.map(entry).collect())
    }

    /// A directory of threads, local or foreign.
    pub(crate) fn tasks(
        tids: &BTreeSet<u32>,
        node: impl Fn(u32) -> ProcInode,
        uid: u32,
        gid: u32,
    ) -> Listing {
        Listing::numbers(tids.iter().map(|tid| (*tid, node(*tid))), uid, gid)
    }

    /// The directory of a local thread, which has these names in the real procfs.
    pub(crate) fn local_task(pid: u32, tid: u32, names: &[Vec<u8>], uid: u32, gid: u32) -> Listing {
        let entry = |(name, place)| (name, ProcInode::LocalTaskFile { pid, tid, place });
        Listing::named(names.iter().map(Vec::as_slice).zip(0..).map(entry), uid, gid)
    }

    /// Entries of the real procfs, whose names are shown without their first `prefix` bytes.
    pub(crate) fn links(names: &[Vec<u8>], prefix: usize) -> Listing {
        Listing::named(names.iter().map(|name| (&name[prefix..], ProcInode::of_entry(name))), 0, 0)
    }

    /// The listing of `/proc/.cluster`.
    pub(crate) fn cluster() -> Listing {
        let entry = |(name, file): (&&'static str, u8)| (name.as_bytes(), ProcInode::ClusterFile { file });
        Listing::named(NAMES.iter().zip(0..).map(entry), 0, 0)
    }

    /// A listing of fixed entries, whose cookies are their positions.
    fn named<'a>(entries: impl Iterator<Item = (&'a [u8], ProcInode)>, uid: u32, gid: u32) -> Listing {
        let entry = |((name, node), cookie): ((&[u8], ProcInode), u64)| ListingEntry {
            cookie,
            name: name.to_vec(),
            node,
            uid,
            gid,
        };
        Listing(entries.zip(1..).map(entry).collect())
    }

    fn add(&mut self, name: &str, node: ProcInode, uid: u32, gid: u32) {
        let cookie = self.0.last().map_or(0, |entry| entry.cookie) + 1;
        self.0.push(ListingEntry { cookie, name: name.into(), node, uid, gid });
    }

    fn files(uid: u32, gid: u32, task: bool, node: impl Fn(u8) -> ProcInode) -> Listing {
        let offered = FILES.iter().filter(|file| file.is_in(task));
        let entry = |name: &str| {
            let index = file_index(name)?;
            Some(ListingEntry {
                cookie: u64::from(index) + 1,
                name: name.into(),
                node: node(index),
                uid,
                gid,
            })
        };
        Listing(offered.filter_map(|file| entry(file.name)).collect())
    }

    /// The reply to the kernel: the entries after `offset` that fit in `size` bytes. With `plus`, it includes
    /// their attributes.
    pub(crate) fn fill(
        &self,
        offset: u64,
        size: u32,
        plus: bool,
        entry: impl Fn(ProcInode, u32, u32) -> EntryOut,
    ) -> DirBuffer {
        let mut buffer = DirBuffer::new(size);
        let start = self.0.partition_point(|entry| entry.cookie <= offset);
        for ListingEntry { cookie, name, node, uid, gid } in &self.0[start..] {
            let name = OsStr::from_bytes(name);
            let entry = entry(*node, *uid, *gid);
            let fits = if plus {
                buffer.add_plus(&entry, *cookie, name)
            } else {
                buffer.add(entry.attr.ino, *cookie, FileType::of_mode(mode(*node)), name)
            };
            if !fits {
                break;
            }
        }
        buffer
    }
}

/// The type and permission bits of an inode.
pub(crate) fn mode(node: ProcInode) -> u32 {
    match node {
        ProcInode::Root
        | ProcInode::Local { .. }
        | ProcInode::LocalTasks { .. }
        | ProcInode::LocalTask { .. }
        | ProcInode::Process { .. }
        | ProcInode::Tasks { .. }
        | ProcInode::Task { .. }
        | ProcInode::Cluster
        | ProcInode::Real
        | ProcInode::Sys => 0o040_555,
        ProcInode::Fds { .. } | ProcInode::FdInfos { .. } => 0o040_500,
        ProcInode::LocalEntry { .. }
        | ProcInode::LocalFile { .. }
        | ProcInode::LocalLink { .. }
        | ProcInode::RealEntry { .. }
        | ProcInode::RealProcess { .. }
        | ProcInode::LocalTaskFile { .. } => 0o120_777,
        ProcInode::ProcessFile { file, .. }
        | ProcInode::ProcessLink { file, .. }
        | ProcInode::TaskFile { file, .. } => {
            let file = FILES[usize::from(file)];
            file.mode | if file.link { 0o120_000 } else { 0o100_000 }
        }
        // lsof(8) reads from a link's bits what the descriptor is open for.
        ProcInode::Fd { fd: Fd { access, .. }, .. } => {
            0o120_100 | u32::from(access & 1) << 8 | u32::from(access & 2) << 6
        }
        ProcInode::FdInfo { .. } => 0o100_400,
        ProcInode::Goto { .. } => 0o100_200,
        ProcInode::ClusterFile { .. } => 0o100_444,
    }
}

/// The attributes of an inode. As in the real procfs, its times are the current time.
pub(crate) fn attr(node: ProcInode, uid: u32, gid: u32) -> Attr {
    let now = clock_gettime(ClockId::RealtimeCoarse);
    let now = Timestamp { seconds: now.tv_sec, nanos: now.tv_nsec as u32 };
    let mode = mode(node);
    let nlink = if FileType::of_mode(mode) == FileType::Directory { 2 } else { 1 };
    Attr {
        ino: node.id(),
        atime: now,
        mtime: now,
        ctime: now,
        mode,
        nlink,
        uid,
        gid,
        blksize: 1_024,
        ..Attr::default()
    }
}

/// The cache time for a world-readable file's attributes.
const OPEN_VALID: Duration = Duration::from_secs(10);

/// The kernel's cache time for an inode's attributes.
pub(crate) fn attr_valid(node: ProcInode) -> Duration {
    match node {
        ProcInode::Root
        | ProcInode::Cluster
        | ProcInode::Sys
        | ProcInode::ClusterFile { .. }
        | ProcInode::LocalEntry { .. }
        | ProcInode::LocalFile { .. }
        | ProcInode::LocalLink { .. }
        | ProcInode::Real
        | ProcInode::RealEntry { .. }
        | ProcInode::RealProcess { .. }
        | ProcInode::LocalTaskFile { .. } => NAME_VALID,
        ProcInode::ProcessFile { file, .. } | ProcInode::TaskFile { file, .. }
            if FILES[usize::from(file)].is_open() =>
        {
            OPEN_VALID
        }
        _ => PID_VALID,
    }
}

/// Missing for a process with cluster-wide keys, so the kernel may not cache the name.
pub(crate) const SYSVIPC: &[u8] = b"sysvipc";

/// The reply to a successful LOOKUP.
pub(crate) fn entry(node: ProcInode, uid: u32, gid: u32) -> EntryOut {
    let entry_valid = match node {
        ProcInode::Local { .. }
        | ProcInode::LocalTask { .. }
        | ProcInode::Process { .. }
        | ProcInode::RealProcess { .. }
        | ProcInode::Task { .. } => PID_VALID,
        ProcInode::ProcessLink { .. }
        | ProcInode::LocalLink { .. }
        | ProcInode::Fd { .. }
        | ProcInode::FdInfo { .. } => Duration::ZERO,
        ProcInode::LocalEntry { .. } if node == ProcInode::of_entry(SYSVIPC) => Duration::ZERO,
        _ => NAME_VALID,
    };
    let attr = attr(node, uid, gid);
    EntryOut { nodeid: node.id(), generation: 0, entry_valid, attr_valid: attr_valid(node), attr }
}

#[cfg(test)]
mod tests {
    use super::super::inode::hash;
    use super::super::scan::ProcScan;
    use super::super::snapshot::ReaderIds;
    use super::super::table::NodeRows;
    use super::*;
    use crate::wire::peer::ProcessRow;
    use std::sync::Arc;

    fn root() -> Listing {
        let row = |pid| ProcessRow { pid, ..Default::default() };
        let rows = Arc::new(vec![row(40), row(50), row(300)]);
        let reader = ReaderIds { uid: 0, gid: 0 };
        let scan = ProcScan::new(reader, vec![NodeRows { node: base::NodeId(2), rows }], true);
        let names = ["meminfo", "self", "7", "40", "300"].map(|name| name.as_bytes().to_vec());
        Listing::root(
            &names,
            |pid| (pid != 300).then_some((ProcInode::Local { pid, start: StartTime::Local(1) }, (0, 0))),
            scan.known().iter(),
        )
    }

    #[test]
    fn shadows_are_foreign_and_what_is_local_stays_local() {
        let shown: Vec<_> = root()
            .0
            .iter()
            .map(|entry| (String::from_utf8_lossy(&entry.name).into_owned(), entry.node))
            .collect();
        let name = |text: &str| (text.to_owned(), ProcInode::LocalEntry { hash: hash(text.as_bytes()) });
        let local = |pid: u32| (pid.to_string(), ProcInode::Local { pid, start: StartTime::Local(1) });
        let foreign = |pid: u32| (pid.to_string(), ProcInode::Process { pid, start: StartTime::Unknown });
        assert_eq!(shown, [name("meminfo"), name("self"), local(7), local(40), foreign(50), foreign(300)]);
    }

    #[test]
    fn reading_in_small_pieces_gives_every_entry_once() {
        for plus in [false, true] {
            let whole = root().fill(0, 1 << 16, plus, super::entry);
            let mut chunks = Vec::new();
            let mut offset = 0;
            for entry in &root().0 {
                let chunk = root().fill(offset, if plus { 168 } else { 40 }, plus, super::entry);
                assert!(!chunk.is_empty());
                chunks.extend_from_slice(chunk.as_bytes());
                offset = entry.cookie;
            }
            let mut whole = whole.as_bytes().to_vec();
            if plus {
                // Zero the times in each `fuse_direntplus`, which differ between the two listings.
                chunks.chunks_mut(160).chain(whole.chunks_mut(160)).for_each(|entry| entry[64..100].fill(0));
            }
            assert_eq!(chunks, whole);
            assert!(root().fill(offset, 1 << 16, plus, super::entry).is_empty());
        }
    }

    #[test]
    fn a_process_directory_has_its_files_and_its_tasks() {
        let names = |listing: Listing| {
            listing.0.into_iter().map(|e| String::from_utf8(e.name).unwrap()).collect::<Vec<_>>()
        };
        let process = names(Listing::process(5, 1, 2));
        for name in ["stat", "status", "cmdline", "environ", "exe", "task", "fd", "fdinfo"] {
            assert!(process.iter().any(|known| known == name), "{name}");
        }
        assert!(!names(Listing::task(5, 6, 1, 2)).contains(&"auxv".to_owned()));
        let tasks = Listing::tasks(&BTreeSet::from([6, 5]), |tid| ProcInode::Task { pid: 5, tid }, 1, 2);
        assert_eq!(names(tasks), ["5", "6"]);
        let fd = |access| ProcInode::Fd { pid: 5, salt: 0, fd: Fd { number: 3, access } };
        assert_eq!([1, 2, 3].map(|access| mode(fd(access)) & 0o777), [0o500, 0o300, 0o700]);
    }
}
