//! Receives, routes and completes trapped calls.
//!
//! Invariant: a call is in the table of pending calls from before it is routed until after it is completed. None is routed before
//! this daemon knows where its pids run.

use super::advice::{advise, stderr_of};
use super::call::{Asked, Sending, understand};
use super::memory::{Memory, Queued, has_pointers};
use crate::begun::begin;
use crate::control::caller::Caller;
use crate::control::limits::KILLS_MAX;
use crate::control::routes::Route;
use crate::control::{Shared, UNKNOWN};
use crate::sys::doorstep::Doorstep;
use crate::sys::ledger::{Entry, Ledger};
use crate::sys::notify::{Listener, Notification, Response};
use crate::wire::Signal;
use crate::wire::call::{Call, CallId};
use crate::wire::kin::wants_terminal;
use parking_lot::Mutex;
use rustix::event::{PollFd, PollFlags, poll};
use rustix::io::Errno;
use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;

/// How a call is completed.
pub(super) enum Decision {
    /// With this response, at once.
    Answer(Response),
    /// Its caller no longer waits.
    Gone,
    /// By an async task.
    Later,
}

impl From<Response> for Decision {
    fn from(response: Response) -> Decision {
        Decision::Answer(response)
    }
}

impl From<Errno> for Decision {
    fn from(errno: Errno) -> Decision {
        Decision::Answer(Response::Errno(errno.raw_os_error()))
    }
}

fn failure(errno: u32) -> Response {
    Response::Errno(i32::try_from(errno).unwrap_or(Errno::SRCH.raw_os_error()))
}

pub(super) struct Desk {
    listener: Listener,
    ledger: Mutex<Ledger>,
    pub(super) shared: Arc<Shared>,
}

/// Starts the thread that serves trapped calls, beginning with those that the previous daemon left pending.
///
/// # Errors
/// The table of pending calls cannot be read, or the thread cannot be started.
pub(crate) fn serve(listener: OwnedFd, ledger: OwnedFd, shared: Arc<Shared>) -> io::Result<()> {
    let doorstep = Doorstep::open(&ledger)?;
    let ledger = Ledger::open(ledger)?;
    let pending = ledger.pending()?;
    let unrecorded = doorstep.last().filter(|last| pending.iter().all(|entry| entry.id != last.id));
    let listener = Listener::from(listener);
    listener.wake_up_synchronously();
    let desk = Arc::new(Desk { listener, ledger: Mutex::new(ledger), shared });
    let work = move || {
        for entry in pending {
            desk.take_over(&entry);
        }
        if let Some(taken) = unrecorded.filter(|taken| desk.still_waits(taken.id)) {
            desk.take(&taken);
        }
        desk.serve(doorstep);
    };
    std::thread::Builder::new().name("ssi-notify".into()).spawn(work)?;
    Ok(())
}

impl Desk {
    /// Runs until the node view's last process has exited.
    fn serve(self: &Arc<Self>, mut doorstep: Doorstep) {
        loop {
            match doorstep.receive(&self.listener) {
                Ok(Some(taken)) => self.take(&taken),
                Ok(None) if self.is_deserted() => return,
                Ok(None) => {}
                Err(error) => return tracing::error!("cannot receive trapped system calls: {error}"),
            }
        }
    }

    /// Waits for a call; true if no process uses the filter any more.
    fn is_deserted(&self) -> bool {
        let mut listening = [PollFd::new(&self.listener, PollFlags::IN)];
        poll(&mut listening, None).is_ok() && listening[0].revents().contains(PollFlags::HUP)
    }

    fn take_over(self: &Arc<Self>, entry: &Entry) {
        match self.listener.is_valid(entry.id) {
            Ok(true) => self.decide(entry),
            _ => self.strike(entry.id),
        }
    }

    fn take(self: &Arc<Self>, taken: &Notification) {
        let Notification { id, nr, pid, args, .. } = *taken;
        let mut entry = Entry { id, nr, pid, args, ..Entry::default() };
        let recorded = self.ledger.lock().record(&mut entry);
        match recorded {
            Ok(()) => self.decide(&entry),
            Err(error) => {
                tracing::error!("a trapped call is refused, at most {KILLS_MAX} may wait: {error}");
                self.respond(entry.id, Response::Errno(Errno::AGAIN.raw_os_error()));
            }
        }
    }

    fn decide(self: &Arc<Self>, entry: &Entry) {
        if !self.shared.knows_processes() {
            let (desk, entry) = (self.clone(), *entry);
            return self.shared.spawn(async move {
                desk.shared.until_known().await;
                desk.decide(&entry);
            });
        }
        let response = match self.consider(entry) {
            Decision::Answer(response) => response,
            Decision::Gone => return self.strike(entry.id),
            Decision::Later => return,
        };
        self.respond(entry.id, response);
    }

    fn consider(self: &Arc<Self>, entry: &Entry) -> Decision {
        let asked = match understand(entry.nr, &entry.args) {
            Some(Asked::Held { descriptor, sending }) => return self.send_by(entry, descriptor, sending),
            Some(asked) => asked,
            None => return Response::Continue.into(),
        };
        if let Some(target) = asked.names_many() {
            return self.consider_many(entry, asked, target);
        }
        let foreign = asked.targets().into_iter().map(|target| (target, self.route(target)));
        let Some((target, route)) = foreign.into_iter().find(|(_, route)| *route != Route::Here) else {
            return Response::Continue.into();
        };
        let Some(caller) = Caller::read(entry.pid) else { return Errno::SRCH.into() };
        match (route, asked) {
            // The caller uses the pids of a nested namespace, which are not cluster pids.
            _ if caller.nested => Response::Continue.into(),
            (Route::Here, _) => Response::Continue.into(),
            (Route::Errno(errno), _) => errno.into(),
            (Route::Node(_) | Route::Unknown, Asked::Signal(sending)) => self.send(entry, sending, &caller),
            (Route::Node(_) | Route::Unknown, Asked::Act(call)) => self.act(entry, call, caller),
            (Route::Node(_) | Route::Unknown, Asked::Pidfd { target, flags }) => {
                self.open_pidfd(entry, target, flags)
            }
            (_, Asked::Held { .. }) => Response::Continue.into(),
            (Route::Node(_) | Route::Unknown, Asked::Together(_)) => self.refuse(entry, target, &caller),
        }
    }

    /// Handles a call on a process group (0: the caller's own), or a signal to all processes.
    fn consider_many(self: &Arc<Self>, entry: &Entry, asked: Asked, target: i32) -> Decision {
        let Some(caller) = Caller::read(entry.pid) else { return Errno::SRCH.into() };
        // A shell that waits for its terminal signals its own group. The local kernel knows which group is in the foreground.
        let waits = target == 0 && matches!(&asked, Asked::Signal(sending) if wants_terminal(sending.signal));
        let target = if target == 0 { -caller.group.cast_signed() } else { target };
        if caller.nested || target == 0 || waits || self.shared.is_here_alone(target) {
            return Response::Continue.into();
        }
        // A shell that continues a job may just have given it the terminal. Shadows forward that with the signal, which also
        // reaches their tasks' children.
        let continues = matches!(&asked, Asked::Signal(sending) if sending.signal == libc::SIGCONT);
        let at_home = self.shared.routes().is_home(target);
        if continues && at_home && self.shared.has_shadow_in(target.unsigned_abs()) {
            return Response::Continue.into();
        }
        match asked {
            Asked::Signal(sending) => self.send(entry, Sending { target, ..sending }, &caller),
            Asked::Act(call) if call.user().is_some() => self.act(entry, call, caller),
            // Leave group 1 to the kernel.
            Asked::Act(mut call) if target != -1 => {
                call.aim(target.unsigned_abs());
                self.act(entry, call, caller)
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
    fn name(&self, entry: &Entry) -> CallId {
        CallId { node: self.shared.node().0, slot: entry.slot, id: entry.id, part: 0 }
    }

    /// True if the caller is still blocked, which proves that what was read from /proc belonged to it.
    fn still_waits(&self, id: u64) -> bool {
        self.listener.is_valid(id).unwrap_or(false)
    }

    /// Forwards a signal that the local kernel cannot deliver, from an async task.
    pub(super) fn send(self: &Arc<Self>, entry: &Entry, sending: Sending, caller: &Caller) -> Decision {
        let queued = sending.info.map(|info| Queued::read(&Memory::open(entry.pid).ok()?, info));
        if queued.is_some_and(|queued| queued.is_none_or(|queued| !queued.may_be_claimed())) {
            return Errno::PERM.into();
        }
        if !self.still_waits(entry.id) {
            return Decision::Gone;
        }
        let exists = sending.names_a_signal();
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
            call: Some(self.name(entry)),
            thread: sending.thread,
            start_time: sending.start_time,
            leads: sending.leads,
            ..Signal::default()
        };
        let target = sending.target;
        self.later(entry, move |desk| {
            let signal = signal.clone();
            async move {
                match desk.shared.kill(signal).await {
                    0 if exists => Response::Value(0),
                    0 => Response::Errno(Errno::INVAL.raw_os_error()),
                    // The group's remote tasks have not started yet, or have just exited: signal their shadows instead.
                    errno
                        if errno == Errno::SRCH.raw_os_error().unsigned_abs()
                            && desk.has_shadow_in(target) =>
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
    fn act(self: &Arc<Self>, entry: &Entry, mut call: Call, caller: Caller) -> Decision {
        let memory = has_pointers(&call).then(|| Memory::open(entry.pid).ok()).flatten();
        let filled = Memory::take_pointers(memory.as_ref(), &mut call);
        if !self.still_waits(entry.id) {
            return Decision::Gone;
        }
        (call.caller, call.id) = (Some(caller.who), Some(self.name(entry)));
        let memory = Arc::new(memory);
        self.later(entry, move |desk| {
            let (call, memory) = (call.clone(), memory.clone());
            async move {
                let called = desk.shared.act(call).await;
                if called.errno != 0 {
                    return failure(called.errno);
                }
                let fill = |memory: &Memory| memory.fill(filled, &called.output);
                match called.output.is_empty() || memory.as_ref().as_ref().is_some_and(fill) {
                    true => Response::Value(called.value),
                    false => Response::Errno(Errno::FAULT.raw_os_error()),
                }
            }
        })
    }

    /// Returns a pidfd of the local proxy of a remote process.
    fn open_pidfd(self: &Arc<Self>, entry: &Entry, target: i32, flags: u32) -> Decision {
        self.later(entry, move |desk| async move {
            match desk.shared.open_pidfd(target.unsigned_abs(), flags).await {
                Ok(process) => Response::Descriptor(process),
                Err(errno) => Response::Errno(errno.raw_os_error()),
            }
        })
    }

    /// Fails a call that needs both processes on one node: EREMOTE if the target exists.
    fn refuse(self: &Arc<Self>, entry: &Entry, target: i32, caller: &Caller) -> Decision {
        let (nr, pid) = (entry.nr, caller.who.pid);
        // Debuggers and profilers get a hint. The descriptor is the caller's only if it is still blocked.
        let looks_in = [libc::SYS_ptrace, libc::SYS_perf_event_open].contains(&nr.into());
        let stderr = if looks_in { stderr_of(entry.pid).ok() } else { None };
        let stderr = Arc::new(stderr.filter(|_| self.still_waits(entry.id)));
        self.later(entry, move |desk| {
            let stderr = stderr.clone();
            async move {
                let node = desk.shared.where_pid(target.unsigned_abs()).await;
                let node = match node {
                    Ok(node) if target > 0 => node,
                    Err(errno) => return Response::Errno(errno.raw_os_error()),
                    Ok(_) => return Response::Errno(Errno::SRCH.raw_os_error()),
                };
                tracing::info!(
                    "system call {nr} of process {pid} targets process {target}, which runs on {node}: EREMOTE"
                );
                // Do not block on the terminal.
                tokio::task::spawn_blocking(move || {
                    let line =
                        format!("process {target} runs on {node}; to work on it: onnode -P {target} COMMAND");
                    stderr.iter().for_each(|stderr| advise(stderr, &line));
                });
                Response::Errno(Errno::REMOTE.raw_os_error())
            }
        })
    }

    /// Completes the call from an async task, retrying while the result is unknown and the caller still waits.
    fn later<F, A>(self: &Arc<Self>, entry: &Entry, ask: F) -> Decision
    where
        F: Fn(Arc<Self>) -> A + Send + Sync + 'static,
        A: Future<Output = Response> + Send + 'static,
    {
        const ASK_AGAIN: i32 = UNKNOWN.raw_os_error();
        let (desk, id) = (self.clone(), entry.id);
        let work = async move {
            loop {
                match ask(desk.clone()).await {
                    Response::Errno(ASK_AGAIN) if desk.still_waits(id) => {}
                    Response::Errno(ASK_AGAIN) => return desk.strike(id),
                    response => return desk.respond(id, response),
                }
            }
        };
        let shared = self.shared.clone();
        let _timers = self.shared.runtime.enter();
        begin(work, move |rest| shared.spawn(rest));
        Decision::Later
    }

    fn respond(&self, id: u64, response: Response) {
        if let Err(error) = self.listener.respond(id, response) {
            tracing::error!("a trapped call cannot be answered: {error}");
        }
        self.strike(id);
    }

    /// Removes a completed or abandoned call from the table.
    fn strike(&self, id: u64) {
        let struck = self.ledger.lock().clear(id);
        if let Err(error) = struck {
            tracing::error!("the ledger of trapped calls cannot be written: {error}");
        }
    }
}
