//! The local part of /proc: symlinks into the real procfs.

use super::files::FILES;
use super::inode::{ProcInode, StartTime, hash};
use super::listing;
use super::snapshot::{self, parse_pid};
use super::{LOCAL_PROC, SharedPaths};
use base::status::StatusFile;
use fuse::{EntryOut, Errno, Header};
use parking_lot::Mutex;
use rustix::fd::{AsFd, AsRawFd, OwnedFd};
use rustix::fs::AtFlags;
use std::collections::{BTreeSet, HashMap};
use std::path::PathBuf;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU32, Ordering};

/// The node's real procfs, and a map from name hashes back to names. It is filled on demand, also for inodes from a previous
/// daemon, and bounded by the names in the real procfs.
pub(crate) struct LocalProc {
    procfs: OwnedFd,
    /// The names in the root, without pids.
    names: Mutex<HashMap<u64, Vec<u8>>>,
    /// The names in process directories.
    file_names: Mutex<HashMap<u32, Vec<u8>>>,
    /// The names in a thread's directory, in the kernel's order.
    task_names: OnceLock<Vec<Vec<u8>>>,
    /// The names in a process's directory, which are the same for all.
    process_names: OnceLock<Vec<Vec<u8>>>,
    /// Counts lookups of foreign symlinks, so that each gets a new inode; see `ProcInode::ProcessLink`.
    salts: AtomicU32,
}

/// The prefix that distinguishes entries of /proc/sys from entries of /proc.
pub(crate) const SYS: &[u8] = b"sys/";

/// The name of [`ProcInode::Real`].
pub(crate) const REAL: &str = ".local";

impl LocalProc {
    /// Wraps the real procfs whose root is `procfs`.
    pub(crate) fn new(procfs: OwnedFd) -> LocalProc {
        let (names, file_names, task_names, process_names) = Default::default();
        LocalProc { procfs, names, file_names, task_names, process_names, salts: AtomicU32::new(1) }
    }

    /// A path of the real procfs, for this process.
    pub(super) fn path(&self) -> PathBuf {
        format!("/proc/self/fd/{}", self.procfs.as_raw_fd()).into()
    }

    pub(super) fn shared_paths(&self) -> SharedPaths {
        SharedPaths::of_view(self.procfs.as_fd())
    }

    /// Owner (uid, gid) of a process directory.
    pub(crate) fn owner(&self, pid: u32) -> Option<(u32, u32)> {
        snapshot::owner(self.procfs.as_fd(), pid)
    }

    /// The start time of the process or shadow that has this pid now.
    pub(crate) fn start_time(&self, pid: u32) -> Option<StartTime> {
        self.identify(pid).map(|(start, _)| start)
    }

    /// That start time, and the owner.
    pub(crate) fn identify(&self, pid: u32) -> Option<(StartTime, (u32, u32))> {
        let (directory, ticks) = super::identify(self.procfs.as_fd(), pid)?;
        Some((StartTime::Local(ticks), (directory.st_uid, directory.st_gid)))
    }

    /// The names in a directory of the real procfs.
    pub(crate) fn names(&self, directory: &str) -> Result<Vec<Vec<u8>>, Errno> {
        snapshot::entry_names(self.procfs.as_fd(), directory)
    }

    /// Looks up a name in /proc that is not a pid, or a name in /proc/sys.
    pub(crate) fn entry(&self, name: &[u8]) -> Result<EntryOut, Errno> {
        self.exists(name)?;
        let node = ProcInode::of_entry(name);
        if let ProcInode::LocalEntry { hash } = node {
            self.names.lock().entry(hash).or_insert_with(|| name.to_vec());
        }
        Ok(listing::entry(node, 0, 0))
    }

    /// Looks up a name in `.local`, where the real procfs has not been bound over it.
    pub(crate) fn real_entry(&self, name: &[u8]) -> Result<EntryOut, Errno> {
        self.exists(name)?;
        let node = parse_pid(name)
            .map_or(ProcInode::RealEntry { hash: hash(name) }, |pid| ProcInode::RealProcess { pid });
        Ok(listing::entry(node, 0, 0))
    }

    /// Looks up a name in the directory of a local process.
    pub(crate) fn entry_of(&self, pid: u32, name: &[u8]) -> Result<ProcInode, Errno> {
        self.exists(&[pid.to_string().as_bytes(), b"/", name].concat())?;
        let node = ProcInode::of_local(pid, name, self.salt());
        if let ProcInode::LocalFile { hash, .. } = node {
            self.file_names.lock().entry(hash).or_insert_with(|| name.to_vec());
        }
        Ok(node)
    }

    /// The threads of a local process.
    pub(crate) fn tids(&self, pid: u32) -> Result<BTreeSet<u32>, Errno> {
        let tids = snapshot::numbers(self.procfs.as_fd(), &format!("{pid}/task")).map_err(absent)?;
        Ok(tids.into_iter().collect())
    }

    /// True if the process has this thread.
    pub(crate) fn has_thread(&self, pid: u32, tid: u32) -> bool {
        self.exists(format!("{pid}/task/{tid}").as_bytes()).is_ok()
    }

    fn status(&self, tid: u32) -> StatusFile {
        StatusFile::new(snapshot::read_at(self.procfs.as_fd(), &format!("{tid}/status")).unwrap_or_default())
    }

    /// The supplementary groups of a thread here.
    pub(crate) fn groups(&self, tid: u32) -> Vec<u32> {
        self.status(tid).ids("Groups").collect()
    }

    /// True if a thread here has CAP_SYS_PTRACE, in the user namespace of the view.
    pub(crate) fn may_trace(&self, tid: u32) -> bool {
        const CAP_SYS_PTRACE: u32 = 19;
        let namespace =
            |of: u32| rustix::fs::readlinkat(&self.procfs, format!("{of}/ns/user"), Vec::new()).ok();
        let is_at_home = || namespace(tid).is_some_and(|own| Some(own) == namespace(1));
        let capabilities = self.status(tid).mask("CapEff").unwrap_or(0);
        capabilities >> CAP_SYS_PTRACE & 1 == 1 && is_at_home()
    }

    pub(crate) fn has_cluster_keys(&self, tid: u32) -> bool {
        let limits = snapshot::read_at(self.procfs.as_fd(), &format!("{tid}/limits")).unwrap_or_default();
        let setting = format!("1/root/run/ssi/admin/{}", crate::system_v::CLUSTER_KEYS_FILE);
        crate::system_v::has_opted_in(&String::from_utf8_lossy(&limits))
            || rustix::fs::statat(&self.procfs, setting, rustix::fs::AtFlags::empty()).is_ok()
    }

    /// The names in `sys`, each with that prefix.
    pub(crate) fn names_in_sys(&self) -> Result<Vec<Vec<u8>>, Errno> {
        let below = |name: Vec<u8>| [SYS, &name].concat();
        Ok(self.names("sys")?.into_iter().map(below).collect())
    }

    /// A file of a process here, as the reader may see it.
    pub(crate) fn file(&self, pid: u32, file: u8, header: &Header) -> Option<Vec<u8>> {
        let name = FILES[usize::from(file)].name;
        snapshot::read_file(self.procfs.as_fd(), pid, name, header.uid, header.gid).ok()
    }

    /// The names in the directory of a thread: the same for all of them.
    pub(crate) fn task_names(&self) -> Result<&[Vec<u8>], Errno> {
        self.names_once(&self.task_names, "1/task/1")
    }

    /// True if no process has a file of this name.
    pub(crate) fn never_has(&self, name: &[u8]) -> bool {
        let names = self.names_once(&self.process_names, "1");
        names.is_ok_and(|names| names.iter().all(|known| known != name))
    }

    fn names_once<'a>(
        &self,
        kept: &'a OnceLock<Vec<Vec<u8>>>,
        directory: &str,
    ) -> Result<&'a [Vec<u8>], Errno> {
        if let Some(names) = kept.get() {
            return Ok(names);
        }
        let names = self.names(directory)?;
        Ok(kept.get_or_init(|| names))
    }

    /// Looks up a name in the directory of a local thread.
    pub(crate) fn entry_of_task(&self, pid: u32, tid: u32, name: &[u8]) -> Result<EntryOut, Errno> {
        let place = self.task_names()?.iter().position(|known| known == name).ok_or(Errno::NOENT)?;
        let place = u8::try_from(place).map_err(|_| Errno::NOENT)?;
        Ok(listing::entry(ProcInode::LocalTaskFile { pid, tid, place }, 0, 0))
    }

    /// The next salt for a link's inode number; it wraps at 2^24.
    pub(crate) fn salt(&self) -> u32 {
        self.salts.fetch_add(1, Ordering::Relaxed) & 0xff_ffff
    }

    fn exists(&self, path: &[u8]) -> Result<(), Errno> {
        rustix::fs::statat(&self.procfs, path, AtFlags::SYMLINK_NOFOLLOW).map(|_| ())
    }

    /// Where a symlink into the real procfs leads. The target stays within /proc, so that it also holds in a container
    /// that has bound only /proc. A reader that `is_following` a process's link gets the kernel's own.
    pub(crate) fn target(
        &self,
        node: ProcInode,
        is_following: bool,
        header: &Header,
    ) -> Result<Vec<u8>, Errno> {
        let outside = |name: &[u8]| Ok([LOCAL_PROC.as_bytes(), b"/", name].concat());
        let path = match node {
            ProcInode::RealEntry { hash } => return outside(&self.entry_name(hash)?),
            ProcInode::RealProcess { pid } => return outside(pid.to_string().as_bytes()),
            ProcInode::LocalEntry { hash } => self.entry_name(hash)?,
            ProcInode::LocalFile { pid, hash } => {
                [pid.to_string().as_bytes(), b"/", &self.file_name(pid, hash)?].concat()
            }
            ProcInode::LocalLink { pid, file, .. } => {
                let name = FILES[usize::from(file)].name;
                let text = snapshot::local_link(self.procfs.as_fd(), pid, name, header.uid, header.gid);
                match text.map_err(absent)?.filter(|_| !is_following) {
                    Some(text) => return Ok(text),
                    None => format!("{pid}/{name}").into_bytes(),
                }
            }
            ProcInode::LocalTaskFile { pid, tid, place } => {
                let name = self.task_names()?.get(usize::from(place)).ok_or(Errno::STALE)?;
                [format!("{pid}/task/{tid}/").as_bytes(), name].concat()
            }
            _ => return Err(Errno::INVAL),
        };
        let up = "../".repeat(path.split(|byte| *byte == b'/').count() - 1);
        Ok([up.as_bytes(), REAL.as_bytes(), b"/", &path].concat())
    }

    fn entry_name(&self, wanted: u64) -> Result<Vec<u8>, Errno> {
        let mut names = self.names.lock();
        if !names.contains_key(&wanted) {
            let root = self.names(".")?.into_iter().filter(|name| parse_pid(name).is_none());
            names.extend(root.chain(self.names_in_sys()?).map(|name| (hash(&name), name)));
        }
        names.get(&wanted).cloned().ok_or(Errno::STALE)
    }

    fn file_name(&self, pid: u32, wanted: u32) -> Result<Vec<u8>, Errno> {
        if let Some(name) = self.file_names.lock().get(&wanted) {
            return Ok(name.clone());
        }
        let all = self.names(&pid.to_string())?;
        let mut names = self.file_names.lock();
        names.extend(all.into_iter().map(|name| (hash(&name) as u32, name)));
        names.get(&wanted).cloned().ok_or(Errno::STALE)
    }
}

/// Maps ESRCH to ENOENT: an exited process has no directory entry.
pub(crate) fn absent(errno: Errno) -> Errno {
    if errno == Errno::SRCH { Errno::NOENT } else { errno }
}
