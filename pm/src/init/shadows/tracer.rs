//! Drives the state machines of shadows (home-node stand-ins for remote tasks):
//! turns ptrace stops into events, and effects into ptrace requests.

use super::shadow::{Effect, Event, MARK, Shadow};
use super::signals::SignalOutput;
use crate::init::process::Procfs;
use crate::sys::ptrace::SignalSender;
use crate::sys::wait::{CONTINUED, WaitResult};
use crate::sys::{native, ptrace, signal};
use crate::wire::init::{self, InitReport};
use crate::wire::placeholder::{PARENT_DEATH, stops, wants_terminal};
use crate::wire::record::SignalRecord;
use crate::wire::{Signal, StatusChange, TaskId};
use std::collections::BTreeMap;
use std::os::fd::AsFd;
use std::rc::Rc;
use std::time::{Duration, Instant};

/// Bytes of core file that a shadow may write when its task dumped core: enough for the bit in its status.
const CORE_BYTES: u64 = 4 << 10;
/// Too little for a core file, and the one value that also keeps a `core_pattern` program from being started.
const NO_CORE_BYTES: u64 = 1;
const CORES: &str = "/run/ssi/cores";
/// The event in a group-stop's status, in the third byte.
const PTRACE_EVENT_STOP: u32 = 128;
/// si_code of tgkill(2).
const SI_TKILL: i32 = -6;

/// How long a shadow gets to write its task's last output and exit likewise. Signals meanwhile were meant for the task and are
/// dropped: timeout(1) sends every signal twice.
const EXIT_GRACE: Duration = Duration::from_millis(200);

/// One traced shadow (a remote task's stand-in on its home node).
#[derive(Debug)]
struct TracedShadow {
    task: TaskId,
    /// The task's runner.
    node: u32,
    shadow: Shadow,
    /// The shadow's parent when it was seized.
    parent: u32,
    signals: SignalOutput,
    /// `StatusChange::asked` of the task's last stop.
    asked: bool,
    /// The `StatusChange::sequence` last mirrored.
    mirrored: u64,
    /// When the task exited.
    ended: Option<Instant>,
    /// A signal-delivery-stop that is held because the signal stream is full.
    held: Option<WaitResult>,
}

/// All shadows (home-node stand-ins for remote tasks) of this node.
#[derive(Debug)]
pub struct Tracer {
    procfs: Rc<Procfs>,
    shadows: BTreeMap<u32, TracedShadow>,
}

impl Tracer {
    pub fn new(procfs: Rc<Procfs>) -> Tracer {
        Tracer { procfs, shadows: BTreeMap::new() }
    }

    /// True if the process is the shadow of a task.
    pub fn has_shadow(&self, pid: u32) -> bool {
        self.shadows.get(&pid).is_some_and(|seized| !seized.shadow.is_released())
    }

    /// Every shadow and its task.
    pub fn shadows(&self) -> impl Iterator<Item = (u32, TaskId)> + '_ {
        let bears = |seized: &TracedShadow| !seized.shadow.is_released();
        self.shadows.iter().filter(move |(_, seized)| bears(seized)).map(|(pid, seized)| (*pid, seized.task))
    }

    /// The reports about all shadows for a new control daemon.
    pub fn states(&self) -> Vec<(TaskId, InitReport)> {
        let living = self.shadows.iter().filter(|(_, seized)| !seized.shadow.is_released());
        let state =
            |pid, node| InitReport::Shadow(init::ShadowUpdate { pid, node, ..init::ShadowUpdate::default() });
        living.map(|(pid, seized)| (seized.task, state(*pid, seized.node))).collect()
    }

    /// Seizes `wanted.pid`, a child of `parent`, as the shadow of `task`, unless it already is. Reports that the process is gone,
    /// or its unaccepted signals.
    ///
    /// A process that has another tracer (strace, gdb) is left alone; its task runs unmirrored.
    pub fn seize(&mut self, task: TaskId, wanted: &init::ShadowUpdate, parent: u32) -> Vec<InitReport> {
        let init::ShadowUpdate { pid, node, .. } = *wanted;
        if let Some(seized) = self.shadows.get_mut(&pid).filter(|seized| seized.task == task) {
            seized.node = node;
            seized.signals.resume();
            return seized.take_reports();
        }
        // A process that is being detached is still our tracee.
        let is_ours = |error: &std::io::Error| {
            error.raw_os_error() == Some(libc::EPERM) && self.shadows.contains_key(&pid)
        };
        match ptrace::seize(pid)
            .map(|()| false)
            .or_else(|error| if is_ours(&error) { Ok(true) } else { Err(error) })
        {
            Ok(is_interrupted) => {
                let (shadow, signals) = (Shadow::new(pid, is_interrupted), SignalOutput::default());
                self.shadows.insert(
                    pid,
                    TracedShadow {
                        task,
                        node,
                        shadow,
                        parent,
                        signals,
                        asked: false,
                        mirrored: 0,
                        ended: None,
                        held: None,
                    },
                );
                Vec::new()
            }
            Err(error) if error.raw_os_error() == Some(libc::ESRCH) => vec![InitReport::ShadowGone(0)],
            Err(error) => {
                tracing::warn!("cannot seize the shadow {pid}: {error}; its task is not mirrored");
                Vec::new()
            }
        }
    }

    /// Seizes a process that has just become the shadow of `task`. Its signals are kept until the daemon asks for it.
    pub fn seize_unclaimed(
        &mut self,
        task: TaskId,
        wanted: &init::ShadowUpdate,
        parent: u32,
    ) -> Vec<InitReport> {
        let reports = self.seize(task, wanted, parent);
        self.find(task).into_iter().for_each(|(_, seized)| seized.signals.forget_daemon());
        reports
    }

    /// Holds back each shadow's signals until the new control daemon claims it.
    pub fn forget_daemon(&mut self) {
        self.shadows.values_mut().for_each(|seized| seized.signals.forget_daemon());
    }

    /// The runner has accepted the shadow's signals before `offset`.
    pub fn acknowledge(&mut self, task: TaskId, offset: u64) -> Vec<InitReport> {
        let Some((pid, seized)) = self.find(task) else { return Vec::new() };
        seized.signals.acknowledge(offset);
        self.resume_held(pid)
    }

    /// Lets the shadow of `task` mirror what the task did, unless it has already.
    pub fn mirror(&mut self, task: TaskId, change: &StatusChange) -> Vec<InitReport> {
        let status = change.wait_status;
        if let Some((_, seized)) = self.find(task) {
            if change.sequence != 0
                && std::mem::replace(&mut seized.mirrored, change.sequence) == change.sequence
            {
                return Vec::new();
            }
            seized.asked = change.asked;
            seized.ended = change.ended.then(Instant::now);
        }
        let event = if change.ended {
            Event::TaskEnded(status & 0x80 != 0)
        } else if status == CONTINUED {
            Event::TaskContinued
        } else {
            Event::TaskStopped((status >> 8 & 0xff) as i32)
        };
        self.handle_event(task, event)
    }

    /// True if the task of shadow `pid` was stopped by a process, not by its terminal.
    pub fn was_asked(&self, pid: u32) -> bool {
        self.shadows.get(&pid).is_some_and(|seized| seized.asked)
    }

    /// Continues in the foreground a task that stopped for terminal access while its shadow has the terminal.
    pub fn continue_in_foreground(&mut self, task: TaskId) -> Vec<InitReport> {
        let number = libc::SIGCONT as u32;
        let (kindred, foreground, privileged) = (true, true, true);
        let signal = Signal { number, kindred, foreground, privileged, ..Signal::default() };
        let Some((_, seized)) = self.find(task).filter(|(_, seized)| !seized.signals.is_full()) else {
            return Vec::new();
        };
        seized.signals.push(&SignalRecord { signal, orphaned: false });
        seized.take_reports()
    }

    /// Detaches from the shadow of a task that does not exist, and delivers to it the signals that it received for that task.
    pub fn release(&mut self, task: TaskId) -> Vec<InitReport> {
        let found = self.find(task).filter(|(_, seized)| !seized.shadow.is_released());
        let sent = found.map(|(pid, seized)| (pid, seized.signals.take_back()));
        let reports = self.handle_event(task, Event::NoTask);
        if let Some((pid, signals)) = sent {
            signals.iter().for_each(|signal| send(pid, signal::SignalInfo::of(signal)));
        }
        reports
    }

    fn find(&mut self, task: TaskId) -> Option<(u32, &mut TracedShadow)> {
        self.shadows.iter_mut().find(|(_, seized)| seized.task == task).map(|(pid, seized)| (*pid, seized))
    }

    fn handle_event(&mut self, task: TaskId, event: Event) -> Vec<InitReport> {
        let Some((pid, seized)) = self.find(task) else { return Vec::new() };
        let effects = seized.shadow.handle(event);
        self.execute(pid, effects);
        self.resume_held(pid)
    }

    /// Resumes a held signal delivery if there is room, and returns the new reports.
    fn resume_held(&mut self, pid: u32) -> Vec<InitReport> {
        let Some(seized) = self.shadows.get_mut(&pid) else { return Vec::new() };
        match seized.held.take_if(|_| !seized.signals.is_full() || seized.shadow.is_released()) {
            Some(waited) => self.changed(&waited).map(|(_, reports)| reports).unwrap_or_default(),
            None => seized.take_reports(),
        }
    }

    /// Handles a status change. For a shadow, returns its task and the reports to send.
    pub fn changed(&mut self, waited: &WaitResult) -> Option<(TaskId, Vec<InitReport>)> {
        let pid = waited.pid;
        let seized = self.shadows.get_mut(&pid)?;
        let task = seized.task;
        if waited.has_ended() {
            self.shadows.remove(&pid);
            if waited.status & 0x7f != 0 {
                empty_cores();
            }
            return Some((task, vec![InitReport::ShadowGone(waited.status)]));
        }
        if waited.status == CONTINUED {
            return Some((task, Vec::new()));
        }
        let signal = (waited.status >> 8 & 0xff) as i32;
        let event = match (waited.status >> 16, signal) {
            (PTRACE_EVENT_STOP, _) if stops(signal) => Event::GroupStop(signal),
            (0, _) if seized.signals.is_full() && !seized.shadow.is_released() => {
                // Meanwhile the kernel queues further signals, and refuses them when its queue is full.
                seized.held = Some(*waited);
                return Some((task, Vec::new()));
            }
            (0, _) => {
                let origin = ptrace::origin(pid).unwrap_or_default();
                let meant_task = origin.pid != 1 && !seized.shadow.is_its_own(signal, origin);
                if meant_task && seized.ended.is_some_and(|at| at.elapsed() < EXIT_GRACE) {
                    let _ = ptrace::proceed(pid, 0);
                    return Some((task, Vec::new()));
                }
                Event::Delivery { signal, origin }
            }
            _ => Event::Trap,
        };
        let effects = seized.shadow.handle(event);
        self.execute(pid, effects);
        Some((task, self.shadows.get_mut(&pid).map(TracedShadow::take_reports).unwrap_or_default()))
    }

    /// Executes effects. The only possible error is ESRCH after a SIGKILL, which the next wait reports.
    fn execute(&mut self, pid: u32, effects: Vec<Effect>) {
        let Some(seized) = self.shadows.get_mut(&pid) else { return };
        for effect in effects {
            match effect {
                Effect::Proceed(signal) => {
                    let _ = ptrace::proceed(pid, signal);
                }
                Effect::Listen => {
                    let _ = ptrace::listen(pid);
                }
                Effect::Send(number) => send_marked(pid, number),
                Effect::Report { signal, origin } => seized.queue_signal(&self.procfs, pid, signal, origin),
                Effect::AllowCore(allowed) => limit_core(pid, allowed),
                Effect::Interrupt => {
                    let _ = ptrace::interrupt(pid);
                }
                Effect::LetGo(signal) => {
                    let _ = ptrace::detach(pid, signal);
                    self.shadows.remove(&pid);
                    return;
                }
            }
        }
    }
}

impl TracedShadow {
    /// The signal chunks to send to the daemon.
    fn take_reports(&mut self) -> Vec<InitReport> {
        std::iter::from_fn(|| self.signals.next_chunk()).map(InitReport::ShadowSignals).collect()
    }

    /// Queues a signal that the shadow received. Its parent-death signal becomes an `orphaned` record.
    fn queue_signal(&mut self, procfs: &Procfs, pid: u32, number: i32, origin: SignalSender) {
        let stat = procfs.stat(pid);
        let orphaned = number == PARENT_DEATH
            && origin.pid == self.parent
            && stat.is_none_or(|stat| stat.parent != self.parent);
        let in_front = stat.is_some_and(|stat| stat.foreground);
        let signal = if orphaned {
            Signal::default()
        } else {
            translate_signal(number, origin, self.task.uid, in_front)
        };
        self.signals.push(&SignalRecord { signal, orphaned });
    }
}

/// Translates a shadow's signal into the one for its task, which belongs to `owner`. SIGCONT carries whether the shadow is in the
/// foreground. The kernel's SIGTTIN and SIGTTOU become SIGTSTP, since another member of the group, not the task, wanted the
/// terminal.
fn translate_signal(number: i32, origin: SignalSender, owner: u32, in_front: bool) -> Signal {
    let is_kernel = origin.code > 0;
    let number = if wants_terminal(number) && is_kernel { libc::SIGTSTP } else { number }.unsigned_abs();
    let continues = number == libc::SIGCONT as u32;
    let foreground = continues && in_front;
    // The kernel's signals come from a key or a hang-up, both for the whole group. They reach the task even if it has changed
    // user (sudo).
    if is_kernel {
        return Signal { number, privileged: true, kindred: true, foreground, ..Signal::default() };
    }
    Signal {
        number,
        kindred: continues,
        foreground,
        // SI_USER and SI_TKILL cannot be sent on another's behalf.
        code: if origin.code == SI_TKILL { 0 } else { origin.code },
        sender: origin.pid,
        sender_uid: origin.uid,
        // The kernel has checked that the sender may signal the shadow. The task may have changed user, so its node checks again.
        sender_euid: owner,
        privileged: origin.uid == 0,
        value: origin.value,
        ..Signal::default()
    }
}

fn send_marked(pid: u32, number: i32) {
    send(pid, signal::SignalInfo { number, code: 0, pid: 1, uid: 0, value: MARK });
}

fn send(pid: u32, told: signal::SignalInfo) {
    if let Ok(pidfd) = native::pidfd_open(pid) {
        let _ = signal::send(pidfd.as_fd(), told);
    }
}

fn limit_core(pid: u32, allowed: bool) {
    let _ = native::limit_core(pid, if allowed { CORE_BYTES } else { NO_CORE_BYTES });
}

/// Empties the directory in which shadows dump core.
fn empty_cores() {
    for entry in std::fs::read_dir(CORES).into_iter().flatten().flatten() {
        let _ = std::fs::remove_file(entry.path());
    }
}
