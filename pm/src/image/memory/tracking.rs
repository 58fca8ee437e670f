//! Pre-copy: finds the pages that a running process has written, by asynchronous write protection.
//!
//! Areas are registered once. One that is remapped later loses its registration, and so is sent again whole.
//!
//! Direct I/O pins its pages when it starts and fills them later, past the page tables. So a page is sent only after every transfer
//! that began before it was protected has ended. A later one faults when it pins the page, which marks the page as written.

use super::MemoryArea;
use crate::image::process::Process;
use crate::image::tracee::{Tracee, await_call_end};
use crate::image::{Error, ErrorContext, arch, memory};
use crate::sys::inject;
use crate::wire::process_image::Mapping;
use crate::wire::ranges;
use crate::wire::ranges::Range;
use fuse::ThreadCall;
use std::fs::File;
use std::os::fd::{AsFd, OwnedFd};

const USER_MODE_ONLY: u64 = 1;

/// Tracks which pages a running process has written since they were last sent.
#[derive(Debug)]
pub struct DirtyPageTracker {
    process: Process,
    /// Closing this descriptor ends the write protection.
    _userfaultfd: OwnedFd,
    pagemap: File,
    pub mappings: Vec<Mapping>,
    /// Pages of which the target may have some version.
    touched: Vec<Range>,
    /// Pages whose contents on the target are current as of their last write-protection.
    valid: Vec<Range>,
}

impl DirtyPageTracker {
    /// Stops the leader for two system calls. `None` if the kernel cannot track writes.
    pub fn start(process: Process, areas: &[MemoryArea]) -> Result<Option<DirtyPageTracker>, Error> {
        let wait_channel = process.text("wchan")?;
        DirtyPageTracker::start_with(process, areas, |registers| {
            registers.detach_from_restart_block(&wait_channel)
        })
    }

    /// As `start`, for a process that stays: its leader's timeout does not begin again.
    pub fn start_in_place(process: Process, areas: &[MemoryArea]) -> Result<Option<DirtyPageTracker>, Error> {
        DirtyPageTracker::start_with(process, areas, |registers| {
            registers.repeat_endless_wait();
            true
        })
    }

    fn start_with(
        process: Process,
        areas: &[MemoryArea],
        continue_call: impl Fn(&mut arch::Registers) -> bool,
    ) -> Result<Option<DirtyPageTracker>, Error> {
        let vdso = memory::vdso(&areas.iter().map(MemoryArea::mapping).collect::<Vec<_>>())?;
        let mut tracee = Tracee::stop(process, false)?;
        let is_usable = !tracee.is_stopped
            && tracee
                .threads
                .values_mut()
                .all(|saved| saved.registers.is_native() && continue_call(&mut saved.registers));
        if !is_usable {
            tracee.release();
            return Ok(None);
        }
        tracee.take_control(vdso)?;
        let flags = libc::O_CLOEXEC as u64 | USER_MODE_ONLY;
        let made =
            tracee.call("track writes", libc::SYS_userfaultfd, [flags, 0, 0, 0, 0, 0]).and_then(|number| {
                let copy = tracee.descriptor(number as u32);
                tracee.call("close a descriptor", libc::SYS_close, [number, 0, 0, 0, 0, 0])?;
                copy
            });
        tracee.restore_threads()?;
        tracee.release();
        let Some(userfaultfd) = made.ok().filter(|made| inject::enable_tracking(made.as_fd()).is_ok()) else {
            return Ok(None);
        };
        let registered = |area: &&MemoryArea| {
            area.is_trackable() && inject::track(userfaultfd.as_fd(), area.range).is_ok()
        };
        let mappings = areas.iter().filter(registered).map(MemoryArea::mapping).collect();
        let pagemap = File::open(process.path("pagemap")).context("open the page map")?;
        Ok(Some(DirtyPageTracker {
            process,
            _userfaultfd: userfaultfd,
            pagemap,
            mappings,
            touched: Vec::new(),
            valid: Vec::new(),
        }))
    }

    /// The pages to send now.
    pub fn scan(&mut self) -> Result<Vec<Range>, Error> {
        let mut written = Vec::new();
        for mapping in &self.mappings {
            let found =
                inject::take_written(self.pagemap.as_fd(), mapping.range()).context("find written pages")?;
            found.into_iter().for_each(|range| ranges::push(&mut written, range));
        }
        if !await_transfers(self.process)? {
            self.unsent(&written);
            return Ok(Vec::new());
        }
        self.touched = ranges::union(&self.touched, &written);
        self.valid = ranges::union(&self.valid, &written);
        Ok(written)
    }

    /// Records that these pages of the last scan could not be sent, so that they are sent later.
    pub fn unsent(&mut self, pages: &[Range]) {
        self.valid = ranges::subtract(&self.valid, &ranges::union(pages, &[]));
    }

    /// For the frozen process: the pages to send, and those that the target has and the process no longer does.
    pub fn remainder(&self, pages: &memory::PrivatePages) -> (Vec<Range>, Vec<Range>) {
        let current = ranges::intersect(&pages.clean, &self.valid);
        (ranges::subtract(&pages.all, &current), ranges::subtract(&self.touched, &pages.all))
    }
}

/// Waits for the transfers that are under way to the memory of `process`. False if it may have asynchronous ones, whose end is unknown.
fn await_transfers(process: Process) -> Result<bool, Error> {
    for tid in process.threads()? {
        match ThreadCall::sample(&process.path(&format!("task/{tid}"))) {
            // A stop would disturb some of the calls that only wait, and they have no transfer under way.
            ThreadCall::Known { number, .. } if arch::WAITING_CALLS.contains(&number.cast_unsigned()) => {}
            ThreadCall::Gone => {}
            ThreadCall::Known { .. } | ThreadCall::Outside | ThreadCall::Running | ThreadCall::Unknown => {
                await_call_end(tid)?;
            }
        }
    }
    let maps = process.text("maps")?;
    let is_ring =
        |number: &u32| process.link(&format!("fd/{number}")).is_ok_and(|path| path.ends_with(b"[io_uring]"));
    let is_asynchronous = maps.contains("/[aio]")
        || maps.contains("[io_uring]")
        || process.list("fd")?.iter().any(is_ring)
        || process.status()?.number("VmPin", 10) != 0;
    Ok(!is_asynchronous)
}
