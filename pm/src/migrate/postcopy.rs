//! Post-copy: a process that returns home runs while its memory moves in from the *holder*, the stub that received it.
//!
//! A thread of the mover supplies pages through a userfaultfd, first those that the process waits for. The mover also sees every
//! system call, and supplies a range before the process unmaps, moves or discards it. So no page is supplied after its address has
//! changed its meaning.
//!
//! Invariant: the process never sees zeros for a page that is yet to come. The holder keeps the userfaultfd open too, and the
//! mover's death kills the process.

use crate::image::arch::{ADDRESSES_END, PAGE};
use crate::image::memory::rebuild::{MOVER, TracedStub};
use crate::image::tracee::Tracee;
use crate::image::{Error, ErrorContext};
use crate::sys::inject;
use crate::sys::userfault::MissingPages;
use crate::wire::process_image::{Image, Mapping};
use crate::wire::ranges;
use crate::wire::ranges::Range;
use parking_lot::FairMutex;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;
use std::collections::HashSet;
use std::os::fd::{AsFd, AsRawFd};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::time::Instant;

/// Less memory is copied while the process is stopped.
const LAZY_FROM: u64 = 4 << 20;
/// Memory is supplied in aligned blocks of this size.
const BLOCK: u64 = 64 << 10;
/// The holder frees what has been copied in steps of this size.
const FREED_AT_ONCE: u64 = 8 << 20;
const TICK: Timespec = Timespec { tv_sec: 0, tv_nsec: 1_000_000 };
/// fork(2) and vfork(2), which other architectures lack.
const FORKS: [libc::c_long; 2] = [57, 58];

/// The pages that arrive while the process runs.
#[derive(Debug)]
pub struct PostCopy {
    pub pages: Vec<Range>,
    target: MissingPages,
    holder: u32,
    /// The holder's descriptor of `target`.
    held: u64,
    heap_end: u64,
    /// The blocks that are done, and a buffer.
    supplied: FairMutex<(HashSet<u64>, Vec<u8>)>,
    is_running: AtomicBool,
    is_abandoned: AtomicBool,
    /// All pages below this address are done.
    reached: AtomicU64,
}

fn is_plain(mapping: &&Mapping) -> bool {
    mapping.file.is_none()
        && mapping.flags as i32 & !libc::MAP_NORESERVE == libc::MAP_PRIVATE
        && mapping.protection as i32 == libc::PROT_READ | libc::PROT_WRITE
        && mapping.guards.is_empty()
        && !mapping.locked
}

/// The memory that must be in place before a call; `None` if that is all of it.
fn needed_by(number: libc::c_long, arguments: [u64; 6], heap_end: u64) -> Option<[Range; 2]> {
    let [first, second, third, fourth, fifth, _] = arguments;
    let span =
        |start: u64, length: u64| Range { start, end: start.saturating_add(length).min(ADDRESSES_END) };
    let none = Range::default();
    Some(match number {
        libc::SYS_mmap if fourth as i32 & libc::MAP_FIXED != 0 => [span(first, second), none],
        libc::SYS_munmap | libc::SYS_madvise | libc::SYS_mincore => [span(first, second), none],
        libc::SYS_mremap if fourth as i32 & libc::MREMAP_FIXED != 0 => {
            [span(first, second), span(fifth, third)]
        }
        libc::SYS_mremap => [span(first, second), none],
        libc::SYS_brk if first != 0 => [Range { start: first, end: heap_end }, none],
        // Some operations fail instead of waiting for a page.
        libc::SYS_futex => [span(first, 4), span(fifth, 4)],
        libc::SYS_clone | libc::SYS_clone3 | libc::SYS_execve | libc::SYS_execveat | libc::SYS_exit => {
            return None;
        }
        libc::SYS_shmat | libc::SYS_process_madvise | libc::SYS_io_uring_setup => return None,
        libc::SYS_userfaultfd | libc::SYS_ptrace => return None,
        _ if FORKS.contains(&number) => return None,
        _ => [none; 2],
    })
}

impl PostCopy {
    /// Takes charge of the plain memory among `pages`. `None` if there is little, or if the kernel forbids it, as in a user namespace.
    pub fn prepare(
        stub: &mut Tracee,
        holder: &mut Tracee,
        image: &Image,
        pages: &[Range],
    ) -> Result<Option<PostCopy>, Error> {
        let plain: Vec<Range> = image.mappings.iter().filter(is_plain).map(Mapping::range).collect();
        let pages = ranges::intersect(pages, &plain);
        let create = || stub.call("", libc::SYS_userfaultfd, [libc::O_NONBLOCK as u64, 0, 0, 0, 0, 0]).ok();
        let Some(number) = (ranges::bytes(&pages) >= LAZY_FROM).then(create).flatten() else {
            return Ok(None);
        };
        let target = MissingPages(stub.descriptor(number as u32)?);
        stub.call("close a descriptor", libc::SYS_close, [number, 0, 0, 0, 0, 0])?;
        if target.register(&plain).is_err() {
            return Ok(None);
        }
        let arguments = [MOVER, target.0.as_raw_fd() as u64, 0, 0, 0, crate::filter::NATIVE.into()];
        Ok(Some(PostCopy {
            pages,
            held: holder.call("take a file", libc::SYS_pidfd_getfd, arguments)?,
            target,
            holder: holder.leader(),
            heap_end: image.layout.get(crate::image::hooks::HEAP_END).copied().unwrap_or(ADDRESSES_END),
            supplied: FairMutex::default(),
            is_running: AtomicBool::new(false),
            is_abandoned: AtomicBool::new(false),
            reached: AtomicU64::new(0),
        }))
    }

    /// Calls `restore`, and lets the process run until it has all pages. Returns the moment from which none of its threads was held.
    pub fn run(
        self,
        mut tracee: Tracee,
        holder: &mut TracedStub,
        restore: impl FnOnce(&mut Tracee) -> Result<(), Error>,
    ) -> Result<Instant, Error> {
        let process = tracee.pidfd.try_clone().context("open the process")?;
        let thawed = std::thread::scope(|scope| {
            let supply = || self.supply_all().inspect_err(|_| crate::sys::signal::kill(process.as_fd()));
            let supplier =
                std::thread::Builder::new().spawn_scoped(scope, supply).context("start a thread")?;
            let thawed = restore(&mut tracee).and_then(|()| self.follow(tracee, holder));
            self.is_abandoned.store(true, SeqCst);
            supplier.join().map_err(|_| Error::Ended)?.and(thawed)
        })?;
        // If the holder has died, its descriptor is closed too.
        let _ = holder.tracee.call("", libc::SYS_close, [self.held, 0, 0, 0, 0, 0]);
        Ok(thawed)
    }

    fn follow(&self, tracee: Tracee, holder: &mut TracedStub) -> Result<Instant, Error> {
        let (began, mut was_held, mut freed) = (Instant::now(), false, 0);
        let admit = |number, arguments| {
            let needed = needed_by(number, arguments, self.heap_end);
            was_held |= needed.is_none();
            needed.into_iter().flatten().try_for_each(|range| self.supply(range)).map(|()| needed.is_some())
        };
        let is_done = || {
            let reached = self.reached.load(SeqCst);
            if reached < ADDRESSES_END && reached - freed >= FREED_AT_ONCE {
                holder.discard(&ranges::intersect(&[Range { start: freed, end: reached }], &self.pages))?;
                freed = reached;
            }
            if self.is_abandoned.load(SeqCst) { Err(Error::Ended) } else { Ok(reached == ADDRESSES_END) }
        };
        self.is_running.store(true, SeqCst);
        tracee.follow(admit, is_done)?;
        Ok(if was_held { Instant::now() } else { began })
    }

    /// The supplying thread. It copies ahead only once the process runs, so as not to delay that.
    fn supply_all(&self) -> Result<(), Error> {
        let mut blocks = blocks(&self.pages).peekable();
        while !self.is_abandoned.load(SeqCst) {
            let supplied = if let Some(start) = self.target.next_fault() {
                let page = Range { start, end: start + PAGE };
                self.supply(page).map(|()| self.target.supply_zeros(page))
            } else if let Some(start) = blocks.next_if(|_| self.is_running.load(SeqCst)) {
                let next = blocks.peek().copied().unwrap_or(ADDRESSES_END);
                self.supply_block(start).map(|()| self.reached.store(next, SeqCst))
            } else {
                let _ = poll(&mut [PollFd::new(&self.target.0, PollFlags::IN)], Some(&TICK));
                Ok(())
            };
            supplied.inspect_err(|_| self.is_abandoned.store(true, SeqCst))?;
        }
        Ok(())
    }

    fn supply(&self, range: Range) -> Result<(), Error> {
        blocks(&ranges::intersect(&[range], &self.pages)).try_for_each(|start| self.supply_block(start))
    }

    fn supply_block(&self, start: u64) -> Result<(), Error> {
        let (done, buffer) = &mut *self.supplied.lock();
        if done.contains(&start) {
            return Ok(());
        }
        for run in ranges::intersect(&[Range { start, end: start + BLOCK }], &self.pages) {
            buffer.clear();
            buffer.reserve(BLOCK as usize);
            inject::read_memory(self.holder, &[run], buffer);
            if buffer.len() as u64 != run.len() {
                return Err(Error::refused("the stub that held its memory has died"));
            }
            if self.target.supply(run.start, buffer).is_ok() {
                continue;
            }
            // The run spans two mappings, or was supplied in part.
            for (address, page) in (run.start..).step_by(PAGE as usize).zip(buffer.chunks(PAGE as usize)) {
                match self.target.supply(address, page) {
                    // ESRCH: the process has ended.
                    Err(Errno::EXIST | Errno::SRCH) => {}
                    supplied => supplied.context("supply a page")?,
                }
            }
        }
        done.insert(start);
        Ok(())
    }
}

/// The blocks that hold these pages, some of them repeatedly.
fn blocks(pages: &[Range]) -> impl Iterator<Item = u64> {
    pages.iter().flat_map(|range| (range.start / BLOCK * BLOCK..range.end).step_by(BLOCK as usize))
}
