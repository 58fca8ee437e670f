//! Reads the io_urings of libuv, and so of Node.js, and makes them anew.
//!
//! The kernel reveals neither the options of a ring nor its pending requests, so most rings cannot move. But libuv
//! gives each event loop a ring without options, only to batch `epoll_ctl`, and waits for each batch. All the state of
//! such a ring is in the memory that it shares with the process, and in the number of requests that it has served.

pub mod placement;

use super::arch::PAGE;
use super::descriptors::OpenDescriptor;
use super::files::{RING_PATH, as_user};
use super::memory::{self, MemoryArea};
use super::process::Process;
use super::{Error, ErrorContext};
use crate::sys::ring::{self, Offsets, RingMemory};
use crate::wire::Credentials;
use crate::wire::loans::ObjectId;
use crate::wire::process_image::{FileId, Image, Ring};
use rustix::io::Errno;
use rustix::thread::{CapabilitySet, CapabilitySets, capabilities, set_capabilities};
use std::os::fd::OwnedFd;
use std::os::unix::fs::MetadataExt;
use std::sync::OnceLock;

/// The size of libuv's submission queue. The completion queue has twice as many entries.
const ENTRIES: u32 = 256;
const REQUEST_WORDS: usize = 16;
const REQUESTS_BYTES: usize = ENTRIES as usize * REQUEST_WORDS * 4;
/// The offsets for mmap(2) of the two queues, and of the requests.
const QUEUES: u64 = 0;
const REQUESTS: u64 = 0x1000_0000;
/// The first word of a request that has no flags, for IORING_OP_NOP and IORING_OP_EPOLL_CTL.
const KNOWN_REQUESTS: [u32; 2] = [0, 29];
/// A new ring gets its count by serving as many empty requests, which takes some seconds for this number.
const SERVED_MAX: u32 = 1 << 26;
const OBSTACLE: &str = "it has an io_uring, whose state the kernel does not reveal; most programs do without one \
    if they are started under the sysctl kernel.io_uring_disabled=2, or by ssirun --checkpoint";

/// Where a kernel keeps the parts of the two queues, in bytes from their start.
#[derive(Clone, Copy, Debug)]
struct Layout {
    submission_head: u32,
    submission_tail: u32,
    submission_entries: u32,
    /// The table from the places in the submission queue to the requests. It comes last.
    indices: u32,
    completion_head: u32,
    completion_tail: u32,
    completion_entries: u32,
}

impl Layout {
    fn of(offsets: &Offsets) -> Layout {
        Layout {
            submission_head: offsets[0],
            submission_tail: offsets[1],
            submission_entries: offsets[3],
            indices: offsets[6],
            completion_head: offsets[10],
            completion_tail: offsets[11],
            completion_entries: offsets[13],
        }
    }

    fn bytes(&self) -> usize {
        u64::from(self.indices + ENTRIES * 4).next_multiple_of(PAGE) as usize
    }
}

/// The offsets under this kernel. The sample stays open, because the end of a ring interrupts the thread that made it.
fn own_offsets() -> Result<Offsets, Errno> {
    static SAMPLE: OnceLock<Result<(OwnedFd, Offsets), Errno>> = OnceLock::new();
    SAMPLE.get_or_init(|| ring::create(ENTRIES)).as_ref().map(|sample| sample.1).map_err(|errno| *errno)
}

fn without_last_zeros(mut words: Vec<u32>) -> Vec<u32> {
    words.truncate(words.iter().rposition(|word| *word != 0).map_or(0, |last| last + 1));
    words
}

/// Completes the rings of `image`, and their mappings, which correspond to `areas`.
pub fn survey(
    process: Process,
    areas: &[MemoryArea],
    is_frozen: bool,
    image: &mut Image,
) -> Result<(), Error> {
    let objects = |areas: &[MemoryArea]| {
        Vec::from_iter(areas.iter().filter(|area| area.is_ring()).map(MemoryArea::object))
    };
    match capture_all(process, areas, is_frozen, image) {
        // A running process may have begun or ended an event loop meanwhile. The freeze decides then.
        Err(_) if !is_frozen && objects(&memory::bare_areas(process)?) != objects(areas) => Ok(()),
        outcome => outcome,
    }
}

fn capture_all(
    process: Process,
    areas: &[MemoryArea],
    is_frozen: bool,
    image: &mut Image,
) -> Result<(), Error> {
    let is_ring = |number: &u32| process.link(&format!("fd/{number}")).is_ok_and(|path| path == RING_PATH);
    for number in process.list("fd")?.into_iter().filter(is_ring) {
        let open = OpenDescriptor::read(process, number)?;
        let object = ObjectId { device: open.metadata.dev(), number: open.metadata.ino() };
        if image.rings.iter().all(|known| known.object != object) {
            image.rings.push(Ring::capture(process, &open, object, areas, is_frozen)?);
        }
    }
    for (area, mapping) in areas.iter().zip(&mut image.mappings).filter(|(area, _)| area.is_ring()) {
        let index = image.rings.iter().position(|ring| ring.object == area.object());
        mapping.file = Some(FileId::of_ring(index.ok_or_else(|| Error::refused(OBSTACLE))? as u32));
    }
    // An unused ring does not show what it is for, unless another one shows that the process has libuv.
    match image.rings.is_empty() || image.rings.iter().any(|ring| !ring.requests.is_empty()) {
        true => Ok(()),
        false => Err(Error::refused(OBSTACLE)),
    }
}

impl FileId {
    fn of_ring(index: u32) -> FileId {
        FileId { path: format!("ring {index}").into(), ring: Some(index), ..FileId::default() }
    }
}

impl Ring {
    fn capture(
        process: Process,
        open: &OpenDescriptor,
        object: ObjectId,
        areas: &[MemoryArea],
        is_frozen: bool,
    ) -> Result<Ring, Error> {
        let require = |is_so: bool| if is_so { Ok(()) } else { Err(Error::refused(OBSTACLE)) };
        let offsets = own_offsets().context("inspect its io_uring")?;
        let layout = Layout::of(&offsets);
        let own = areas.iter().filter(|area| area.is_ring() && area.object() == object && area.is_shared());
        let mut parts = Vec::from_iter(own.map(|area| (area.mapping().offset, area.range.len() as usize)));
        parts.sort_unstable();
        let whole = [(QUEUES, layout.bytes()), (REQUESTS, REQUESTS_BYTES)];
        if parts.len() < whole.len() && parts.iter().all(|part| whole.contains(part)) {
            return Err(Error::refused(format!(
                "{OBSTACLE}; if it was just starting or ending a thread, try again"
            )));
        }
        require(parts == whole)?;
        require(matches!(open.info.field("SqThread"), "" | "-1"))?;
        require(open.info.number("UserFiles", 10) == 0 && open.info.number("UserBufs", 10) == 0)?;

        let file = process.descriptor(open.number)?;
        let shared = RingMemory::map(&file, QUEUES, layout.bytes()).context("read its io_uring")?;
        let sizes = [layout.submission_entries, layout.completion_entries].map(|place| shared.load(place));
        require(sizes == [ENTRIES, 2 * ENTRIES])?;
        let requests = RingMemory::map(&file, REQUESTS, REQUESTS_BYTES).context("read its io_uring")?.read();
        require(requests.iter().step_by(REQUEST_WORDS).all(|first| KNOWN_REQUESTS.contains(first)))?;
        // A ring without the table, which reads as zeros, behaves like one whose table changes nothing.
        let mut queues = shared.read();
        let indices = &queues.split_off(layout.indices as usize / 4)[..ENTRIES as usize];
        require(indices.iter().all(|index| *index == 0) || indices.iter().copied().eq(0..ENTRIES))?;

        let served = shared.load(layout.submission_head);
        if served > SERVED_MAX {
            return Err(Error::refused(format!("its io_uring has served more than {SERVED_MAX} requests")));
        }
        if is_frozen {
            if queues[layout.completion_tail as usize / 4] != served {
                return Err(Error::refused("its io_uring has a request under way; try again"));
            }
            require(ring::would_take_eventfd(&file))?;
        }
        Ok(Ring {
            object,
            offsets: offsets.into(),
            queues: without_last_zeros(queues),
            requests: without_last_zeros(requests),
        })
    }

    /// Makes a ring with the same content, under the limits that apply to one that `user` makes.
    pub fn create(&self, user: &Credentials) -> Result<OwnedFd, Error> {
        let made = as_user(user, || without_capabilities(user, || ring::create(ENTRIES)));
        let (file, offsets) = made.context("make an io_uring (see the sysctl kernel.io_uring_disabled)")?;
        if self.offsets != offsets {
            return Err(Error::refused(
                "this kernel lays out an io_uring differently; use the earlier kernel",
            ));
        }
        let layout = Layout::of(&offsets);
        let mut queues = self.queues.clone();
        queues.resize(layout.indices as usize / 4, 0);
        let served = queues[layout.submission_head as usize / 4];
        if served > SERVED_MAX {
            return Err(Error::refused("the image is malformed"));
        }
        let fill = || {
            let shared = RingMemory::map(&file, QUEUES, layout.bytes())?;
            (0..ENTRIES).for_each(|index| shared.store(layout.indices + index * 4, index));
            let mut done = 0;
            while done < served {
                let count = ENTRIES.min(served - done);
                shared.store(layout.submission_tail, done + count);
                done += count;
                if ring::submit(&file, count)? != count || shared.load(layout.completion_tail) != done {
                    return Err(Errno::IO);
                }
                shared.store(layout.completion_head, done);
            }
            shared.write(&queues);
            RingMemory::map(&file, REQUESTS, REQUESTS_BYTES).map(|requests| requests.write(&self.requests))
        };
        fill().context("restore an io_uring")?;
        Ok(file)
    }
}

/// A ring that is made with CAP_IPC_LOCK may pin any amount of memory, whoever uses it later.
fn without_capabilities<T>(user: &Credentials, work: impl FnOnce() -> Result<T, Errno>) -> Result<T, Errno> {
    if user.uid == rustix::process::geteuid().as_raw() {
        return work();
    }
    let own = capabilities(None)?;
    set_capabilities(None, CapabilitySets { effective: CapabilitySet::empty(), ..own })?;
    let outcome = work();
    set_capabilities(None, own).and(outcome)
}
