//! An open lockspace: its connection, its pending calls, and the callbacks of its locks.
//!
//! Invariant: `calls` holds each accepted call until its completion is delivered or the connection is lost. Lock order:
//! `channel`, then `state`.

#![allow(unsafe_code)]

use crate::errno;
use crate::lksb::LksbPtr;
use crate::lvm::Claims;
use dlm::client::wire::{Open, Operation, Release};
use dlm::client::{CallChannel, Connection, NoticeChannel, default_socket};
use libc::{c_int, c_void};
use parking_lot::{Condvar, Mutex};
use std::collections::{BTreeMap, BTreeSet};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd, RawFd};
use std::thread::{JoinHandle, ThreadId};

/// `dlm_lshandle_t`.
pub type Handle = *mut c_void;
/// A completion callback (AST) or a blocking callback (BAST).
pub type Callback = unsafe extern "C" fn(*mut c_void);

/// The program's opaque argument for a callback.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CallbackArg(pub *mut c_void);

// SAFETY: the pointer is never dereferenced, only passed back to the program.
unsafe impl Send for CallbackArg {}

/// The callbacks and status block of a lock or call.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Callbacks {
    /// Called on a completion.
    pub ast: Option<Callback>,
    pub ast_argument: CallbackArg,
    /// Called when the lock blocks another request.
    pub bast: Option<Callback>,
    pub bast_argument: CallbackArg,
    /// The status block that receives the result.
    pub block: Option<LksbPtr>,
}

/// A call that has not completed.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PendingCall {
    pub kind: CallKind,
    /// The lock id; 0 until a new lock has been assigned one.
    pub lkid: u32,
    pub callbacks: Callbacks,
    /// A thread blocks on this call in `wait_for`.
    pub is_awaited: bool,
}

/// The kind of a pending call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CallKind {
    /// A request or conversion. Its callbacks become the lock's.
    Lock,
    /// Adopts an orphan. As `Lock`, but the return value reports the result and no AST is called.
    Adopt,
    /// An unlock. It uses the lock's AST, possibly with a new argument.
    Unlock,
    /// A cancel. The cancelled request's completion reports it.
    Cancel,
}

#[derive(Default)]
pub(crate) struct LockspaceState {
    pub calls: BTreeMap<u64, PendingCall>,
    pub locks: BTreeMap<u32, Callbacks>,
    /// Awaited calls that have completed.
    pub completed: BTreeSet<u64>,
    /// A thread is reading the notice socket.
    pub is_reading: bool,
    /// Calls whose completion was read and whose callbacks are running.
    pub completing: BTreeSet<u64>,
    /// The connection is gone.
    pub is_broken: bool,
    /// The callback thread, if the program started one.
    pub thread: Option<ThreadId>,
}

/// An open lockspace.
pub struct OpenLockspace {
    pub(crate) channel: Mutex<Option<CallChannel>>,
    pub(crate) notices: Mutex<NoticeChannel>,
    pub(crate) state: Mutex<LockspaceState>,
    pub(crate) changed: Condvar,
    pub(crate) worker: Mutex<Option<JoinHandle<()>>>,
    /// A duplicate of the notice socket, for polling and for shutting it down during a read.
    pub(crate) pollable: OwnedFd,
    pub(crate) claims: Option<Claims>,
}

/// After a reconnect, moves the new notice socket to the descriptor number that the program polls.
fn replace_fd(socket: BorrowedFd<'_>, number: RawFd) {
    // SAFETY: both descriptors are open; the lockspace owns `number` for as long as its connection can reconnect.
    let renewed = unsafe { libc::dup3(socket.as_raw_fd(), number, libc::O_CLOEXEC) };
    debug_assert!(renewed == number, "a descriptor that is open is replaced");
}

/// Runs `start` with all signals blocked, so that a thread it spawns receives none of the program's signals.
fn without_signals<T>(start: impl FnOnce() -> T) -> T {
    // SAFETY: a zeroed `sigset_t` is valid, and both calls get pointers to local sets.
    let before = unsafe {
        let (mut all, mut before) = (std::mem::zeroed(), std::mem::zeroed());
        libc::sigfillset(&mut all);
        libc::pthread_sigmask(libc::SIG_SETMASK, &all, &mut before);
        before
    };
    let started = start();
    // SAFETY: `before` is a valid local signal set.
    unsafe { libc::pthread_sigmask(libc::SIG_SETMASK, &before, std::ptr::null_mut()) };
    started
}

impl OpenLockspace {
    /// Connects, and opens or creates a lockspace.
    ///
    /// # Errors
    /// An `errno`.
    pub(crate) fn open(open: Open) -> Result<OpenLockspace, c_int> {
        let space = OpenLockspace { claims: Claims::of(&open.name), ..OpenLockspace::connect()? };
        match space.call(Operation::Open(open.clone())) {
            // An earlier lvmlockd has left it, and this one has not adopted it. Claims cover its orphans.
            Err(libc::EEXIST) if space.claims.is_some() => {
                space.call(Operation::Release(Release { name: open.name.clone(), force: true }))?;
                space.call(Operation::Open(open))?
            }
            opened => opened?,
        };
        space.claims.iter().try_for_each(Claims::join).inspect_err(|_| space.end())?;
        Ok(space)
    }

    /// Connects without opening a lockspace.
    ///
    /// # Errors
    /// An `errno`.
    pub(crate) fn connect() -> Result<OpenLockspace, c_int> {
        let made = without_signals(|| Connection::keep(&default_socket()));
        let Connection { calls, notices } = made.map_err(|error| errno::from_error(&error))?;
        let copied = notices.as_fd().try_clone_to_owned();
        let pollable = copied.map_err(|error| error.raw_os_error().unwrap_or(libc::EMFILE))?;
        let number = pollable.as_raw_fd();
        calls.on_renewal(move |socket| replace_fd(socket, number));
        Ok(OpenLockspace {
            channel: Mutex::new(Some(calls)),
            notices: Mutex::new(notices),
            state: Mutex::default(),
            changed: Condvar::new(),
            worker: Mutex::new(None),
            pollable,
            claims: None,
        })
    }

    /// The descriptor that `dlm_get_fd` returns.
    pub fn fd(&self) -> RawFd {
        self.pollable.as_raw_fd()
    }

    /// Makes a call that has an immediate reply and no completion.
    ///
    /// # Errors
    /// An `errno`.
    pub(crate) fn call(&self, what: Operation) -> Result<u32, c_int> {
        let mut link = self.channel.lock();
        let calls = link.as_mut().ok_or(libc::ENOTCONN)?;
        let tag = calls.next_tag();
        Ok(calls.call(tag, what).map_err(|error| errno::from_error(&error))?.lkid)
    }

    /// Starts a call that completes later, and returns its tag and lock id.
    ///
    /// # Errors
    /// An `errno`; no completion will follow.
    pub(crate) fn begin(&self, what: Operation, pending_call: PendingCall) -> Result<(u64, u32), c_int> {
        let mut link = self.channel.lock();
        let calls = link.as_mut().ok_or(libc::ENOTCONN)?;
        let tag = calls.next_tag();
        {
            let mut state = self.state.lock();
            if state.is_broken {
                return Err(libc::ENOTCONN);
            }
            // Register first: another thread may read the completion before the call returns.
            state.calls.insert(tag, pending_call);
        }
        match calls.call(tag, what) {
            Ok(reply) => {
                if let Some(pending_call) = self.state.lock().calls.get_mut(&tag) {
                    pending_call.lkid = reply.lkid;
                    pending_call.publish_lkid(reply.lkid);
                }
                Ok((tag, reply.lkid))
            }
            Err(error) => {
                self.state.lock().calls.remove(&tag);
                Err(errno::from_error(&error))
            }
        }
    }

    /// Removes a lockspace through this connection.
    ///
    /// # Errors
    /// An `errno`.
    pub(crate) fn release(&self, name: Vec<u8>, force: bool) -> Result<(), c_int> {
        self.call(Operation::Release(Release { name, force }))?;
        self.claims.iter().try_for_each(Claims::leave)
    }

    /// Closes the connection and stops any callback thread. The locks are released when this returns.
    pub fn end(&self) {
        let calls = self.channel.lock().take();
        if let Some(calls) = &calls {
            calls.end();
        }
        {
            // Drop the pending calls without running their callbacks.
            let mut state = self.state.lock();
            state.is_broken = true;
            let pending_call = std::mem::take(&mut state.calls);
            state.completed.extend(
                pending_call.iter().filter(|(_, pending_call)| pending_call.is_awaited).map(|(tag, _)| *tag),
            );
        }
        self.changed.notify_all();
        let _ = rustix::net::shutdown(&self.pollable, rustix::net::Shutdown::Both);
        if let Some(calls) = calls {
            calls.close();
        }
        let own = self.state.lock().thread == Some(std::thread::current().id());
        let worker = self.worker.lock().take();
        if let Some(worker) = worker.filter(|_| !own) {
            // The thread has been told to stop, and nothing can be done about a panic in it.
            let _ = worker.join();
        }
    }
}
