//! Finds the other processes of this node that hold a process's pipes, sockets and open files.

use super::OpenDescriptor;
use super::shared_input::is_migrate_command;
use crate::image::process::Process;
use crate::sys::inject;
use std::collections::BTreeMap;
use std::os::unix::fs::{FileTypeExt, MetadataExt};

#[derive(Clone, Copy, Debug, Default)]
pub struct Sharing {
    pub holder: Option<u32>,
    pub reader: Option<u32>,
    pub has_writer: bool,
}

/// By descriptor and path. A result is kept for the freeze, unless children may have changed it.
#[derive(Debug, Default)]
pub struct Sharers {
    known: BTreeMap<(u32, Vec<u8>), Sharing>,
    had_children: bool,
}

/// False if a comparison has failed because the descriptor has been closed, or its process has ended.
fn may_be_open(error: std::io::Error) -> bool {
    !matches!(error.raw_os_error(), Some(libc::EBADF | libc::ESRCH))
}

/// Such a child has the streams of all tasks, until it closes them and becomes a task or a mover.
fn is_new_child_of_init(process: Process) -> bool {
    process.text("comm").is_ok_and(|name| name.trim_end() == "ssi-init")
        && process.link("exe").ok() == Process(1).link("exe").ok()
}

impl Sharers {
    pub fn of(&self, open: &OpenDescriptor) -> Sharing {
        self.known.get(&(open.number, open.path.clone())).copied().unwrap_or_default()
    }

    pub fn search(
        &mut self,
        process: Process,
        mut wanted: Vec<&OpenDescriptor>,
        has_children: bool,
        ignored: &[u32],
    ) {
        if std::mem::replace(&mut self.had_children, has_children) || has_children {
            self.known.clear();
        }
        let key = |open: &OpenDescriptor| (open.number, open.path.clone());
        wanted.retain(|open| !self.known.contains_key(&key(open)));
        if wanted.is_empty() {
            return;
        }
        self.known.extend(wanted.iter().map(|open| (key(open), Sharing::default())));
        // `ssi-init` has the other end of a task's streams.
        let is_other = |pid: &u32| ![1, process.0].contains(pid) && !ignored.contains(pid);
        for other in Process::all().into_iter().filter(is_other).map(Process) {
            for number in other.list("fd").unwrap_or_default() {
                let name = format!("fd/{number}");
                let Ok(path) = other.link(&name) else { continue };
                for open in wanted.iter().filter(|open| open.path == path) {
                    let same = || inject::same_description((process.0, open.number), (other.0, number));
                    // Read the link again: a child of `ssi-init` may just have closed it and changed its name.
                    let holds =
                        || !is_new_child_of_init(other) && other.link(&name).is_ok_and(|now| now == path);
                    if (open.metadata.file_type().is_fifo() || same().unwrap_or_else(may_be_open)) && holds()
                    {
                        let mode = other.path(&name).symlink_metadata().map_or(0, |link| link.mode());
                        let reads = mode & libc::S_IRUSR != 0 && !is_migrate_command(other) && other.exists();
                        let sharing = self.known.entry(key(open)).or_default();
                        *sharing = Sharing {
                            holder: Some(other.0),
                            has_writer: sharing.has_writer || mode & libc::S_IWUSR != 0,
                            reader: sharing.reader.or(reads.then_some(other.0)),
                        };
                    }
                }
            }
        }
    }
}
