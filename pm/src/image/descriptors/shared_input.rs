//! Finds the other readers of the pipe or socket that is a process's standard input.
//!
//! The shadow (a remote task's stand-in on its home node) relays that input, and reads ahead of the process unless other processes need the
//! rest.

use crate::image::files::as_path;
use crate::image::process::Process;
use crate::procfs::access::access;
use crate::procfs::stat::PARENT;
use crate::sys::pipe;
use crate::wire::loans::ObjectId;
use rustix::fs::{CWD, FileType, fstat};
use std::os::fd::AsFd;
use std::path::Path;

/// The `migrate` command inherits its shell's input but never reads it, so it does not count as a reader.
pub fn is_migrate_command(process: Process) -> bool {
    let identity = |path: &Path| ObjectId::cached(CWD, path).ok();
    process.text("comm").is_ok_and(|name| name.trim_end() == "migrate")
        && identity(&process.path("exe")) == identity("/run/ssi/bin/ssi".as_ref())
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum InputSharing {
    /// Reading ahead takes nothing from another process.
    None,
    /// Others may read on when the process has ended: its ancestors, or any process that opens a named pipe.
    InTurn,
    /// A relay would lose or duplicate input, for this reason.
    Refused(String),
}

pub fn find(process: Process) -> InputSharing {
    let Some((input, path)) = process.descriptor(0).ok().zip(process.link("fd/0").ok()) else {
        return InputSharing::None;
    };
    let is_pipe = match fstat(&input).map(|stat| FileType::from_raw_mode(stat.st_mode)) {
        Ok(FileType::Fifo) => true,
        Ok(FileType::Socket) => false,
        _ => return InputSharing::None,
    };
    let is_named = path.starts_with(b"/");
    if is_pipe && !is_named && pipe::ends_after(input.as_fd(), 0) {
        return InputSharing::None;
    }
    let parent = |child: &Process| Some(Process(child.stat([PARENT]).ok()?[0] as u32));
    let ancestors: Vec<Process> = std::iter::successors(parent(&process), parent).collect();
    let others =
        Process::all().into_iter().filter(|pid| ![1, Process::own().0, process.0].contains(pid)).map(Process);
    let can_read = |other: &Process| access(&other.path(""), as_path(&path)).is_ok_and(|access| access.reads);
    let readers: Vec<Process> = others.filter(can_read).collect();
    let is_rival = |other: &&Process| {
        !(is_pipe && ancestors.contains(other)) && other.exists() && !is_migrate_command(**other)
    };
    match readers.iter().find(is_rival) {
        Some(Process(pid)) => InputSharing::Refused(format!(
            "its standard input is a {} that process {pid} can read too; give one of them another input, such as /dev/null",
            if is_pipe { "pipe" } else { "socket" }
        )),
        None if is_pipe && (is_named || !readers.is_empty()) => InputSharing::InTurn,
        None => InputSharing::None,
    }
}
