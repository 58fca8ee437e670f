//! The reactor: readiness of descriptors, through epoll.
//!
//! Owns one epoll set, whose own descriptor an outer loop (a runtime, or a waiting thread) can poll, and the buffer pool of the
//! links.
//! Invariant: a token is reported only while a descriptor is registered under it.

mod buffers;

pub use buffers::{BufferPool, RECEIVE_BYTES, SPARE_BYTES_MIN};

#[doc(hidden)]
pub use crate::compat::reactor::*;

use rustix::event::epoll;
use std::collections::BTreeMap;
use std::io;
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::Arc;
use std::time::Duration;

/// Identifies the owner of a registered descriptor.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Token(pub u64);

/// A readiness event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReadinessEvent {
    /// The token under which the descriptor is registered.
    pub token: Token,
    /// Readable, closed or failed.
    pub readable: bool,
    /// Writable, closed or failed.
    pub writable: bool,
}

/// The most descriptors that one wait reports.
const EVENTS_MAX: usize = 128;

/// A set of watched descriptors.
pub struct Reactor {
    set: OwnedFd,
    /// For each registered stream, whether a hang-up has been seen.
    streams: BTreeMap<Token, bool>,
    hung_up: usize,
    buffers: Arc<BufferPool>,
}

/// The I/O mechanism for TCP. Every variant selects epoll.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IoBackend {
    /// Readiness by epoll, then send(2) and recv(2).
    Epoll,
    /// Accepted for compatibility; the same as `Epoll`.
    Uring,
}

impl IoBackend {
    /// The default, which is epoll whatever the environment variable `SSI_FABRIC_IO` says.
    pub fn chosen() -> IoBackend {
        IoBackend::Epoll
    }
}

impl Reactor {
    /// An empty set.
    ///
    /// # Errors
    /// A file descriptor cannot be created.
    pub fn new() -> io::Result<Reactor> {
        let set = epoll::create(epoll::CreateFlags::CLOEXEC)?;
        Ok(Reactor { set, streams: BTreeMap::new(), hung_up: 0, buffers: Arc::default() })
    }

    /// The same as [`Reactor::new`], since every [`IoBackend`] selects epoll.
    ///
    /// # Errors
    /// A file descriptor cannot be created.
    pub fn with(_io: IoBackend) -> io::Result<Reactor> {
        Reactor::new()
    }

    /// The I/O mechanism in use, which is always epoll.
    pub fn io(&self) -> IoBackend {
        IoBackend::Epoll
    }

    /// The buffers that links of this reactor share.
    pub fn buffers(&self) -> &Arc<BufferPool> {
        &self.buffers
    }

    /// Registers a descriptor, edge-triggered: it is reported when it *becomes* readable or writable, so its owner must drain it.
    ///
    /// # Errors
    /// epoll_ctl(2).
    pub fn watch(&mut self, descriptor: impl AsFd, token: Token) -> io::Result<()> {
        let flags =
            epoll::EventFlags::IN | epoll::EventFlags::OUT | epoll::EventFlags::RDHUP | epoll::EventFlags::ET;
        Ok(epoll::add(&self.set, descriptor, epoll::EventData::new_u64(token.0), flags)?)
    }

    /// Watches a descriptor, level-triggered, for reading only.
    ///
    /// # Errors
    /// epoll_ctl(2).
    pub fn watch_level(&mut self, descriptor: impl AsFd, token: Token) -> io::Result<()> {
        Ok(epoll::add(&self.set, descriptor, epoll::EventData::new_u64(token.0), epoll::EventFlags::IN)?)
    }

    /// Deregisters a descriptor.
    ///
    /// # Errors
    /// epoll_ctl(2).
    pub fn forget(&mut self, descriptor: impl AsFd) -> io::Result<()> {
        Ok(epoll::delete(&self.set, descriptor)?)
    }

    /// Registers a connection as [`Reactor::watch`] does, and records a hang-up. A reader that stops at a short read would miss
    /// the end of the stream, and learns of it from [`Reactor::hung_up`].
    ///
    /// # Errors
    /// epoll_ctl(2).
    pub fn watch_stream(&mut self, stream: impl AsFd, token: Token) -> io::Result<()> {
        self.watch(stream, token)?;
        self.streams.insert(token, false);
        Ok(())
    }

    /// Deregisters a connection.
    ///
    /// # Errors
    /// epoll_ctl(2).
    pub fn forget_stream(&mut self, stream: impl AsFd, token: Token) -> io::Result<()> {
        if self.streams.remove(&token) == Some(true) {
            self.hung_up -= 1;
        }
        self.forget(stream)
    }

    /// True once a wait has seen this stream's hang-up. The stream must then be read to its end, as no further event will come.
    #[inline]
    pub fn hung_up(&self, token: Token) -> bool {
        self.hung_up > 0 && self.streams.get(&token) == Some(&true)
    }

    /// Waits at most `longest` (`None`: indefinitely) for events, and appends them to `out`.
    ///
    /// # Errors
    /// epoll_wait(2). EINTR is not an error; it yields no events.
    pub fn wait(&mut self, longest: Option<Duration>, out: &mut Vec<ReadinessEvent>) -> io::Result<()> {
        let longest = longest.map(|length| rustix::time::Timespec {
            tv_sec: i64::try_from(length.as_secs()).unwrap_or(i64::MAX),
            tv_nsec: i64::from(length.subsec_nanos()),
        });
        // On the stack: an epoll event may hold a pointer, so storing events in the reactor would make it `!Send`.
        let mut space = [MaybeUninit::uninit(); EVENTS_MAX];
        let events = match epoll::wait(&self.set, &mut space[..], longest.as_ref()) {
            Ok((events, _)) => events,
            Err(rustix::io::Errno::INTR) => return Ok(()),
            Err(error) => return Err(error.into()),
        };
        for event in events {
            let (token, flags) = (Token(event.data.u64()), event.flags);
            let over = epoll::EventFlags::HUP | epoll::EventFlags::ERR | epoll::EventFlags::RDHUP;
            if flags.intersects(over)
                && let Some(seen) = self.streams.get_mut(&token)
            {
                self.hung_up += usize::from(!std::mem::replace(seen, true));
            }
            out.push(ReadinessEvent {
                token,
                readable: flags.intersects(epoll::EventFlags::IN | over),
                writable: flags.intersects(epoll::EventFlags::OUT | over),
            });
        }
        Ok(())
    }
}

impl AsFd for Reactor {
    /// The epoll descriptor, which is readable while any registered descriptor is ready.
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.set.as_fd()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_descriptor_is_reported_when_it_becomes_ready_and_not_when_it_is_forgotten() {
        let mut reactor = Reactor::new().unwrap();
        let (ours, theirs) = std::os::unix::net::UnixStream::pair().unwrap();
        reactor.watch_level(&ours, Token(7)).unwrap();
        let mut out = Vec::new();
        reactor.wait(Some(Duration::ZERO), &mut out).unwrap();
        assert!(out.is_empty());
        std::io::Write::write_all(&mut &theirs, b"x").unwrap();
        reactor.wait(None, &mut out).unwrap();
        assert_eq!((out[0].token, out[0].readable), (Token(7), true));
        out.clear();
        reactor.forget(&ours).unwrap();
        reactor.wait(Some(Duration::ZERO), &mut out).unwrap();
        assert!(out.is_empty());
    }

    #[test]
    fn a_reactor_goes_from_thread_to_thread() {
        fn goes<T: Send>(_: &T) {}
        goes(&Reactor::new().unwrap());
    }

    #[test]
    fn the_end_of_a_stream_is_remembered_until_it_is_forgotten() {
        let mut reactor = Reactor::new().unwrap();
        let (ours, theirs) = std::os::unix::net::UnixStream::pair().unwrap();
        reactor.watch_stream(&ours, Token(7)).unwrap();
        let mut out = Vec::new();
        std::io::Write::write_all(&mut &theirs, b"x").unwrap();
        reactor.wait(None, &mut out).unwrap();
        assert!(!reactor.hung_up(Token(7)));
        drop(theirs);
        reactor.wait(None, &mut out).unwrap();
        assert!(reactor.hung_up(Token(7)) && !reactor.hung_up(Token(8)));
        reactor.forget_stream(&ours, Token(7)).unwrap();
        assert!(!reactor.hung_up(Token(7)));
    }
}
