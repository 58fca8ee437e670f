//! The threads that read a FUSE device and hand requests to a [`Filesystem`].
//!
//! ```text
//!   thread:  epoll (device exclusively, stop) ──> read(2) into the journal ──> decode ──> Filesystem::handle
//! ```
//!
//! The device is read without blocking so that [`Stopper::stop`] reaches every thread; `EPOLLEXCLUSIVE` keeps one
//! request from waking all of them.

use crate::abi::{self, NOTIFY_RESEND, UNIQUE_INTERRUPT};
use crate::decode::{self, Decoded, Malformed};
use crate::error::Error;
use crate::handshake::{Agreed, Config};
use crate::journal::{Journal, Lease, StateArea, WARM_MAX, new_journal};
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

/// A served request: who asks, what, and the means to answer.
#[derive(Debug)]
pub struct Request {
    /// Who asks about which node.
    pub header: Header,
    /// What is asked.
    pub operation: Operation,
    /// Answers it, once.
    pub reply: Reply,
}

impl Request {
    /// Whether this is a WRITE that must clear the file's set-user-id and set-group-id bits, or with `SETXATTR_EXT` a SETXATTR
    /// that must clear the second.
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
pub enum Received {
    /// One request was passed on.
    Request,
    /// None is queued: wait until the device is readable.
    Nothing,
    /// The mount is gone.
    Unmounted,
}

/// What a mount shows.
pub trait Filesystem: Send + Sync {
    /// Answers `request` now or later, here or on another thread. May block, but occupies one of the session's threads
    /// as long as it does.
    fn handle(&self, request: Request);

    /// Called before the first request if the session has a [`Config::journal`].
    fn inherit(&self, _: Inheritance) {}

    /// Called when the parameters of the mount are known, before the first request.
    fn agreed(&self, _: &Agreed) {}

    /// How many unused journal slots keep their memory.
    fn idle_slots(&self) -> usize {
        WARM_MAX
    }
}

/// What a filesystem needs to cache, and what its last daemon has left in the journal.
#[derive(Debug)]
pub struct Inheritance {
    /// For this mount.
    pub notifier: Notifier,
    /// As the last daemon left it.
    pub state: StateArea,
    /// Writes that were retained and not finished.
    pub writes: Vec<RetainedWrite>,
    /// The requests that the last daemon had taken and not answered. They are delivered again.
    pub unanswered: Vec<u64>,
}

/// The serving of one mount by one daemon.
pub struct Session {
    device: Arc<OwnedFd>,
    stop: Arc<OwnedFd>,
    filesystem: Arc<dyn Filesystem>,
    config: Config,
    journal: Arc<Journal>,
    /// What the last session has taken and not answered, the oldest last.
    inherited: Mutex<Vec<(abi::InHeader, Lease)>>,
}

/// Ends [`Session::run`] from another thread.
#[derive(Clone, Debug)]
pub struct Stopper(Arc<OwnedFd>);

impl Stopper {
    /// Every thread of the session returns after the request that it is handling. The mount stays, and requests wait in the
    /// kernel for the next session.
    pub fn stop(&self) {
        if let Err(errno) = rustix::io::write(&*self.0, &1u64.to_ne_bytes()) {
            tracing::error!("a FUSE session cannot be told to stop: {errno}");
        }
    }
}

/// Which descriptor an epoll event is about.
const DEVICE: u64 = 0;
const STOP: u64 = 1;

impl Session {
    /// Prepares to serve the mount behind `device`. `agreed` is what an earlier session's `on_agreed` was given, `None` if
    /// INIT was never answered. What an earlier session had read and not answered (its INIT too) is served first.
    ///
    /// # Errors
    /// [`Error::Call`] if the device cannot be set up, [`Error::Journal`].
    pub fn adopt(
        device: OwnedFd,
        agreed: Option<Agreed>,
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
        // A write may have been retained and not answered. Then it is delivered again from a slot of its own.
        let mut copies = Vec::new();
        for (header, lease) in retained.iter().filter_map(|lease| Some((awaited_in(&device, lease)?, lease)))
        {
            let mut copy = journal.lease()?;
            copy.as_mut()[..header.len as usize].copy_from_slice(lease.bytes(header.len as usize));
            copies.push(copy);
        }
        let inherited = awaited(&device, left.into_iter().chain(copies));
        // The last session may have had no journal.
        if inherited.is_empty()
            && let Err(errno) = tell(&device, 0, NOTIFY_RESEND)
        {
            tracing::debug!("the kernel does not resend FUSE requests: {errno}");
        }
        let (device, stop) = (Arc::new(device), Arc::new(stop));
        if config.journal.is_some() {
            filesystem.inherit(Inheritance {
                notifier: Notifier(device.clone()),
                state: StateArea::of(&journal)?,
                writes: retained.into_iter().map(RetainedWrite::inherit).collect(),
                unanswered: inherited.iter().map(|(header, _)| header.unique).collect(),
            });
        }
        agreed.iter().for_each(|agreed| filesystem.agreed(agreed));
        Ok(Session { device, stop, filesystem, config, journal, inherited: Mutex::new(inherited) })
    }

    /// The means to end [`Session::run`].
    pub fn stopper(&self) -> Stopper {
        Stopper(self.stop.clone())
    }

    /// Serves with `threads` threads (at least one), named `fuse-0` and so on, until the mount is gone or
    /// [`Stopper::stop`].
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
            // All are joined before the first error is told.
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
            // While requests queue up they are taken without asking epoll in between; but never so long that a
            // stop would go unheard.
            let (mut last, mut reads) = (Instant::now(), 0);
            while reads < READS_PER_WAIT {
                match self.receive()? {
                    Received::Request => (last, reads) = (Instant::now(), reads + 1),
                    // Who reads a directory of small files asks again in a moment: to be woken for that takes longer than the answer.
                    Received::Nothing if reads > 0 && last.elapsed() < self.config.linger => {
                        thread::yield_now()
                    }
                    Received::Nothing => break,
                    Received::Unmounted => return Ok(()),
                }
            }
        }
    }

    /// Passes the next request to the filesystem, for a caller with an event loop of its own in place of
    /// [`Session::run`]. It blocks only while 16,384 requests are unanswered.
    ///
    /// # Errors
    /// As [`Session::run`].
    pub fn receive(&self) -> Result<Received, Error> {
        if self.replay()? {
            return Ok(Received::Request);
        }
        let mut lease = self.journal.lease()?;
        loop {
            match rustix::io::read(&*self.device, lease.as_mut()) {
                Ok(length) => return self.take(lease, length).map(|()| Received::Request),
                Err(Errno::AGAIN) => return Ok(Received::Nothing),
                // The request was taken back, or a signal came: the next one then.
                Err(Errno::INTR | Errno::NOENT) => {}
                Err(Errno::NODEV | Errno::CONNABORTED) => return Ok(Received::Unmounted),
                Err(errno) => return Err(Error::Call { call: "read", errno }),
            }
        }
    }

    /// Passes on the oldest request that the last session left; false if there is none.
    fn replay(&self) -> Result<bool, Error> {
        let Some((header, lease)) = self.inherited.lock().pop() else { return Ok(false) };
        self.take(lease, header.len as usize)?;
        // The last session may have consumed its INTERRUPT. EAGAIN makes the kernel repeat one, and fails if there was none.
        let _ = tell(&self.device, header.unique | UNIQUE_INTERRUPT, -Errno::AGAIN.raw_os_error());
        Ok(true)
    }

    /// One message of the kernel, in the first `length` bytes of `lease`.
    fn take(&self, lease: Lease, length: usize) -> Result<(), Error> {
        let Some(raw) = decode::decode_header(&lease.as_ref()[..length]) else {
            tracing::error!(length, "the kernel sent a FUSE request shorter than its header");
            return Ok(());
        };
        let (body, request) = lease.hand_on(size_of::<abi::InHeader>(), length);
        let reply = Reply::new(self.device.clone(), raw.unique, !decode::is_silent(raw.opcode), request);
        match decode::decode(&raw, body) {
            Ok(Decoded::Operation(operation)) => {
                self.filesystem.handle(Request { header: raw.into(), operation, reply });
            }
            Ok(Decoded::Init(init, flags2)) => self.initialise(&init, flags2, reply)?,
            Ok(Decoded::Unknown) => reply.error(Errno::NOSYS),
            Err(Malformed) => {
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

/// Requests read in a row before the thread looks whether it shall stop.
const READS_PER_WAIT: usize = 32;

/// Waits for a request (false) or the stop (true).
fn must_stop(poll: BorrowedFd<'_>) -> Result<bool, Error> {
    let mut events = [Event { flags: EventFlags::empty(), data: EventData::new_u64(DEVICE) }; 2];
    let count = match epoll::wait(poll, &mut events[..], None) {
        Ok(count) => count,
        Err(Errno::INTR) => 0,
        Err(errno) => return Err(Error::Call { call: "epoll_wait", errno }),
    };
    Ok(events[..count].iter().any(|event| event.data.u64() == STOP))
}

/// The header of the request in `lease`, if the kernel still waits for it. To answer the INTERRUPT of such a request changes
/// nothing; for any other it is ENOENT.
fn awaited_in(device: &OwnedFd, lease: &Lease) -> Option<abi::InHeader> {
    decode::decode_header(lease.as_ref()).filter(|header| {
        header.len as usize <= lease.as_ref().len()
            && !decode::is_silent(header.opcode)
            && tell(device, header.unique | UNIQUE_INTERRUPT, 0).is_ok()
    })
}

/// Those of the requests that the kernel still waits for, the oldest last.
fn awaited(device: &OwnedFd, requests: impl Iterator<Item = Lease>) -> Vec<(abi::InHeader, Lease)> {
    let mut awaited: Vec<_> =
        requests.filter_map(|lease| Some((awaited_in(device, &lease)?, lease))).collect();
    awaited.sort_by_key(|(header, _)| std::cmp::Reverse(header.unique));
    awaited.dedup_by_key(|(header, _)| header.unique);
    awaited
}

/// Writes a message that is a header alone.
fn tell(device: &OwnedFd, unique: u64, error: i32) -> Result<(), Errno> {
    let header = abi::OutHeader { len: size_of::<abi::OutHeader>() as u32, error, unique };
    rustix::io::write(device, header.as_bytes()).map(|_| ())
}

fn call(call: &'static str) -> impl Fn(Errno) -> Error {
    move |errno| Error::Call { call, errno }
}
