//! Where trapped calls are taken, decided and answered.
//!
//! Invariant: a call is in the ledger from before it is decided until after it is answered. None is decided before this daemon knows whom its
//! numbers mean.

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

/// What becomes of a call.
pub(super) enum Decision {
    /// It is answered at once.
    Answer(Response),
    /// Its caller no longer waits.
    Gone,
    /// A task answers it.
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

/// Starts the thread that answers trapped calls, first those that a predecessor had taken.
///
/// # Errors
/// The ledger cannot be read, or no thread can be made.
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
    /// Until the last process of the view is gone.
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

    /// Waits for a call; true if nobody is left to make one.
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
            // It names ids of its own namespace, which are no business of the cluster.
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

    /// A call on a process group (0: the caller's own), or a signal for everybody.
    fn consider_many(self: &Arc<Self>, entry: &Entry, asked: Asked, target: i32) -> Decision {
        let Some(caller) = Caller::read(entry.pid) else { return Errno::SRCH.into() };
        // A shell that waits for its terminal says so to its own group. Who has it at home is known there.
        let waits = target == 0 && matches!(&asked, Asked::Signal(sending) if wants_terminal(sending.signal));
        let target = if target == 0 { -caller.group.cast_signed() } else { target };
        if caller.nested || target == 0 || waits || self.shared.is_here_alone(target) {
            return Response::Continue.into();
        }
        // A shell that continues a job has just given it the terminal, or not. Shadows tell that with the signal, and pass it on to all
        // that their tasks have forked.
        let continues = matches!(&asked, Asked::Signal(sending) if sending.signal == libc::SIGCONT);
        let at_home = self.shared.routes().is_home(target);
        if continues && at_home && self.shared.has_shadow_in(target.unsigned_abs()) {
            return Response::Continue.into();
        }
        match asked {
            Asked::Signal(sending) => self.send(entry, Sending { target, ..sending }, &caller),
            Asked::Act(call) if call.user().is_some() => self.act(entry, call, caller),
            // Group 1 is nobody's business but the kernel's.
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

    /// True if a process of another node's region runs here, even if ssi-init has not told of its start yet.
    fn runs_here(&self, target: i32) -> bool {
        let routes = self.shared.routes();
        let shadow = routes.is_home(target) || routes.is_kin(target.unsigned_abs());
        let Some(procfs) = self.shared.procfs.as_ref().filter(|_| !shadow) else { return false };
        let name = target.unsigned_abs().to_string();
        rustix::fs::accessat(procfs, name, rustix::fs::Access::EXISTS, rustix::fs::AtFlags::empty()).is_ok()
    }

    /// What the call is called wherever it is carried out.
    fn name(&self, entry: &Entry) -> CallId {
        CallId { node: self.shared.node().0, slot: entry.slot, id: entry.id, part: 0 }
    }

    /// True if what was read of the caller was its own: it still waits.
    fn still_waits(&self, id: u64) -> bool {
        self.listener.is_valid(id).unwrap_or(false)
    }

    /// A signal for a process that the kernel cannot send: a task asks where it runs.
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
            // With a number that is no signal only the target's existence counts before EINVAL.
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
                    // Of its commands elsewhere none has begun, or all have just ended: their shadows know better.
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

    /// A call that the target's node makes for the caller.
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

    /// A pidfd of the shadow that bears the number here.
    fn open_pidfd(self: &Arc<Self>, entry: &Entry, target: i32, flags: u32) -> Decision {
        self.later(entry, move |desk| async move {
            match desk.shared.open_pidfd(target.unsigned_abs(), flags).await {
                Ok(process) => Response::Descriptor(process),
                Err(errno) => Response::Errno(errno.raw_os_error()),
            }
        })
    }

    /// What needs both processes on one node: the error says that it is another one's, if it is anybody's.
    fn refuse(self: &Arc<Self>, entry: &Entry, target: i32, caller: &Caller) -> Decision {
        let (nr, pid) = (entry.nr, caller.who.pid);
        // Debuggers and profilers. Whose it is counts only while the caller waits.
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
                // Nobody waits for a terminal.
                tokio::task::spawn_blocking(move || {
                    let line =
                        format!("process {target} runs on {node}; to work on it: onnode -P {target} COMMAND");
                    stderr.iter().for_each(|stderr| advise(stderr, &line));
                });
                Response::Errno(Errno::REMOTE.raw_os_error())
            }
        })
    }

    /// A task answers. As long as nobody can say what the answer is, and the caller waits for it, it asks again.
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

    /// The call is answered, or its caller is gone.
    fn strike(&self, id: u64) {
        let struck = self.ledger.lock().clear(id);
        if let Err(error) = struck {
            tracing::error!("the ledger of trapped calls cannot be written: {error}");
        }
    }
}
