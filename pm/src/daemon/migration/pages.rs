//! The daemon's direct access to the memory of a moving process, so that pages do not pass through `ssi-init`.

use crate::daemon::RuntimeState;
use crate::image::memory::reader::PageReader;
use crate::sys::inject;
use crate::sys::kernel_file::read_text;
use crate::wire::placeholder::PlaceholderOp;
use crate::wire::ranges::Range;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::FileExt;

#[derive(Debug)]
pub struct ProcessMemory {
    /// The process's pid in the daemon's pid namespace.
    pub pid: u32,
    pidfd: OwnedFd,
    /// `/proc/PID/mem`, which is slower than process_vm_writev(2) but ignores page protection.
    file: File,
    reader: PageReader,
}

impl ProcessMemory {
    /// The memory of the process `pid` of the node view.
    pub async fn open(shared: &RuntimeState, pid: u32) -> io::Result<ProcessMemory> {
        let pidfd = shared.request_pidfd(PlaceholderOp::Hold(pid)).await?;
        let info = read_text(format!("/proc/self/fdinfo/{}", pidfd.as_raw_fd()))?;
        let pid = info.lines().find_map(|line| line.strip_prefix("Pid:")?.trim().parse().ok());
        let pid: u32 = pid.ok_or(rustix::io::Errno::SRCH)?;
        let file = File::options().write(true).open(format!("/proc/{pid}/mem"))?;
        let reader = PageReader::open(pid, format!("/proc/{pid}").as_ref())?;
        Ok(ProcessMemory { pid, pidfd, file, reader })
    }

    /// True while the process is alive, which proves that its pid has not been reused.
    pub fn is_alive(&self) -> bool {
        poll(&mut [PollFd::new(&self.pidfd, PollFlags::IN)], Some(&Timespec::default())) == Ok(0)
    }

    pub fn read(&self, pages: &[Range]) -> io::Result<Vec<u8>> {
        let mut bytes = Vec::new();
        self.reader.read(pages, &mut bytes)?;
        if self.is_alive() { Ok(bytes) } else { Err(rustix::io::Errno::SRCH.into()) }
    }

    pub fn write(&self, pages: &[Range], bytes: &[u8]) -> io::Result<()> {
        if pages.iter().try_fold(0u64, |sum, range| sum.checked_add(range.len())) != Some(bytes.len() as u64)
        {
            return Err(io::ErrorKind::InvalidInput.into());
        }
        if self.is_alive() && inject::write_memory(self.pid, pages, bytes) == bytes.len() {
            return Ok(());
        }
        buffer_ranges(pages).try_for_each(|(address, place)| self.file.write_all_at(&bytes[place], address))
    }
}

/// Each range's address, and its place in a buffer that holds them all.
fn buffer_ranges(pages: &[Range]) -> impl Iterator<Item = (u64, std::ops::Range<usize>)> {
    pages.iter().scan(0, |offset, range| {
        let start = std::mem::replace(offset, *offset + range.len() as usize);
        Some((range.start, start..*offset))
    })
}
