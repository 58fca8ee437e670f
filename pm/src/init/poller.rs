//! The epoll instance of `ssi-init`'s event loop.

use rustix::event::Timespec;
use rustix::event::epoll::{self, CreateFlags, EventData, EventFlags};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::time::Duration;

/// Identifies a registered descriptor. Never reused, so a late event matches nothing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct PollKey(u64);

/// What a descriptor is watched for, or is ready for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Readiness {
    /// Readable, at end of file, or in error.
    pub read: bool,
    /// The descriptor is writable, or in error.
    pub write: bool,
}

impl Readiness {
    /// Interest in readability only.
    pub const READ: Readiness = Readiness { read: true, write: false };

    fn flags(self) -> EventFlags {
        let mut flags = EventFlags::empty();
        flags.set(EventFlags::IN, self.read);
        flags.set(EventFlags::OUT, self.write);
        flags
    }
}

/// A descriptor's current epoll interest. It is deregistered when there is none, because epoll always reports hang-ups.
#[derive(Debug)]
pub struct EpollRegistration {
    key: PollKey,
    interest: Option<Readiness>,
}

impl EpollRegistration {
    /// The key that this descriptor's events carry.
    pub fn key(&self) -> PollKey {
        self.key
    }
}

#[derive(Debug)]
pub struct Poller {
    epoll: OwnedFd,
    last_key: u64,
}

impl Poller {
    /// Creates an epoll instance with no descriptors.
    ///
    /// # Errors
    /// epoll_create1(2) failed.
    pub fn new() -> io::Result<Poller> {
        Ok(Poller { epoll: epoll::create(CreateFlags::CLOEXEC)?, last_key: 0 })
    }

    /// A registration that is not watched for anything yet.
    pub fn register(&mut self) -> EpollRegistration {
        self.last_key += 1;
        EpollRegistration { key: PollKey(self.last_key), interest: None }
    }

    /// Watches `fd` for `wanted` from now on. Nothing wanted: it is not watched at all, not even for hang-ups.
    ///
    /// # Errors
    /// epoll_ctl(2) failed.
    pub fn watch(&self, place: &mut EpollRegistration, fd: impl AsFd, wanted: Readiness) -> io::Result<()> {
        let wanted = (wanted != Readiness::default()).then_some(wanted);
        let data = EventData::new_u64(place.key.0);
        match (place.interest, wanted) {
            (None, None) => {}
            (None, Some(ready)) => epoll::add(&self.epoll, fd, data, ready.flags())?,
            (Some(_), None) => epoll::delete(&self.epoll, fd)?,
            (Some(old), Some(new)) if old == new => {}
            (Some(_), Some(ready)) => epoll::modify(&self.epoll, fd, data, ready.flags())?,
        }
        place.interest = wanted;
        Ok(())
    }

    /// Waits until something is ready, at most `limit`.
    ///
    /// # Errors
    /// epoll_wait(2) failed for another reason than a signal.
    pub fn wait(&self, limit: Duration) -> io::Result<Vec<(PollKey, Readiness)>> {
        let limit = Timespec { tv_sec: limit.as_secs() as i64, tv_nsec: limit.subsec_nanos().into() };
        let mut events = Vec::with_capacity(64);
        match epoll::wait(&self.epoll, rustix::buffer::spare_capacity(&mut events), Some(&limit)) {
            Ok(_) | Err(rustix::io::Errno::INTR) => {}
            Err(errno) => return Err(errno.into()),
        }
        let broken = EventFlags::ERR | EventFlags::HUP;
        let ready = |flags: EventFlags| Readiness {
            read: flags.intersects(EventFlags::IN | broken),
            write: flags.intersects(EventFlags::OUT | broken),
        };
        Ok(events.iter().map(|e| (PollKey(e.data.u64()), ready(e.flags))).collect())
    }
}
