//! The state machine of a shadow: the process that holds a task's pid on its home node while the task runs elsewhere.
//!
//! Pure: `tracer` turns ptrace stops into events and executes the effects.
//!
//! ```text
//!            a signal reaches it: reported, suppressed            task continues, or SIGCONT reaches it
//!            +---------+                                     +----------------------------------------+
//!            |         v                                     v                                        |
//!  seized -> +--Follows--+ --task stops: send it STOP -----> Stopping --delivered: becomes the --> Stopped
//!                 |                                              |      task's stop signal            |
//!                 |                 task has ended               |                                    |
//!                 +-------------------> Released <---------------+---------- (sent our SIGCONT) ------+
//! ```
//!
//! `Released`: an ordinary process again, which receives its own signals. The command prints the remaining output and exits with
//! the task's status. SIGKILL may end a shadow in any state, which is reported.
//!
//! `Leaving` (from any other state, if there is no task after all): the process is interrupted and detached, since it may run on
//! for long.

use crate::sys::ptrace::SignalSender;
use crate::wire::placeholder::{STOP, stops, wants_terminal};

/// Marks signals that we send a shadow ourselves (`si_value`): "SSI" and a version.
pub const MARK: u64 = 0x5353_4900_0000_0001;

/// An input to a shadow's state machine: a ptrace stop of the shadow (home-node stand-in), or a status change of its task.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Event {
    /// A signal-delivery-stop: the shadow is about to receive `signal`.
    Delivery {
        /// Signal number.
        signal: i32,
        /// The signal's sender.
        origin: SignalSender,
    },
    /// A group-stop with this signal.
    GroupStop(i32),
    /// Any other ptrace stop, including the end of a group-stop.
    Trap,
    /// The task was stopped by this signal.
    TaskStopped(i32),
    /// The task has continued.
    TaskContinued,
    /// The task has ended (true: dumping core).
    TaskEnded(bool),
    /// There is no task.
    NoTask,
}

/// An action that the tracer executes on a shadow (a remote task's stand-in on its home node).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effect {
    /// Resume the shadow with this signal (0: none).
    Proceed(i32),
    /// Leave the shadow in its group-stop (PTRACE_LISTEN).
    Listen,
    /// Send the shadow this signal, tagged with `MARK`.
    Send(i32),
    /// Report to the control daemon that the shadow was sent `signal`.
    Report {
        /// Signal number.
        signal: i32,
        /// The signal's sender.
        origin: SignalSender,
    },
    /// Interrupt the shadow with PTRACE_INTERRUPT.
    Interrupt,
    /// Detach, delivering this signal (0: none).
    LetGo(i32),
    /// Allow or forbid a core dump when the shadow imitates its task's death.
    AllowCore(bool),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ShadowState {
    Follows,
    Stopping(i32),
    Stopped,
    Released,
    Leaving,
}

/// The state of a shadow (a remote task's stand-in on its home node).
#[derive(Debug)]
pub struct Shadow {
    pid: u32,
    state: ShadowState,
    /// The task is stopped and has not been sent SIGCONT.
    halted: bool,
    /// A SIGCONT may be pending. The shadow must not stop before its delivery, or that SIGCONT, and any later one that the kernel
    /// merges with it, would go unreported.
    continuing: bool,
    /// The last stop signal, if it was SIGTTIN or SIGTTOU. The task gets SIGTSTP instead (`tracer`), but the shadow's parent must
    /// see the real reason.
    terminal_stop_signal: Option<i32>,
    /// No event has been handled yet.
    is_new: bool,
    /// The next trap comes from our own PTRACE_INTERRUPT.
    is_interrupted: bool,
}

impl Shadow {
    /// A newly seized process. `is_interrupted`: it was being detached, and the stop for that is still to come.
    pub fn new(pid: u32, is_interrupted: bool) -> Shadow {
        Shadow {
            pid,
            state: ShadowState::Follows,
            halted: false,
            continuing: false,
            terminal_stop_signal: None,
            is_new: true,
            is_interrupted,
        }
    }

    /// True once the shadow is an ordinary process again.
    pub fn is_released(&self) -> bool {
        matches!(self.state, ShadowState::Released | ShadowState::Leaving)
    }

    /// Handles one event. The caller executes the returned effects in order.
    pub fn handle(&mut self, event: Event) -> Vec<Effect> {
        let is_first = std::mem::replace(&mut self.is_new, false);
        match event {
            Event::TaskStopped(_) => self.halted = true,
            Event::TaskContinued => self.halted = false,
            _ => {}
        }
        match event {
            Event::Delivery { signal, .. } if self.state == ShadowState::Leaving => {
                vec![Effect::LetGo(signal)]
            }
            Event::GroupStop(_) | Event::Trap if self.state == ShadowState::Leaving => vec![Effect::LetGo(0)],
            Event::NoTask if self.is_released() => Vec::new(),
            Event::NoTask => {
                let mut effects = self.wake();
                effects.push(Effect::Interrupt);
                self.state = ShadowState::Leaving;
                effects
            }
            Event::Delivery { signal, origin } => self.deliver(signal, origin),
            Event::GroupStop(_) if self.state == ShadowState::Released => vec![Effect::Listen],
            Event::GroupStop(signal) => {
                self.state = ShadowState::Stopped;
                // The shadow was stopped before it was seized, so the stop must still be forwarded to the task.
                let report = Effect::Report { signal, origin: SignalSender::default() };
                is_first.then_some(report).into_iter().chain([Effect::Listen]).collect()
            }
            Event::Trap => {
                // This trap announces a SIGCONT, which is delivered later.
                self.continuing |= !std::mem::take(&mut self.is_interrupted);
                if self.state == ShadowState::Stopped {
                    self.state = ShadowState::Follows;
                }
                vec![Effect::Proceed(0)]
            }
            Event::TaskStopped(signal) if self.state == ShadowState::Follows => {
                let wanting = self.terminal_stop_signal.filter(|_| signal == libc::SIGTSTP);
                self.state = ShadowState::Stopping(wanting.unwrap_or(signal));
                vec![Effect::Send(STOP)]
            }
            Event::TaskContinued if matches!(self.state, ShadowState::Stopped | ShadowState::Stopping(_)) => {
                self.wake()
            }
            Event::TaskEnded(core) if !self.is_released() => {
                let mut effects = vec![Effect::AllowCore(core)];
                effects.extend(self.wake());
                self.state = ShadowState::Released;
                effects
            }
            Event::TaskStopped(_) | Event::TaskContinued | Event::TaskEnded(_) => Vec::new(),
        }
    }

    /// Continues a stopped or stopping shadow. A STOP that is still pending then has no effect.
    fn wake(&mut self) -> Vec<Effect> {
        match self.state {
            ShadowState::Follows | ShadowState::Released | ShadowState::Leaving => Vec::new(),
            ShadowState::Stopped | ShadowState::Stopping(_) => {
                self.state = ShadowState::Follows;
                self.continuing = true;
                vec![Effect::Send(libc::SIGCONT)]
            }
        }
    }

    fn deliver(&mut self, signal: i32, origin: SignalSender) -> Vec<Effect> {
        let stops = stops(signal);
        // A stop signal discards a pending SIGCONT.
        let continued = (stops || signal == libc::SIGCONT) && std::mem::take(&mut self.continuing);
        let put_off = continued && matches!(self.state, ShadowState::Stopping(_));
        let mut effects = if put_off { vec![Effect::Send(STOP)] } else { Vec::new() };
        effects.extend(self.receive(signal, origin, stops));
        effects
    }

    fn receive(&mut self, signal: i32, origin: SignalSender, stops: bool) -> Vec<Effect> {
        // The sender does not matter: the kernel merges two pending instances.
        if let (STOP, ShadowState::Stopping(stop)) = (signal, self.state) {
            return vec![Effect::Proceed(if self.continuing { 0 } else { stop })];
        }
        if origin.value == MARK && origin.pid == 1 {
            return vec![Effect::Proceed(signal)];
        }
        if self.state == ShadowState::Released || self.is_its_own(signal, origin) {
            return vec![Effect::Proceed(signal)];
        }
        if stops && self.halted {
            // This signal discarded a pending SIGCONT, so the task never continued and will report no second stop.
            return vec![Effect::Proceed(signal)];
        }
        self.halted &= signal != libc::SIGCONT;
        if stops || signal == libc::SIGCONT {
            self.terminal_stop_signal = (wants_terminal(signal) && origin.code > 0).then_some(signal);
        }
        let report = Effect::Report { signal, origin };
        // SIGCONT resumes a process when it is sent, not on delivery, so it can safely be passed on to the shadow's own handler.
        let passed_on = if signal == libc::SIGCONT { signal } else { 0 };
        vec![report, Effect::Proceed(passed_on)]
    }

    /// True for signals meant for the shadow itself: the kernel's for its faults, children and window, and those that it sends
    /// itself.
    pub fn is_its_own(&self, signal: i32, origin: SignalSender) -> bool {
        const TOLD: [i32; 8] = [
            libc::SIGSEGV,
            libc::SIGBUS,
            libc::SIGILL,
            libc::SIGFPE,
            libc::SIGTRAP,
            libc::SIGSYS,
            libc::SIGCHLD,
            libc::SIGWINCH,
        ];
        if origin.code > 0 { TOLD.contains(&signal) } else { origin.pid == self.pid }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FROM_SHELL: SignalSender = SignalSender { code: 0, pid: 77, uid: 1000, value: 0 };
    const OURS: SignalSender = SignalSender { code: -1, pid: 1, uid: 0, value: MARK };

    fn delivery(signal: i32, origin: SignalSender) -> Event {
        Event::Delivery { signal, origin }
    }

    fn stopped() -> Shadow {
        let mut shadow = Shadow::new(500, false);
        assert_eq!(shadow.handle(Event::TaskStopped(libc::SIGTSTP)), [Effect::Send(STOP)]);
        let injected = shadow.handle(delivery(STOP, OURS));
        assert_eq!(injected, [Effect::Proceed(libc::SIGTSTP)], "it stops by the task's own signal");
        assert_eq!(shadow.handle(Event::GroupStop(libc::SIGTSTP)), [Effect::Listen]);
        shadow
    }

    #[test]
    fn signals_go_to_the_task_and_not_to_the_shadow() {
        let mut shadow = Shadow::new(500, false);
        use libc::{SIGCHLD, SIGINT, SIGPIPE, SIGSTOP, SIGTERM, SIGTSTP, SIGUSR1, SIGWINCH};
        for signal in [SIGTERM, SIGINT, SIGSTOP, SIGUSR1, SIGTSTP, SIGPIPE, SIGWINCH, SIGCHLD] {
            let report = Effect::Report { signal, origin: FROM_SHELL };
            assert_eq!(shadow.handle(delivery(signal, FROM_SHELL)), [report, Effect::Proceed(0)]);
        }
    }

    #[test]
    fn what_the_shadow_needs_itself_stays_with_it() {
        let mut shadow = Shadow::new(500, false);
        let fault = SignalSender { code: 1, pid: 0, uid: 0, value: 0 };
        let itself = SignalSender { code: -6, pid: 500, uid: 0, value: 0 };
        for (signal, origin) in [
            (libc::SIGCHLD, fault),
            (libc::SIGWINCH, fault),
            (libc::SIGPIPE, itself),
            (libc::SIGSEGV, fault),
            (libc::SIGABRT, itself),
        ] {
            assert_eq!(shadow.handle(delivery(signal, origin)), [Effect::Proceed(signal)]);
        }
    }

    #[test]
    fn a_stopped_task_goes_on_when_its_shadow_is_continued() {
        let mut shadow = stopped();
        assert_eq!(shadow.handle(Event::Trap), [Effect::Proceed(0)]);
        let report = Effect::Report { signal: libc::SIGCONT, origin: FROM_SHELL };
        let effects = shadow.handle(delivery(libc::SIGCONT, FROM_SHELL));
        assert_eq!(effects, [report, Effect::Proceed(libc::SIGCONT)]);
        assert_eq!(shadow.handle(Event::TaskContinued), [], "it goes on already");
    }

    #[test]
    fn a_stop_that_overtakes_a_continue_stops_the_shadow_again() {
        let mut shadow = stopped();
        // SIGCONT woke the shadow, but the next SIGSTOP discarded it before delivery.
        assert_eq!(shadow.handle(Event::Trap), [Effect::Proceed(0)]);
        assert_eq!(shadow.handle(delivery(libc::SIGSTOP, FROM_SHELL)), [Effect::Proceed(libc::SIGSTOP)]);
        assert_eq!(shadow.handle(Event::GroupStop(libc::SIGSTOP)), [Effect::Listen]);
        shadow.handle(Event::Trap);
        shadow.handle(delivery(libc::SIGCONT, FROM_SHELL));
        let report = Effect::Report { signal: libc::SIGSTOP, origin: FROM_SHELL };
        assert_eq!(shadow.handle(delivery(libc::SIGSTOP, FROM_SHELL)), [report, Effect::Proceed(0)]);
    }

    #[test]
    fn a_task_continued_elsewhere_continues_its_shadow_without_a_report() {
        let mut shadow = stopped();
        assert_eq!(shadow.handle(Event::TaskContinued), [Effect::Send(libc::SIGCONT)]);
        assert_eq!(shadow.handle(Event::Trap), [Effect::Proceed(0)]);
        assert_eq!(shadow.handle(delivery(libc::SIGCONT, OURS)), [Effect::Proceed(libc::SIGCONT)]);
        assert_eq!(shadow.handle(Event::TaskStopped(libc::SIGSTOP)), [Effect::Send(STOP)]);
    }

    #[test]
    fn a_stop_and_a_continue_that_overtake_the_shadow_leave_it_running() {
        let mut shadow = Shadow::new(500, false);
        shadow.handle(Event::TaskStopped(libc::SIGSTOP));
        assert_eq!(shadow.handle(Event::TaskContinued), [Effect::Send(libc::SIGCONT)]);
        // Our stop signal was already dequeued when the task continued, and must no longer stop the shadow.
        assert_eq!(shadow.handle(delivery(STOP, OURS)), [Effect::Proceed(STOP)], "which does nothing");
    }

    /// `jobs` must show "Stopped (tty output)".
    #[test]
    fn a_shadow_that_wants_the_terminal_stops_for_that() {
        let mut shadow = Shadow::new(500, false);
        let kernel = SignalSender { code: 128, ..SignalSender::default() };
        let report = Effect::Report { signal: libc::SIGTTOU, origin: kernel };
        assert_eq!(shadow.handle(delivery(libc::SIGTTOU, kernel)), [report, Effect::Proceed(0)]);
        assert_eq!(shadow.handle(Event::TaskStopped(libc::SIGTSTP)), [Effect::Send(STOP)]);
        assert_eq!(shadow.handle(delivery(STOP, OURS)), [Effect::Proceed(libc::SIGTTOU)]);
        shadow.handle(Event::GroupStop(libc::SIGTTOU));
        shadow.handle(Event::Trap);
        shadow.handle(delivery(libc::SIGCONT, FROM_SHELL));
        shadow.handle(Event::TaskStopped(libc::SIGTSTP));
        assert_eq!(shadow.handle(delivery(STOP, OURS)), [Effect::Proceed(libc::SIGTSTP)]);
    }

    #[test]
    fn a_shadow_does_not_stop_while_a_continue_of_ours_waits() {
        let mut shadow = stopped();
        assert_eq!(shadow.handle(Event::TaskContinued), [Effect::Send(libc::SIGCONT)]);
        assert_eq!(shadow.handle(Event::TaskStopped(libc::SIGSTOP)), [Effect::Send(STOP)]);
        assert_eq!(shadow.handle(Event::Trap), [Effect::Proceed(0)]);
        // The kernel delivers the lower-numbered of two pending signals first.
        assert_eq!(shadow.handle(delivery(STOP, OURS)), [Effect::Proceed(0)]);
        let effects = shadow.handle(delivery(libc::SIGCONT, OURS));
        assert_eq!(effects, [Effect::Send(STOP), Effect::Proceed(libc::SIGCONT)]);
        assert_eq!(shadow.handle(delivery(STOP, OURS)), [Effect::Proceed(libc::SIGSTOP)]);
    }

    #[test]
    fn a_stop_of_ours_that_comes_late_tells_of_no_continue() {
        let mut shadow = Shadow::new(500, true);
        shadow.handle(Event::Trap);
        assert_eq!(shadow.handle(Event::TaskStopped(libc::SIGTSTP)), [Effect::Send(STOP)]);
        assert_eq!(shadow.handle(delivery(STOP, OURS)), [Effect::Proceed(libc::SIGTSTP)]);
    }

    #[test]
    fn a_stop_from_before_it_was_seized_is_for_the_task() {
        let mut shadow = Shadow::new(500, false);
        let report = Effect::Report { signal: libc::SIGSTOP, origin: SignalSender::default() };
        assert_eq!(shadow.handle(Event::GroupStop(libc::SIGSTOP)), [report, Effect::Listen]);
        shadow.handle(Event::Trap);
        assert_eq!(shadow.handle(Event::GroupStop(libc::SIGSTOP)), [Effect::Listen], "one of ours, late");
    }

    #[test]
    fn who_asked_for_a_task_that_there_is_not_is_let_go() {
        let mut shadow = Shadow::new(500, false);
        assert_eq!(shadow.handle(Event::NoTask), [Effect::Interrupt]);
        assert!(shadow.is_released());
        assert_eq!(shadow.handle(Event::Trap), [Effect::LetGo(0)]);
        let mut shadow = stopped();
        assert_eq!(shadow.handle(Event::NoTask), [Effect::Send(libc::SIGCONT), Effect::Interrupt]);
        assert_eq!(shadow.handle(delivery(libc::SIGTERM, FROM_SHELL)), [Effect::LetGo(libc::SIGTERM)]);
    }

    /// `kill -STOP %1; kill -CONT %1`, where SIGCONT arrives after the task has stopped but before its shadow has. It must still be reported.
    #[test]
    fn a_continue_that_overtakes_a_stop_of_ours_is_heard() {
        let mut shadow = Shadow::new(500, false);
        assert_eq!(shadow.handle(Event::Trap), [Effect::Proceed(0)]);
        assert_eq!(shadow.handle(Event::TaskStopped(libc::SIGSTOP)), [Effect::Send(STOP)]);
        assert_eq!(shadow.handle(delivery(STOP, OURS)), [Effect::Proceed(0)]);
        let report = Effect::Report { signal: libc::SIGCONT, origin: FROM_SHELL };
        let effects = shadow.handle(delivery(libc::SIGCONT, FROM_SHELL));
        assert_eq!(effects, [Effect::Send(STOP), report, Effect::Proceed(libc::SIGCONT)]);
        assert_eq!(shadow.handle(Event::TaskContinued), [Effect::Send(libc::SIGCONT)]);
        assert_eq!(shadow.handle(delivery(STOP, OURS)), [Effect::Proceed(STOP)], "which does nothing");
    }

    #[test]
    fn a_shadow_that_is_stopped_when_the_task_ends_is_woken_and_free() {
        let mut shadow = stopped();
        let effects = shadow.handle(Event::TaskEnded(true));
        assert_eq!(effects, [Effect::AllowCore(true), Effect::Send(libc::SIGCONT)]);
        assert_eq!(shadow.handle(Event::Trap), [Effect::Proceed(0)]);
        assert_eq!(shadow.handle(delivery(libc::SIGTERM, FROM_SHELL)), [Effect::Proceed(libc::SIGTERM)]);
        assert_eq!(shadow.handle(Event::TaskEnded(true)), []);
    }
}
