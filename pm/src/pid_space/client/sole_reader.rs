//! Finds out whether this process alone can read a pipe or a socket, so that reading ahead takes nothing from another.

use crate::procfs::LOCAL_PROC;
use crate::procfs::access::{Access, access};
use crate::procfs::stat::{PARENT, StatFields};
use rustix::process::getppid;
use std::fs::{read, read_dir, read_link};
use std::os::fd::{AsRawFd, BorrowedFd};
use std::path::Path;

/// True if no other process can read from `fd`, now or later. False if that is not known.
///
/// The processes of other users and of outer pid namespaces cannot be inspected. So a pipe's writer must be visible:
/// a hidden process that has created the pipe may still hold its read end. A pipe that `ssi-init` writes does not
/// count, because it feeds a task from a source that may have other readers.
pub(super) fn is_sole_reader(fd: BorrowedFd<'_>) -> bool {
    let own = |root: &str| read_link(format!("{root}/self")).ok();
    let Some((root, own)) =
        [LOCAL_PROC, "/proc"].into_iter().find_map(|root| Some((Path::new(root), own(root)?)))
    else {
        return false;
    };
    let Ok(target) = read_link(root.join(format!("self/fd/{}", fd.as_raw_fd()))) else { return false };
    // Any process may open a named pipe later.
    if target.is_absolute() {
        return false;
    }
    // The parent is the usual other reader, and looking at it first saves the search.
    let parent = getppid().map(|parent| access(&root.join(parent.as_raw_nonzero().to_string()), &target));
    if !matches!(parent, Some(Ok(Access { reads: false, .. }))) {
        return false;
    }
    let Ok(entries) = read_dir(root) else { return false };
    let mut has_writer = target.to_string_lossy().starts_with("socket:");
    for name in entries.flatten().map(|entry| entry.file_name()).filter(|name| name != own.as_os_str()) {
        let Some(pid) = name.to_str().and_then(|name| name.parse::<u32>().ok()) else { continue };
        let process = root.join(name);
        let look = || access(&process, &target).unwrap_or_default();
        let Access { reads, writes } = look();
        if reads || writes && pid == 1 {
            return false;
        }
        // Look again afterwards: a fork of ssi-init closes its copy before it executes a program.
        has_writer |= writes && !may_be_fork_of_init(&process) && look().writes;
    }
    has_writer
}

/// A task that is just starting holds copies of all pipes of `ssi-init`, also of one that `ssi-init` has closed since.
fn may_be_fork_of_init(process: &Path) -> bool {
    const FLAGS: usize = 9;
    let text = read(process.join("stat")).unwrap_or_default();
    let fields = StatFields::parse(&text).and_then(|stat| stat.number(PARENT).zip(stat.number(FLAGS)));
    fields.is_none_or(|(parent, flags)| parent == 1 && flags & i64::from(libc::PF_FORKNOEXEC) != 0)
}
