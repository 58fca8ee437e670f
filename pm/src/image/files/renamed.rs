//! Finds a file of the cluster filesystem that another node has renamed.
//!
//! This node's kernel keeps showing the old path, often marked "(deleted)", until something looks up the new one.

use std::collections::{BTreeSet, VecDeque};
use std::os::unix::fs::DirEntryExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// How long one move may search, in all.
pub const SEARCH_TIME_MAX: Duration = Duration::from_secs(3);

/// A path of `inode` below `mount`. Directories are searched in the order of their distance from the `old` path.
pub fn search(mount: &Path, old: &Path, inode: u64, deadline: Instant) -> Option<PathBuf> {
    let first = old.parent()?.to_owned();
    let (mut seen, mut queue) = (BTreeSet::from([first.clone()]), VecDeque::from([first]));
    while let Some(directory) = queue.pop_front() {
        let mut neighbours: Vec<PathBuf> = directory.parent().map(Path::to_owned).into_iter().collect();
        for entry in directory.read_dir().into_iter().flatten().map_while(Result::ok) {
            if entry.ino() == inode {
                return Some(entry.path());
            }
            if Instant::now() > deadline {
                return None;
            }
            if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
                neighbours.push(entry.path());
            }
        }
        queue.extend(
            neighbours.into_iter().filter(|path| path.starts_with(mount) && seen.insert(path.clone())),
        );
    }
    None
}
