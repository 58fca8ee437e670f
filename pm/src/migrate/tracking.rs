//! Pre-copy: finds the pages that a running process has written, by asynchronous write protection.
//!
//! Areas are registered once. One that is remapped later loses its registration, and so is sent again whole.

use super::image::Mapping;
use super::memory::{self, Area};
use super::process::Process;
use super::ranges::{self, Range};
use super::tracee::Tracee;
use super::{Context, Error};
use crate::sys::inject;
use std::fs::File;
use std::os::fd::{AsFd, OwnedFd};

const USER_MODE_ONLY: u64 = 1;

#[derive(Debug)]
pub struct Tracker {
    /// Closing it ends the protection.
    _userfaultfd: OwnedFd,
    pagemap: File,
    pub mappings: Vec<Mapping>,
    /// Pages of which the target may have some version.
    touched: Vec<Range>,
    /// Pages of which it has the version that was last protected.
    valid: Vec<Range>,
}

impl Tracker {
    /// Stops the leader for two system calls. `None` if the kernel cannot track writes.
    pub fn start(process: Process, areas: &[Area]) -> Result<Option<Tracker>, Error> {
        let vdso = memory::vdso(&areas.iter().map(Area::mapping).collect::<Vec<_>>())?;
        let wait_channel = process.text("wchan")?;
        let mut tracee = Tracee::stop(process, false)?;
        let is_usable = !tracee.is_stopped
            && tracee.threads.values_mut().all(|saved| {
                saved.registers.is_native() && saved.registers.detach_from_restart_block(&wait_channel)
            });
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
        tracee.put_back()?;
        tracee.release();
        let Some(userfaultfd) = made.ok().filter(|made| inject::enable_tracking(made.as_fd()).is_ok()) else {
            return Ok(None);
        };
        let registered =
            |area: &&Area| area.is_trackable() && inject::track(userfaultfd.as_fd(), area.range).is_ok();
        let mappings = areas.iter().filter(registered).map(Area::mapping).collect();
        let pagemap = File::open(process.path("pagemap")).context("open the page map")?;
        Ok(Some(Tracker {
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
        self.touched = ranges::union(&self.touched, &written);
        self.valid = ranges::union(&self.valid, &written);
        Ok(written)
    }

    /// These pages of the last scan were not sent after all.
    pub fn unsent(&mut self, pages: &[Range]) {
        self.valid = ranges::subtract(&self.valid, &ranges::union(pages, &[]));
    }

    /// For the frozen process: the pages to send, and those that the target has and the process no longer does.
    pub fn remainder(&self, pages: &memory::Pages) -> (Vec<Range>, Vec<Range>) {
        let current = ranges::intersect(&pages.clean, &self.valid);
        (ranges::subtract(&pages.all, &current), ranges::subtract(&self.touched, &pages.all))
    }
}
