//! Receives, routes and completes trapped calls.
//!
//! Invariant: a call is in the table of pending calls from before it is routed until after it is completed. None is routed before
//! this daemon knows where its pids run.

use super::advice::{advise, stderr_of};
use super::call::{DecodedCall, SignalArgs, decode_call};
use super::memory::{CallerMemory, QueuedInfo, has_pointers};
use crate::daemon::core::routes::Route;
use crate::daemon::limits::KILLS_MAX;
use crate::daemon::syscalls::caller::CallerStatus;
use crate::daemon::{RuntimeState, UNKNOWN};
use crate::eager::spawn_eagerly;
use crate::sys::notify::{Listener, Notification, Response};
use crate::sys::pending_calls::{PendingCall, PendingCalls};
use crate::sys::receive_slot::ReceiveSlot;
use crate::system_v;
use crate::wire::Signal;
use crate::wire::call::{Call, CallId};
use crate::wire::placeholder::wants_terminal;
use parking_lot::Mutex;
use rustix::event::{PollFd, PollFlags, poll};
use rustix::io::Errno;
use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;

/// The kernel's first real-time signal. The C library keeps a few for itself, and has a higher `SIGRTMIN`.
const REAL_TIME_SIGNAL_MIN: i32 = 32;

/// How a call is completed.
pub(super) enum TrapOutcome {
    /// Complete the trapped call at once.
    Respond(Response),
    /// The caller no longer waits, so no response is needed.
    Gone,
    /// An async task will respond.
    Later,
}

impl From<Response> for TrapOutcome {
    fn from(response: Response) -> TrapOutcome {
        TrapOutcome::Respond(response)
    }
}

impl From<Errno> for TrapOutcome {
    fn from(errno: Errno) -> TrapOutcome {
        TrapOutcome::Respond(Response::Errno(errno.raw_os_error()))
    }
}

fn failure(errno: u32) -> Response {
    Response::Errno(i32::try_from(errno).unwrap_or(Errno::SRCH.raw_os_error()))
}

pub(super) struct TrapHandler {
    listener: Listener,
    ledger: Mutex<PendingCalls>,
    pub(super) shared: Arc<RuntimeState>,
    /// Also gets sync(2) and syncfs(2).
    system_v: Option<super::CallHandler>,
}

/// A call that another crate completes. If this daemon ends first, the next one gets it again.
pub struct TrappedCall {
    /// Its id, thread, number and arguments.
    pub call: PendingCall,
    handler: Arc<TrapHandler>,
}

impl TrappedCall {
    /// True if the caller is still blocked, so that its thread id is still its own.
    pub fn is_waiting(&self) -> bool {
        self.handler.still_waits(self.call.id)
    }

    /// Leaves the call to the kernel, without pulling the caller to this thread's core. The ranks of a job make the same calls at
    /// the same time, and would end up on one core.
    pub fn continue_in_place(&self) {
        self.handler.listener.without_handoff(|| _ = self.respond(Response::Continue));
    }

    /// Completes the call. False if the caller is gone.
    pub fn respond(&self, response: Response) -> bool {
        let is_delivered = self.handler.listener.respond(self.call.id, response).unwrap_or(false);
        self.handler.clear_pending(self.call.id);
        is_delivered
    }
}

/// Starts the thread that serves trapped calls, beginning with those that the previous daemon left pending.
///
/// # Errors
/// The table of pending calls cannot be read, or the thread cannot be started.
pub(crate) fn serve(
    listener: OwnedFd,
    pending_calls: OwnedFd,
    shared: Arc<RuntimeState>,
    system_v: Option<super::CallHandler>,
) -> io::Result<()> {
    let receive_slot = ReceiveSlot::open(&pending_calls)?;
    let pending_calls = PendingCalls::open(pending_calls)?;
    let pending = pending_calls.pending()?;
    let unrecorded = receive_slot.last().filter(|last| pending.iter().all(|entry| entry.id != last.id));
    let listener = Listener::from(listener);
    listener.wake_up_synchronously();
    let handler = Arc::new(TrapHandler { listener, ledger: Mutex::new(pending_calls), shared, system_v });
    let work = move || {
        for entry in pending {
            handler.take_over(&entry);
        }
        if let Some(taken) = unrecorded.filter(|taken| handler.still_waits(taken.id)) {
            handler.take(&taken);
        }
        handler.serve(receive_slot);
    };
    std::thread::Builder::new().name("ssi-notify".into()).spawn(work)?;
    Ok(())
}

impl TrapHandler {
    /// Runs until the node view's last process has exited.
    fn serve(self: &Arc<Self>, mut receive_slot: ReceiveSlot) {
        loop {
            match receive_slot.receive(&self.listener) {
                Ok(Some(taken)) => self.take(&taken),
                Ok(None) if self.has_no_callers() => return,
                Ok(None) => {}
                Err(error) => return tracing::error!("cannot receive trapped system calls: {error}"),
            }
        }
    }

    /// Waits for a call; true if no process uses the filter any more.
    fn has_no_callers(&self) -> bool {
        let mut listening = [PollFd::new(&self.listener, PollFlags::IN)];
        poll(&mut listening, None).is_ok() && listening[0].revents().contains(PollFlags::HUP)
    }

    fn take_over(self: &Arc<Self>, entry: &PendingCall) {
        match self.listener.is_valid(entry.id) {
            Ok(true) => self.decide(entry),
            _ => self.clear_pending(entry.id),
        }
    }

    fn take(self: &Arc<Self>, taken: &Notification) {
        let Notification { id, nr, pid, args, .. } = *taken;
        let mut entry = PendingCall { id, nr, pid, args, ..PendingCall::default() };
        let recorded = self.ledger.lock().record(&mut entry);
        match recorded {
            Ok(()) => self.decide(&entry),
            Err(error) => {
                tracing::error!("a trapped call is refused, at most {KILLS_MAX} may wait: {error}");
                self.respond(entry.id, Response::Errno(Errno::AGAIN.raw_os_error()));
            }
        }
    }

    fn decide(self: &Arc<Self>, entry: &PendingCall) {
        let is_for_others = system_v::is_call(entry.nr) || crate::filter::is_sync(entry.nr);
        if let Some(serve) = self.system_v.as_ref().filter(|_| is_for_others) {
            return serve(TrappedCall { call: *entry, handler: self.clone() });
        }
        if !self.shared.knows_processes() {
            let (handler, entry) = (self.clone(), *entry);
            return self.shared.spawn(async move {
                handler.shared.until_known().await;
                handler.decide(&entry);
            });
        }
        let response = match self.dispatch(entry) {
            TrapOutcome::Respond(response) => response,
            TrapOutcome::Gone => return self.clear_pending(entry.id),
            TrapOutcome::Later => return,
        };
        self.respond(entry.id, response);
    }

    fn dispatch(self: &Arc<Self>, entry: &PendingCall) -> TrapOutcome {
        let asked = match decode_call(entry.nr, &entry.args) {
            Some(DecodedCall::SignalByFd { descriptor, sending }) => {
                return self.signal_by_descriptor(entry, descriptor, sending);
            }
            Some(asked) => asked,
            None => return Response::Continue.into(),
        };
        if let Some(target) = asked.names_many() {
            return self.dispatch_group(entry, asked, target);
        }
        let foreign = asked.targets().into_iter().map(|target| (target, self.route(target)));
        let Some((target, route)) = foreign.into_iter().find(|(_, route)| *route != Route::Here) else {
            return Response::Continue.into();
        };
        let Some(caller) = CallerStatus::read(entry.pid) else { return Errno::SRCH.into() };
        match (route, asked) {
            // The caller uses the pids of a nested namespace, which are not cluster pids.
            _ if caller.nested => Response::Continue.into(),
            (Route::Here, _) => Response::Continue.into(),
            (Route::Errno(errno), _) => errno.into(),
            (Route::Node(_) | Route::Unknown, DecodedCall::Signal(sending)) => {
                self.send(entry, sending, &caller)
            }
            (Route::Node(_) | Route::Unknown, DecodedCall::Forward(call)) => {
                self.forward_call(entry, call, caller)
            }
            (Route::Node(_) | Route::Unknown, DecodedCall::Pidfd { target, flags }) => {
                self.open_pidfd(entry, target, flags)
            }
            (_, DecodedCall::SignalByFd { .. }) => Response::Continue.into(),
            (Route::Node(_) | Route::Unknown, DecodedCall::SameNode(_)) => {
                self.refuse(entry, target, &caller)
            }
        }
    }

    /// Handles a call on a process group (0: the caller's own), or a signal to all processes.
    fn dispatch_group(self: &Arc<Self>, entry: &PendingCall, asked: DecodedCall, target: i32) -> TrapOutcome {
        let Some(caller) = CallerStatus::read(entry.pid) else { return Errno::SRCH.into() };
        // A shell that waits for the terminal sends SIGTTIN to its own group. Leave that to the local kernel, which knows the foreground group.
        let waits =
            target == 0 && matches!(&asked, DecodedCall::Signal(sending) if wants_terminal(sending.signal));
        let target = if target == 0 { -caller.group.cast_signed() } else { target };
        if caller.nested || target == 0 || waits || self.shared.is_local_only(target) {
            return Response::Continue.into();
        }
        // A shell that continues a job may just have put it in the foreground. So let the kernel signal the local shadows: they forward the
        // foreground state with SIGCONT, which also reaches their tasks' children.
        let continues = matches!(&asked, DecodedCall::Signal(sending) if sending.signal == libc::SIGCONT);
        let at_home = self.shared.routes().is_home(target);
        if continues && at_home && self.shared.has_shadow_in(target.unsigned_abs()) {
            return Response::Continue.into();
        }
        match asked {
            DecodedCall::Signal(sending) => self.send(entry, SignalArgs { target, ..sending }, &caller),
            DecodedCall::Forward(call) if call.user().is_some() => self.forward_call(entry, call, caller),
            // A target of -1 here means process group 1, which is left to the local kernel.
            DecodedCall::Forward(mut call) if target != -1 => {
                call.aim(target.unsigned_abs());
                self.forward_call(entry, call, caller)
            }
            _ => Response::Continue.into(),
        }
    }

    fn route(&self, target: i32) -> Route {
        if self.runs_here(target) { Route::Here } else { self.shared.routes().from_here(target) }
    }

    /// True if a process with a remote pid runs here, even if `ssi-init` has not yet reported its start.
    fn runs_here(&self, target: i32) -> bool {
        let routes = self.shared.routes();
        let shadow = routes.is_home(target) || routes.is_kin(target.unsigned_abs());
        let Some(procfs) = self.shared.procfs.as_ref().filter(|_| !shadow) else { return false };
        let name = target.unsigned_abs().to_string();
        rustix::fs::accessat(procfs, name, rustix::fs::Access::EXISTS, rustix::fs::AtFlags::empty()).is_ok()
    }

    /// The call's cluster-wide id.
    fn call_id(&self, entry: &PendingCall) -> CallId {
        CallId { node: self.shared.node().0, slot: entry.slot, id: entry.id, part: 0 }
    }

    /// True if the caller is still blocked, which proves that what was read from /proc belonged to it.
    fn still_waits(&self, id: u64) -> bool {
        self.listener.is_valid(id).unwrap_or(false)
    }

    /// Forwards a signal that the local kernel cannot deliver, from an async task.
    pub(super) fn send(
        self: &Arc<Self>,
        entry: &PendingCall,
        sending: SignalArgs,
        caller: &CallerStatus,
    ) -> TrapOutcome {
        let queued = sending.info.map(|info| QueuedInfo::read(&CallerMemory::open(entry.pid).ok()?, info));
        if queued.is_some_and(|queued| queued.is_none_or(|queued| !queued.may_be_claimed())) {
            return Errno::PERM.into();
        }
        if !self.still_waits(entry.id) {
            return TrapOutcome::Gone;
        }
        let exists = sending.names_a_signal();
        // Real-time signals are queued and counted, so a repeated call would be one too many.
        if exists && sending.signal >= REAL_TIME_SIGNAL_MIN && !crate::sys::seccomp::has_killable_wait() {
            return Errno::NOSYS.into();
        }
        let signal = Signal {
            target: sending.target,
            number: if exists { sending.signal.unsigned_abs() } else { 0 },
            sender: caller.who.pid,
            sender_uid: caller.who.uid,
            sender_euid: caller.who.euid,
            // For an invalid signal number, only the target's existence is checked before EINVAL.
            privileged: caller.may_kill() || !exists,
            value: queued.flatten().map_or(0, |queued| queued.value),
            code: queued.flatten().map_or(0, |queued| queued.code),
            session: self.shared.session_of(&caller.who),
            call: Some(self.call_id(entry)),
            thread: sending.thread,
            start_time: sending.start_time,
            leads: sending.leads,
            ..Signal::default()
        };
        let target = sending.target;
        self.complete_async(entry, move |handler| {
            let signal = signal.clone();
            async move {
                if super::parent_output::is_pending(&handler.shared, &signal).await {
                    return Response::Errno(UNKNOWN.raw_os_error());
                }
                match handler.shared.kill(signal).await {
                    0 if exists => Response::Value(0),
                    0 => Response::Errno(Errno::INVAL.raw_os_error()),
                    // The group's remote tasks have not started yet, or have just exited: signal their shadows instead.
                    errno
                        if errno == Errno::SRCH.raw_os_error().unsigned_abs()
                            && handler.has_shadow_in(target) =>
                    {
                        Response::Continue
                    }
                    errno => failure(errno),
                }
            }
        })
    }

    fn has_shadow_in(&self, target: i32) -> bool {
        target < -1 && self.shared.has_shadow_in(target.unsigned_abs())
    }

    /// Forwards a call for the target's node to make on the caller's behalf.
    fn forward_call(
        self: &Arc<Self>,
        entry: &PendingCall,
        mut call: Call,
        caller: CallerStatus,
    ) -> TrapOutcome {
        let memory = has_pointers(&call).then(|| CallerMemory::open(entry.pid).ok()).flatten();
        let filled = CallerMemory::take_pointers(memory.as_ref(), &mut call);
        if !self.still_waits(entry.id) {
            return TrapOutcome::Gone;
        }
        (call.caller, call.id) = (Some(caller.who), Some(self.call_id(entry)));
        let memory = Arc::new(memory);
        self.complete_async(entry, move |handler| {
            let (call, memory) = (call.clone(), memory.clone());
            async move {
                let called = handler.shared.forward_call(call).await;
                if called.errno != 0 {
                    return failure(called.errno);
                }
                let fill = |memory: &CallerMemory| memory.fill(filled, &called.output);
                match called.output.is_empty() || memory.as_ref().as_ref().is_some_and(fill) {
                    true => Response::Value(called.value),
                    false => Response::Errno(Errno::FAULT.raw_os_error()),
                }
            }
        })
    }

    /// Returns a pidfd of the local proxy of a remote process.
    fn open_pidfd(self: &Arc<Self>, entry: &PendingCall, target: i32, flags: u32) -> TrapOutcome {
        self.complete_async(entry, move |handler| async move {
            match handler.shared.open_pidfd(target.unsigned_abs(), flags).await {
                Ok(process) => Response::Descriptor(process),
                Err(errno) => Response::Errno(errno.raw_os_error()),
            }
        })
    }

    /// Fails a call that needs both processes on one node: EREMOTE if the target exists.
    fn refuse(self: &Arc<Self>, entry: &PendingCall, target: i32, caller: &CallerStatus) -> TrapOutcome {
        let (nr, pid) = (entry.nr, caller.who.pid);
        // Debuggers and profilers get a hint. The descriptor is the caller's only if it is still blocked.
        let looks_in = [libc::SYS_ptrace, libc::SYS_perf_event_open].contains(&nr.into());
        let stderr = if looks_in { stderr_of(entry.pid).ok() } else { None };
        let stderr = Arc::new(stderr.filter(|_| self.still_waits(entry.id)));
        self.complete_async(entry, move |handler| {
            let stderr = stderr.clone();
            async move {
                let node = handler.shared.where_pid(target.unsigned_abs()).await;
                let node = match node {
                    Ok(node) if target > 0 => node,
                    Err(errno) => return Response::Errno(errno.raw_os_error()),
                    Ok(_) => return Response::Errno(Errno::SRCH.raw_os_error()),
                };
                tracing::info!(
                    "system call {nr} of process {pid} targets process {target}, which runs on {node}: EREMOTE"
                );
                // Do not block on the terminal.
                service::task::spawn_blocking(move || {
                    let line =
                        format!("process {target} runs on {node}; to work on it: onnode -P {target} COMMAND");
                    stderr.iter().for_each(|stderr| advise(stderr, &line));
                });
                Response::Errno(Errno::REMOTE.raw_os_error())
            }
        })
    }

    /// Completes the call from an async task, retrying while the result is unknown and the caller still waits.
    fn complete_async<F, A>(self: &Arc<Self>, entry: &PendingCall, ask: F) -> TrapOutcome
    where
        F: Fn(Arc<Self>) -> A + Send + Sync + 'static,
        A: Future<Output = Response> + Send + 'static,
    {
        const ASK_AGAIN: i32 = UNKNOWN.raw_os_error();
        let (handler, id) = (self.clone(), entry.id);
        let work = async move {
            loop {
                match ask(handler.clone()).await {
                    Response::Errno(ASK_AGAIN) if handler.still_waits(id) => {}
                    Response::Errno(ASK_AGAIN) => return handler.clear_pending(id),
                    response => return handler.respond(id, response),
                }
            }
        };
        let shared = self.shared.clone();
        let _timers = self.shared.runtime.enter();
        spawn_eagerly(work, move |rest| shared.spawn(rest));
        TrapOutcome::Later
    }

    fn respond(&self, id: u64, response: Response) {
        if let Err(error) = self.listener.respond(id, response) {
            tracing::error!("a trapped call cannot be answered: {error}");
        }
        self.clear_pending(id);
    }

    /// Removes a completed or abandoned call from the table.
    fn clear_pending(&self, id: u64) {
        let struck = self.ledger.lock().clear(id);
        if let Err(error) = struck {
            tracing::error!("the ledger of trapped calls cannot be written: {error}");
        }
    }
}
