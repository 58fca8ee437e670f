//! Decides which standard streams a restart takes from its own caller.

use crate::image::descriptors::StreamIdentity;
use crate::image::files::FileResolver;
use crate::image::process::{Process, shown};
use crate::image::{Error, ErrorContext};
use crate::procfs::stat::PARENT;
use crate::sys::inject;
use base::status::StatusFile;
use rustix::fs::{OFlags, major};
use rustix::process::{PidfdGetfdFlags, pidfd_getfd};
use std::os::fd::OwnedFd;
use std::os::unix::fs::{FileTypeExt, MetadataExt};

const NAMES: [&str; 3] = ["input", "output", "error"];
/// The major number of /dev/null and its relatives.
const MEMORY_DEVICES: u32 = 1;

/// The standard streams that cannot be opened again.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ReplacedStreams {
    pub identities: [Option<StreamIdentity>; 3],
    pub warnings: Vec<String>,
}

/// True if the process shares this open file with its parent, whose other children may then use it too.
pub fn is_parents_too(process: Process, number: u32) -> bool {
    let parent = Process(process.stat([PARENT]).map_or(0, |[parent]| parent as u32));
    let is_same = |other| inject::same_description((process.0, number), (parent.0, other)).unwrap_or(false);
    parent.list("fd").unwrap_or_default().into_iter().any(is_same)
}

/// Inspects the streams of a process that runs without a supervisor.
pub fn find(process: Process, pidfd: &OwnedFd, files: &FileResolver) -> Result<ReplacedStreams, Error> {
    let mut streams = ReplacedStreams::default();
    let flags_of = |number: u32| {
        let info = StatusFile(process.text(&format!("fdinfo/{number}")).unwrap_or_default());
        OFlags::from_bits_retain(info.number("flags", 8) as u32)
    };
    let path_of = |number: u32| process.link(&format!("fd/{number}")).unwrap_or_default();
    for (number, name) in (0..).zip(NAMES) {
        let Ok(found) = process.path(&format!("fd/{number}")).metadata() else { continue };
        let (kind, path, flags) = (found.file_type(), path_of(number), flags_of(number));
        let access = flags & OFlags::RWMODE;
        let is_other_end = |other| path_of(other) == path && flags_of(other) & OFlags::RWMODE != access;
        let is_replaced = match kind.is_file() {
            true if number == 0 || access != OFlags::WRONLY => false,
            true if !files.is_shared(&path) => true,
            true => !flags.contains(OFlags::APPEND) && is_parents_too(process, number),
            false if kind.is_fifo() => !process.list("fd")?.into_iter().any(is_other_end),
            false => kind.is_socket() || kind.is_char_device() && major(found.rdev()) != MEMORY_DEVICES,
        };
        if !is_replaced {
            continue;
        }
        streams.identities[number as usize] = Some((found.dev(), found.ino(), access));
        if kind.is_file() {
            streams.warnings.push(format!(
                "its standard {name}, {}, is node-local or also its parent's; after a restart it is that of `ssi restart`",
                shown(&path)
            ));
        } else if number == 0 && !kind.is_char_device() {
            let input = pidfd_getfd(pidfd, 0, PidfdGetfdFlags::empty()).context("inspect standard input")?;
            if rustix::io::ioctl_fionread(input).is_ok_and(|unread| unread > 0) {
                return Err(Error::refused(
                    "its standard input is a pipe or socket with unread data; let it read a file, or start it with --every",
                ));
            }
            let warning =
                "its standard input is a pipe or socket; after a restart it is that of `ssi restart`";
            streams.warnings.push(warning.into());
        }
    }
    Ok(streams)
}
