//! The files that a process takes along to another node.

use crate::procfs::{LOCAL_PROC, SharedPaths};
use crate::wire::image::OpenFile;
use std::os::unix::ffi::OsStringExt;
use std::path::PathBuf;

/// The close-on-exec flag in `fdinfo`.
const CLOEXEC: u32 = libc::O_CLOEXEC as u32;

/// The files of the shared filesystem that `process` (a pid, or `self`) has open, except its standard streams. Close-on-exec
/// descriptors are included only if `all`.
pub fn open_files(process: &str, all: bool) -> Vec<OpenFile> {
    let process = PathBuf::from(LOCAL_PROC).join(process);
    let numbers = std::fs::read_dir(process.join("fd")).into_iter().flatten().flatten();
    let numbers = numbers.filter_map(|entry| entry.file_name().to_str()?.parse::<u32>().ok());
    let numbers: Vec<u32> = numbers.filter(|number| *number > 2).collect();
    // The mount point is looked up lazily, because parsing `mountinfo` is the slowest step here.
    let mut shared = None;
    let mut file = |number: u32| {
        let path = std::fs::read_link(process.join("fd").join(number.to_string())).ok()?;
        if !path.is_absolute() {
            return None;
        }
        let info = std::fs::read_to_string(process.join("fdinfo").join(number.to_string())).ok()?;
        let value = |name| info.lines().find_map(|line| line.strip_prefix(name)).map(str::trim);
        let flags = u32::from_str_radix(value("flags:")?, 8).ok()?;
        let offset = value("pos:")?.parse().ok()?;
        let is_shared =
            (all || flags & CLOEXEC == 0) && shared.get_or_insert_with(SharedPaths::own).contains(&path);
        is_shared.then(|| OpenFile { number, flags, offset, path: path.into_os_string().into_vec() })
    };
    numbers.into_iter().filter_map(&mut file).collect()
}
