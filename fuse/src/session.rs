//! The threads that read a FUSE device and hand requests to a [`Filesystem`].
//!
//! ```text
//!   thread:  epoll (device exclusively, stop) ──> read(2) into the journal ──> decode ──> Filesystem::handle
//! ```
//!
//! The device is read without blocking so that [`StopHandle::stop`] reaches every thread; `EPOLLEXCLUSIVE` keeps one
//! request from waking all of them.

use crate::abi::{self, NOTIFY_RESEND, UNIQUE_INTERRUPT};
use crate::decode::{self, DecodedRequest, MalformedRequest};
use crate::error::Error;
use crate::handshake::{Config, NegotiatedParams};
use crate::journal::{Journal, SlotLease, StateArea, WARM_MAX, new_journal};
use crate::markers::{MarkerId, Markers};
use crate::notify::Notifier;
use crate::operation::{Header, Operation};
use crate::reply::Reply;
use crate::retained::RetainedWrite;
use parking_lot::Mutex;
use rustix::event::epoll::{self, CreateFlags, Event, EventData, EventFlags};
use rustix::event::{EventfdFlags, eventfd};
use rustix::fd::{AsFd, BorrowedFd, OwnedFd};
use rustix::fs::OFlags;
use rustix::io::Errno;
use std::sync::Arc;
use std::thread;
use std::time::Instant;
use zerocopy::{FromBytes, IntoBytes};

/// A request for the filesystem, with the handle that answers it.
#[derive(Debug)]
pub struct Request {
    /// The caller's credentials and the target inode.
    pub header: Header,
    /// The requested operation.
    pub operation: Operation,
    /// Answers the request, once.
    pub reply: Reply,
}

impl Request {
    /// True for a WRITE that must clear the file's set-user-id and set-group-id bits, or (with `SETXATTR_EXT`) a SETXATTR that
    /// must clear the set-group-id bit.
    pub fn clears_set_id(&self) -> bool {
        let message = self.reply.slot().as_ref();
        let arguments = &message[size_of::<abi::InHeader>()..];
        match self.operation {
            Operation::Write { .. } => abi::WriteIn::read_from_prefix(arguments)
                .is_ok_and(|(write, _)| write.write_flags & abi::WRITE_KILL_SUIDGID != 0),
            Operation::SetXattr { ref value, .. } => decode::decode_header(message)
                .and_then(|header| {
                    message
                        .get(size_of::<abi::InHeader>() + size_of::<abi::SetXattrIn>()..header.len as usize)
                })
                .and_then(|rest| decode::setxattr_extension(value.len() as u32, rest))
                .is_some_and(|extension| extension.setxattr_flags & abi::SETXATTR_ACL_KILL_SGID != 0),
            _ => false,
        }
    }
}

/// The result of [`Session::receive`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReceiveOutcome {
    /// One request was passed to the filesystem.
    Request,
    /// No request is queued: wait until the device is readable.
    Nothing,
    /// The mount is gone.
    Unmounted,
}

/// The filesystem implementation that serves a mount's requests.
pub trait Filesystem: Send + Sync {
    /// Answers `request` now or later, here or on another thread. May block, but occupies one of the session's threads
    /// as long as it does.
    fn handle(&self, request: Request);

    /// Called before the first request if the session has a [`Config::journal`].
    fn inherit(&self, _: InheritedState) {}

    /// Called when the parameters of the mount are known, before the first request.
    fn agreed(&self, _: &NegotiatedParams) {}

    /// How many unused journal slots keep their memory.
    fn idle_slots(&self) -> usize {
        WARM_MAX
    }
}

/// The state that a filesystem inherits from the previous daemon through the journal, and the notifier that it needs for caching.
#[derive(Debug)]
pub struct InheritedState {
    /// Invalidates the kernel's caches of this mount.
    pub notifier: Notifier,
    /// The state area, as the previous daemon left it.
    pub state: StateArea,
    /// Writes that were retained and not finished.
    pub writes: Vec<RetainedWrite>,
    /// The ids of the requests that the previous daemon had read and not answered. They are delivered again.
    pub unanswered: Vec<u64>,
}

/// One daemon's session on a mount: reads its requests and passes them to the filesystem.
pub struct Session {
    device: Arc<OwnedFd>,
    stop: Arc<OwnedFd>,
    filesystem: Arc<dyn Filesystem>,
    config: Config,
    journal: Arc<Journal>,
    markers: Arc<Markers>,
    /// The requests that the previous session read and did not answer, oldest last.
    inherited: Mutex<Vec<(abi::InHeader, SlotLease)>>,
}

/// Ends [`Session::run`] from another thread.
#[derive(Clone, Debug)]
pub struct StopHandle(Arc<OwnedFd>);

impl StopHandle {
    /// Makes every thread of the session return after its current request. The mount stays, and requests wait in the kernel for
    /// the next session.
    pub fn stop(&self) {
        if let Err(errno) = rustix::io::write(&*self.0, &1u64.to_ne_bytes()) {
            tracing::error!("a FUSE session cannot be told to stop: {errno}");
        }
    }
}

/// The epoll tokens of the FUSE device and of the stop eventfd.
const DEVICE: u64 = 0;
const STOP: u64 = 1;

impl Session {
    /// Prepares to serve the mount of `device`. `agreed` is what an earlier session's `on_agreed` received, or `None` if INIT was
    /// never answered. Requests that an earlier session had read and not answered (including INIT) are served first.
    ///
    /// # Errors
    /// [`Error::Call`] if the device cannot be set up, [`Error::Journal`].
    pub fn adopt(
        device: OwnedFd,
        agreed: Option<NegotiatedParams>,
        filesystem: Arc<dyn Filesystem>,
        config: Config,
    ) -> Result<Session, Error> {
        let flags = rustix::fs::fcntl_getfl(&device).map_err(call("fcntl"))?;
        rustix::fs::fcntl_setfl(&device, flags | OFlags::NONBLOCK).map_err(call("fcntl"))?;
        let stop = eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK).map_err(call("eventfd"))?;
        let memory = config.journal.clone().map_or_else(|| new_journal().map(Arc::new), Ok);
        let buffer_bytes = config.buffer_bytes(agreed.as_ref());
        let (journal, left) =
            Journal::open(memory.map_err(Error::Journal)?, buffer_bytes, filesystem.idle_slots())?;
        let (retained, left): (Vec<_>, Vec<_>) =
            left.into_iter().partition(|lease| lease.trailer().is_retained());
        // The previous daemon may have retained a WRITE's data without answering it. Copy such a request to a new slot, to deliver it again.
        let mut copies = Vec::new();
        for (header, lease) in retained.iter().filter_map(|lease| Some((awaited_in(&device, lease)?, lease)))
        {
            let mut copy = journal.lease()?;
            copy.as_mut()[..header.len as usize].copy_from_slice(lease.bytes(header.len as usize));
            copies.push(copy);
        }
        let inherited = awaited(&device, left.into_iter().chain(copies));
        // The previous session may have had no journal, so ask the kernel to resend its unanswered requests.
        if inherited.is_empty()
            && let Err(errno) = tell(&device, 0, NOTIFY_RESEND)
        {
            tracing::debug!("the kernel does not resend FUSE requests: {errno}");
        }
        let (device, stop, markers) = (Arc::new(device), Arc::new(stop), Arc::new(Markers::new()));
        if config.journal.is_some() {
            filesystem.inherit(InheritedState {
                notifier: Notifier(device.clone(), Arc::downgrade(&markers)),
                state: StateArea::of(&journal)?,
                writes: retained.into_iter().map(RetainedWrite::inherit).collect(),
                unanswered: inherited.iter().map(|(header, _)| header.unique).collect(),
            });
        }
        agreed.iter().for_each(|agreed| filesystem.agreed(agreed));
        Ok(Session { device, stop, filesystem, config, journal, markers, inherited: Mutex::new(inherited) })
    }

    /// A handle that ends [`Session::run`].
    pub fn stopper(&self) -> StopHandle {
        StopHandle(self.stop.clone())
    }

    /// Serves with `threads` threads (at least one), named `fuse-0` and so on, until the mount is gone or
    /// [`StopHandle::stop`].
    ///
    /// # Errors
    /// [`Error::Thread`] and [`Error::Call`]; the other threads are stopped first. [`Error::TooOld`] at INIT.
    pub fn run(&self, threads: usize) -> Result<(), Error> {
        thread::scope(|scope| {
            let start = |number| {
                let serve = || self.serve().inspect_err(|_| self.stopper().stop());
                thread::Builder::new().name(format!("fuse-{number}")).spawn_scoped(scope, serve)
            };
            let started: Result<Vec<_>, _> = (0..threads.max(1)).map(start).collect();
            let started = started.inspect_err(|_| self.stopper().stop()).map_err(Error::Thread)?;
            let ends = started.into_iter().map(|thread| thread.join().expect("a FUSE thread does not panic"));
            // Join all threads before returning the first error.
            let ends: Vec<Result<(), Error>> = ends.collect();
            ends.into_iter().collect()
        })
    }

    fn serve(&self) -> Result<(), Error> {
        let poll = epoll::create(CreateFlags::CLOEXEC).map_err(call("epoll_create"))?;
        let exclusive = EventFlags::IN | EventFlags::EXCLUSIVE;
        epoll::add(&poll, &*self.device, EventData::new_u64(DEVICE), exclusive).map_err(call("epoll_ctl"))?;
        epoll::add(&poll, &*self.stop, EventData::new_u64(STOP), EventFlags::IN)
            .map_err(call("epoll_ctl"))?;
        while self.replay()? {}
        loop {
            if must_stop(poll.as_fd())? {
                return Ok(());
            }
            // Read queued requests without calling epoll in between, but only a bounded number, so that a stop is noticed.
            let (mut last, mut reads) = (Instant::now(), 0);
            while reads < READS_PER_WAIT {
                match self.receive()? {
                    ReceiveOutcome::Request => (last, reads) = (Instant::now(), reads + 1),
                    // Poll briefly: a program that reads many small files sends its next request at once, and a wake-up costs
                    // more than the reply.
                    ReceiveOutcome::Nothing if reads > 0 && last.elapsed() < self.config.linger => {
                        thread::yield_now()
                    }
                    ReceiveOutcome::Nothing => break,
                    ReceiveOutcome::Unmounted => return Ok(()),
                }
            }
        }
    }

    /// Passes the next request to the filesystem, for a caller with an event loop of its own in place of
    /// [`Session::run`]. It blocks only while 16,384 requests are unanswered.
    ///
    /// # Errors
    /// As [`Session::run`].
    pub fn receive(&self) -> Result<ReceiveOutcome, Error> {
        let passing = self.markers.begin_passing();
        if self.replay()? {
            return Ok(ReceiveOutcome::Request);
        }
        let has_successor = self.config.journal.is_some();
        let mut lease = if has_successor { self.journal.lease_resident() } else { self.journal.lease() }?;
        loop {
            match rustix::io::read(&*self.device, lease.as_mut()) {
                Ok(length) => {
                    let lease = self.journal.settle(lease, length);
                    match decode::decode_header(&lease.as_ref()[..length]) {
                        Some(abi::InHeader { opcode: abi::opcode::NOTIFY_REPLY, unique, .. }) => {
                            self.markers.arrive(MarkerId(unique), passing)
                        }
                        _ => self.take(lease, length)?,
                    }
                    return Ok(ReceiveOutcome::Request);
                }
                Err(Errno::AGAIN) => return Ok(ReceiveOutcome::Nothing),
                // The kernel withdrew the request, or a signal interrupted the read: try again.
                Err(Errno::INTR | Errno::NOENT) => {}
                Err(Errno::NODEV | Errno::CONNABORTED) => {
                    self.markers.cancel_all();
                    return Ok(ReceiveOutcome::Unmounted);
                }
                Err(errno) => return Err(Error::Call { call: "read", errno }),
            }
        }
    }

    /// Passes the previous session's oldest unanswered request to the filesystem. Returns false if there is none.
    fn replay(&self) -> Result<bool, Error> {
        let Some((header, lease)) = self.inherited.lock().pop() else { return Ok(false) };
        self.take(lease, header.len as usize)?;
        // The previous session may have consumed this request's INTERRUPT. Replying EAGAIN makes the kernel resend it, and fails
        // if there was none.
        let _ = tell(&self.device, header.unique | UNIQUE_INTERRUPT, -Errno::AGAIN.raw_os_error());
        Ok(true)
    }

    /// Decodes and dispatches the kernel's message in the first `length` bytes of `lease`.
    fn take(&self, lease: SlotLease, length: usize) -> Result<(), Error> {
        let Some(raw) = decode::decode_header(&lease.as_ref()[..length]) else {
            tracing::error!(length, "the kernel sent a FUSE request shorter than its header");
            return Ok(());
        };
        let (body, request) = lease.hand_on(size_of::<abi::InHeader>(), length);
        let reply = Reply::new(self.device.clone(), raw.unique, !decode::is_silent(raw.opcode), request);
        match decode::decode(&raw, body) {
            Ok(DecodedRequest::Operation(operation)) => {
                self.filesystem.handle(Request { header: raw.into(), operation, reply });
            }
            Ok(DecodedRequest::Init(init, flags2)) => self.initialise(&init, flags2, reply)?,
            Ok(DecodedRequest::Unknown) => reply.error(Errno::NOSYS),
            Err(MalformedRequest) => {
                tracing::error!(opcode = raw.opcode, length, "a FUSE request does not decode");
                reply.error(Errno::IO);
            }
        }
        Ok(())
    }

    fn initialise(&self, init: &abi::InitIn, flags2: u32, reply: Reply) -> Result<(), Error> {
        match self.config.agree(init, flags2) {
            Ok((agreed, out)) => {
                if let Some(hear) = &self.config.on_agreed {
                    hear(&agreed);
                }
                self.filesystem.agreed(&agreed);
                reply.initialised(&out);
                Ok(())
            }
            Err(refused) => {
                reply.error(Errno::PROTO);
                Err(refused)
            }
        }
    }
}

/// Maximum requests read in a row before the thread checks for a stop.
const READS_PER_WAIT: usize = 32;

/// Waits for a request or a stop. Returns true for a stop.
fn must_stop(poll: BorrowedFd<'_>) -> Result<bool, Error> {
    let mut events = [Event { flags: EventFlags::empty(), data: EventData::new_u64(DEVICE) }; 2];
    let count = match epoll::wait(poll, &mut events[..], None) {
        Ok(count) => count,
        Err(Errno::INTR) => 0,
        Err(errno) => return Err(Error::Call { call: "epoll_wait", errno }),
    };
    Ok(events[..count].iter().any(|event| event.data.u64() == STOP))
}

/// The header of the request in `lease`, if the kernel still waits for its reply. The probe is a reply to the request's
/// INTERRUPT, which has no effect on a pending request and fails with ENOENT for any other.
fn awaited_in(device: &OwnedFd, lease: &SlotLease) -> Option<abi::InHeader> {
    decode::decode_header(lease.as_ref()).filter(|header| {
        header.len as usize <= lease.as_ref().len()
            && !decode::is_silent(header.opcode)
            && tell(device, header.unique | UNIQUE_INTERRUPT, 0).is_ok()
    })
}

/// The requests whose replies the kernel still waits for, oldest last.
fn awaited(device: &OwnedFd, requests: impl Iterator<Item = SlotLease>) -> Vec<(abi::InHeader, SlotLease)> {
    let mut awaited: Vec<_> =
        requests.filter_map(|lease| Some((awaited_in(device, &lease)?, lease))).collect();
    awaited.sort_by_key(|(header, _)| std::cmp::Reverse(header.unique));
    awaited.dedup_by_key(|(header, _)| header.unique);
    awaited
}

/// Writes a reply or notification that has only a header.
fn tell(device: &OwnedFd, unique: u64, error: i32) -> Result<(), Errno> {
    let header = abi::OutHeader { len: size_of::<abi::OutHeader>() as u32, error, unique };
    rustix::io::write(device, header.as_bytes()).map(|_| ())
}

fn call(call: &'static str) -> impl Fn(Errno) -> Error {
    move |errno| Error::Call { call, errno }
}
