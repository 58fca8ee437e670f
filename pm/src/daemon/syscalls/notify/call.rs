//! Decodes a trapped call from its number and arguments. Pure.
//!
//! Invariant: exactly the calls in `filter::CALLS` are decoded. A call that must fail whatever its target is left to the kernel,
//! which finds the right errno.

use crate::wire::call::{Call, CallKind};

/// Flags of pidfd_open(2): PIDFD_NONBLOCK, and PIDFD_THREAD, for which a process is its first thread.
const PIDFD_FLAGS: u32 = (libc::O_NONBLOCK | libc::O_EXCL) as u32;
/// The largest signal number.
const SIGNAL_MAX: i32 = 64;

/// A decoded system call.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum DecodedCall {
    /// A signal is sent.
    Signal(SignalArgs),
    /// Another call that the target's node can execute. Pointers are still the caller's; no memory has been read.
    Forward(Call),
    /// A pidfd is opened.
    Pidfd {
        /// The process.
        target: i32,
        /// The flags of pidfd_open(2).
        flags: u32,
    },
    /// A signal is sent through a descriptor.
    SignalByFd {
        /// The descriptor.
        descriptor: u32,
        /// The signal; its target is not known yet.
        sending: SignalArgs,
    },
    /// A call that needs these processes on the caller's node, such as ptrace or kcmp.
    SameNode(Vec<i32>),
}

/// The arguments of a signalling call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct SignalArgs {
    /// The target pid or group, in kill(2)'s notation.
    pub(super) target: i32,
    /// Signal number, as it was given.
    pub(super) signal: i32,
    /// Address of a siginfo_t in the caller, if the call has one.
    pub(super) info: Option<u64>,
    /// The target thread, as for tgkill(2); 0: any thread.
    pub(super) thread: u32,
    /// The target must be a process id, not the id of another of its threads.
    pub(super) leads: bool,
    /// The target's start time, in clock ticks since boot; 0: any process with that pid.
    pub(super) start_time: u64,
}

impl SignalArgs {
    /// True if there is a signal of that number, 0 included.
    pub(super) fn names_a_signal(&self) -> bool {
        (0..=SIGNAL_MAX).contains(&self.signal)
    }
}

impl DecodedCall {
    /// The target if it is not a single process: a group (negative), the caller's group (0), or all processes (-1).
    pub(super) fn names_many(&self) -> Option<i32> {
        let target = match self {
            DecodedCall::Signal(sending) => sending.target,
            DecodedCall::Forward(call) => call.target(),
            DecodedCall::Pidfd { .. } | DecodedCall::SignalByFd { .. } | DecodedCall::SameNode(_) => {
                return None;
            }
        };
        (target <= 0).then_some(target)
    }

    /// The call's targets, in kill(2)'s notation.
    pub(super) fn targets(&self) -> Vec<i32> {
        match self {
            DecodedCall::Signal(sending) => vec![sending.target],
            DecodedCall::Forward(call) => vec![call.target()],
            DecodedCall::Pidfd { target, .. } => vec![*target],
            DecodedCall::SignalByFd { sending, .. } => vec![sending.target],
            DecodedCall::SameNode(targets) => targets.clone(),
        }
    }
}

/// Decodes a trapped call; `None` if the kernel can handle it.
pub(super) fn decode_call(nr: u32, args: &[u64; 6]) -> Option<DecodedCall> {
    let nr = libc::c_long::from(nr);
    if let Some(kind) = CallKind::of_number(nr) {
        let arguments = args[..kind.shape().len()].to_vec();
        return Some(DecodedCall::Forward(Call { kind: kind as i32, arguments, ..Call::default() }));
    }
    // The kernel takes the lower half of each argument, as an int.
    let int = |n: usize| args[n] as u32 as i32;
    let send =
        |target, signal, info| SignalArgs { target, signal, info, thread: 0, leads: false, start_time: 0 };
    let to_thread = |target: i32, thread: i32, leads, signal, info| {
        let sending = SignalArgs { thread: thread.unsigned_abs(), leads, ..send(target, signal, info) };
        (target > 0 && thread > 0).then_some(DecodedCall::Signal(sending))
    };
    let together = |ids: &[i32]| Some(DecodedCall::SameNode(ids.to_vec()));
    match nr {
        libc::SYS_kill => Some(DecodedCall::Signal(send(int(0), int(1), None))),
        libc::SYS_rt_sigqueueinfo if int(0) > 0 => {
            Some(DecodedCall::Signal(send(int(0), int(1), Some(args[2]))))
        }
        libc::SYS_tkill => to_thread(int(0), int(0), false, int(1), None),
        libc::SYS_tgkill => to_thread(int(0), int(1), true, int(2), None),
        libc::SYS_rt_tgsigqueueinfo => to_thread(int(0), int(1), true, int(2), Some(args[3])),
        libc::SYS_pidfd_open if args[1] as u32 & !PIDFD_FLAGS == 0 => {
            Some(DecodedCall::Pidfd { target: int(0), flags: args[1] as u32 })
        }
        libc::SYS_pidfd_send_signal if int(0) >= 0 && args[3] as u32 == 0 => {
            let info = (args[2] != 0).then_some(args[2]);
            Some(DecodedCall::SignalByFd { descriptor: args[0] as u32, sending: send(0, int(1), info) })
        }
        libc::SYS_process_vm_readv | libc::SYS_process_vm_writev => together(&[int(0)]),
        libc::SYS_migrate_pages | libc::SYS_move_pages => together(&[int(0)]),
        libc::SYS_perf_event_open | libc::SYS_ptrace => together(&[int(1)]),
        libc::SYS_kcmp => together(&[int(0), int(1)]),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::filter::CALLS;

    #[test]
    fn every_trapped_signal_is_understood_as_the_kernel_does() {
        let nr = |number: i64| u32::try_from(number).unwrap();
        let to = |target, thread, leads, signal, info| {
            Some(DecodedCall::Signal(SignalArgs { target, signal, info, thread, leads, start_time: 0 }))
        };
        let call = |target, signal, info| to(target, 0, false, signal, info);
        let minus = |n: i64| n as u64;
        for (number, args, expected) in [
            (libc::SYS_kill, [2060, 9, 0, 0], call(2060, 9, None)),
            (libc::SYS_kill, [minus(-2060), 15, 0, 0], call(-2060, 15, None)),
            (libc::SYS_kill, [(7 << 32) + 2060, 15, 0, 0], call(2060, 15, None)),
            (libc::SYS_tkill, [2060, 9, 0, 0], to(2060, 2060, false, 9, None)),
            (libc::SYS_tgkill, [2060, 2061, 9, 0], to(2060, 2061, true, 9, None)),
            (libc::SYS_tgkill, [2060, 0, 9, 0], None),
            (libc::SYS_rt_sigqueueinfo, [2060, 34, 0x1000, 0], call(2060, 34, Some(0x1000))),
            (libc::SYS_rt_tgsigqueueinfo, [2060, 2060, 34, 0x1000], to(2060, 2060, true, 34, Some(0x1000))),
            (libc::SYS_getpid, [0, 0, 0, 0], None),
        ] {
            let [a, b, c, d] = args;
            assert_eq!(decode_call(nr(number), &[a, b, c, d, 0, 0]), expected, "{number} {args:?}");
        }
    }

    #[test]
    fn every_call_of_the_table_is_understood_and_names_somebody() {
        // Skip pidfd_send_signal(2), whose target is a descriptor instead of a pid.
        let named = CALLS.iter().filter(|(number, _)| *number != libc::SYS_pidfd_send_signal);
        for (number, _) in named.copied() {
            // Pass a pid in every argument, except those that hold flags or would select a group.
            let args = match number {
                libc::SYS_pidfd_open => [2060, 0, 0, 0, 0, 0],
                libc::SYS_getpriority | libc::SYS_setpriority => [0, 2060, 0, 0, 0, 0],
                _ => [2060; 6],
            };
            let asked = decode_call(number as u32, &args);
            assert!(asked.as_ref().is_some_and(|asked| asked.targets()[0] == 2060), "{number}: {asked:?}");
        }
    }
}
