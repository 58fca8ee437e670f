//! The credential helper: a child of `ssi-init` that assumes a caller's credentials, makes one system call and reports the
//! result.
//!
//! The kernel thus checks the call as if the caller were local. Once its ids change, the child is a process of that user with a
//! copy of init's memory and descriptors, so the user must not be able to trace it.
//!
//! Invariant: its *permitted* capabilities stay those of init; only the effective ones become the caller's
//! (SECBIT_NO_SETUID_FIXUP). The ptrace access check requires a superset of the permitted set. Changing ids alone is no
//! protection, because `suid_dumpable` may leave the process dumpable.
//!
//! The user may kill or stop it. It shares no memory with init, which never blocks on it.
#![allow(unsafe_code)]

use super::native::{self, ARGUMENTS};
use crate::wire::call::{
    ArgumentRole, BufferSize, Call, CallKind, CallResult, CallerCredentials, MEMORY_MAX,
};
use std::io;
use std::os::fd::{AsRawFd, BorrowedFd};

/// Larger than any valid buffer, so that the kernel itself rejects an excessive length.
const BUFFER_BYTES: usize = 2 * MEMORY_MAX;
/// The size of a report's header: errno and output length (u32 each), then the return value (i64).
const HEAD_BYTES: usize = 16;
/// The highest nice value.
const NICEST: libc::c_int = 19;
/// linux/securebits.h: a change of user ids leaves the capabilities alone.
const SECBIT_NO_SETUID_FIXUP: libc::c_ulong = 1 << 2;
/// linux/capability.h: two words of 32 capabilities each.
const CAPABILITY_VERSION: u32 = 0x2008_0522;

#[repr(C)]
struct CapabilityHeader {
    version: u32,
    pid: i32,
}

#[repr(C)]
#[derive(Clone, Copy, Default)]
struct CapabilityWord {
    effective: u32,
    permitted: u32,
    inheritable: u32,
}

/// The child's buffers for the call's pointer arguments.
struct CallBuffers {
    input: [u8; BUFFER_BYTES],
    output: [u8; BUFFER_BYTES],
}

/// Starts the helper and returns its pid. It writes its report to the given pipe; end of file without a report means that it was
/// killed.
///
/// Must be called from a single-threaded process.
///
/// # Errors
/// clone3(2): EAGAIN if there are too many processes.
pub fn start(call: &Call, reply: BorrowedFd<'_>) -> io::Result<u32> {
    start_as(None, call, reply)
}

/// As [`start`], with this pid if one is given. Fails with EEXIST if it is taken.
pub(crate) fn start_as(pid: Option<u32>, call: &Call, reply: BorrowedFd<'_>) -> io::Result<u32> {
    let mut memory = CallBuffers { input: [0; BUFFER_BYTES], output: [0; BUFFER_BYTES] };
    let (words, caller) = (build_arguments(call, &mut memory), call.caller.clone().unwrap_or_default());
    let pid = super::clone::fork(0, pid)?;
    if pid != 0 {
        return Ok(pid);
    }
    // SAFETY: every pointer argument points into `memory`, which has BUFFER_BYTES for each, and no length is greater: see
    // `build_arguments`.
    let made = become_caller(&caller).and_then(|()| unsafe {
        if call.user().is_some() && matches!(call.kind(), CallKind::Getpriority | CallKind::IoprioGet) {
            // The helper is itself one of the user's processes, and must not have the best priority among them.
            libc::setpriority(libc::PRIO_PROCESS, 0, NICEST);
        }
        native::call(call.kind().number(), words)
    });
    let mut report = [0; HEAD_BYTES + BUFFER_BYTES];
    let length = encode(call, made, &memory.output, &mut report);
    // SAFETY: this is the child; `report` is live, and _exit ends it without running anything of the parent's.
    unsafe {
        libc::write(reply.as_raw_fd(), report.as_ptr().cast(), length);
        libc::_exit(0)
    }
}

/// The arguments for the kernel, with pointers into `memory`.
fn build_arguments(call: &Call, memory: &mut CallBuffers) -> [u64; ARGUMENTS] {
    let mut words = [0; ARGUMENTS];
    for ((word, argument), given) in words.iter_mut().zip(call.kind().shape()).zip(&call.arguments) {
        *word = match (argument, &call.input) {
            (ArgumentRole::Target | ArgumentRole::Number, _) => *given,
            (ArgumentRole::Length, _) => (*given).min(BUFFER_BYTES as u64),
            (ArgumentRole::In(_), Some(input)) => {
                memory.input.iter_mut().zip(input).for_each(|(place, byte)| *place = *byte);
                memory.input.as_ptr() as u64
            }
            (ArgumentRole::Out(_), _) if *given != 0 => memory.output.as_mut_ptr() as u64,
            (ArgumentRole::In(_) | ArgumentRole::Out(_), _) => (*given).min(Call::POINTER),
        };
    }
    words
}

/// Encodes the report and returns its length.
fn encode(
    call: &Call,
    made: Result<i64, i32>,
    output: &[u8; BUFFER_BYTES],
    report: &mut [u8; HEAD_BYTES + BUFFER_BYTES],
) -> usize {
    let (errno, value) = match made {
        Ok(value) => (0, value),
        Err(errno) => (errno as u32, 0),
    };
    let span = call.kind().shape().iter().zip(&call.arguments).find_map(|(argument, given)| match argument {
        ArgumentRole::Out(span) if *given != 0 => Some(*span),
        _ => None,
    });
    let filled = match span {
        Some(span) if errno == 0 => match span {
            BufferSize::Bytes(bytes) => bytes,
            BufferSize::Length => usize::try_from(value).unwrap_or(0),
            BufferSize::Sized => u32::from_ne_bytes([output[0], output[1], output[2], output[3]]) as usize,
        },
        _ => 0,
    };
    let filled = filled.min(MEMORY_MAX);
    report[..4].copy_from_slice(&errno.to_ne_bytes());
    report[4..8].copy_from_slice(&(filled as u32).to_ne_bytes());
    report[8..HEAD_BYTES].copy_from_slice(&value.to_ne_bytes());
    report[HEAD_BYTES..HEAD_BYTES + filled].copy_from_slice(&output[..filled]);
    HEAD_BYTES + filled
}

/// Decodes a report; `None` if it is incomplete.
pub fn decode(report: &[u8]) -> Option<CallResult> {
    let errno = u32::from_ne_bytes(*report.first_chunk()?);
    let length = u32::from_ne_bytes(*report.get(4..)?.first_chunk()?) as usize;
    let value = i64::from_ne_bytes(*report.get(8..)?.first_chunk()?);
    let output = report.get(HEAD_BYTES..HEAD_BYTES.checked_add(length)?)?.to_vec();
    Some(CallResult { errno, value, output })
}

fn checked(result: libc::c_long) -> Result<(), i32> {
    if result < 0 { Err(io::Error::last_os_error().raw_os_error().unwrap_or(libc::EIO)) } else { Ok(()) }
}

/// Assumes the caller's ids and effective capabilities, or fails if the machine or user namespace forbids it. Uses raw system
/// calls in a single-threaded child. Supplementary groups are dropped, since no forwarded call depends on them.
fn become_caller(caller: &CallerCredentials) -> Result<(), i32> {
    // SAFETY: the set is initialised by sigfillset; prctl, setres*id and setgroups of none take plain numbers.
    unsafe {
        let mut all = std::mem::zeroed();
        libc::sigfillset(&raw mut all);
        libc::sigprocmask(libc::SIG_BLOCK, &raw const all, std::ptr::null_mut());
        checked(libc::prctl(libc::PR_SET_SECUREBITS, SECBIT_NO_SETUID_FIXUP, 0, 0, 0).into())?;
        // Errors are ignored: a single-id user namespace forbids setgroups, and has no groups to drop.
        libc::syscall(libc::SYS_setgroups, 0, 0);
        checked(libc::syscall(libc::SYS_setresgid, caller.gid, caller.egid, caller.sgid))?;
        checked(libc::syscall(libc::SYS_setresuid, caller.uid, caller.euid, caller.suid))?;
    }
    set_effective(caller.capabilities)?;
    // SAFETY: takes plain numbers.
    checked(unsafe { libc::prctl(libc::PR_SET_DUMPABLE, 0, 0, 0, 0) }.into())
}

/// Of the permitted capabilities those in `wanted` become effective.
fn set_effective(wanted: u64) -> Result<(), i32> {
    let mut header = CapabilityHeader { version: CAPABILITY_VERSION, pid: 0 };
    let mut words = [CapabilityWord::default(); 2];
    // SAFETY: header and words are live and of the layout that this version has.
    checked(unsafe { libc::syscall(libc::SYS_capget, &raw mut header, words.as_mut_ptr()) })?;
    for (word, wanted) in words.iter_mut().zip([wanted as u32, (wanted >> 32) as u32]) {
        word.effective = word.permitted & wanted;
    }
    // SAFETY: as above; the kernel only reads.
    checked(unsafe { libc::syscall(libc::SYS_capset, &raw const header, words.as_ptr()) })
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::os::fd::AsFd;

    fn call(kind: CallKind, arguments: &[u64], input: Option<Vec<u8>>) -> Call {
        Call { kind: kind as i32, arguments: arguments.to_vec(), input, ..Call::default() }
    }

    #[test]
    fn no_pointer_of_a_message_reaches_the_kernel() {
        let mut memory = CallBuffers { input: [0; BUFFER_BYTES], output: [0; BUFFER_BYTES] };
        let [input, output] = [memory.input.as_ptr() as u64, memory.output.as_ptr() as u64];
        let wild = 0x7fff_0000_0000;
        let words = build_arguments(&call(CallKind::Prlimit, &[9, 7, wild, wild], None), &mut memory);
        assert_eq!(words, [9, 7, Call::POINTER, output, 0]);
        let words = build_arguments(&call(CallKind::Prlimit, &[9, 7, 1, 0], Some(vec![5; 16])), &mut memory);
        assert_eq!((words, memory.input[15], memory.input[16]), ([9, 7, input, 0, 0], 5, 0));
        let words = build_arguments(&call(CallKind::SchedGetaffinity, &[9, u64::MAX, 1], None), &mut memory);
        assert_eq!(words, [9, BUFFER_BYTES as u64, output, 0, 0]);
        let too_long = Some(vec![7; 3 * BUFFER_BYTES]);
        build_arguments(&call(CallKind::SchedSetparam, &[9, 1], too_long), &mut memory);
        assert_eq!(build_arguments(&call(CallKind::None, &[1, 2, 3], None), &mut memory), [0; ARGUMENTS]);
    }

    #[test]
    fn a_deputy_asks_the_kernel_and_says_what_it_said() {
        let me = u64::from(std::process::id());
        // SAFETY: all three take or give plain numbers.
        let (uid, gid, session) = unsafe { (libc::getuid(), libc::getgid(), libc::getsid(0)) };
        let who = CallerCredentials {
            uid,
            euid: uid,
            suid: uid,
            gid,
            egid: gid,
            sgid: gid,
            ..CallerCredentials::default()
        };
        let ask = |kind, arguments: &[u64]| {
            let (report, reply) = rustix::pipe::pipe().unwrap();
            let call = Call { caller: Some(who.clone()), ..call(kind, arguments, None) };
            start(&call, reply.as_fd()).unwrap();
            drop(reply);
            let mut bytes = [0; 64];
            let length = rustix::io::read(&report, &mut bytes[..]).unwrap();
            decode(&bytes[..length])
        };
        if uid != 0 {
            println!("skipped: the securebits of a process are root's");
            return;
        }
        let value = |value: i64| Some(CallResult { value, ..CallResult::default() });
        assert_eq!(ask(CallKind::Getsid, &[me]), value(session.into()));
        assert_eq!(ask(CallKind::Getsid, &[1 << 22]), Some(CallResult::failed(libc::ESRCH as u32)));
        assert_eq!(ask(CallKind::SchedGetparam, &[me, 0]), Some(CallResult::failed(libc::EINVAL as u32)));
        assert_eq!(
            ask(CallKind::SchedGetparam, &[me, 1]),
            Some(CallResult { output: vec![0; 4], ..CallResult::default() })
        );
        assert_eq!(ask(CallKind::SchedSetparam, &[me, 1]), Some(CallResult::failed(libc::EFAULT as u32)));
        let mask = ask(CallKind::SchedGetaffinity, &[me, 1 << 40, 1]).unwrap();
        assert!(
            mask.value >= 8
                && mask.output.len() == mask.value as usize
                && mask.output.iter().any(|b| *b != 0)
        );
    }

    const TEST_UID: u32 = 65_534;

    /// Forks a child that exits with the result of `run`.
    fn child(run: impl FnOnce() -> i32) -> i32 {
        match super::super::clone::fork(0, None).unwrap() {
            // SAFETY: ends the child without running anything of the parent's.
            0 => unsafe { libc::_exit(run()) },
            pid => pid as i32,
        }
    }

    fn end_of(pid: i32) -> i32 {
        let mut status = 0;
        // SAFETY: `status` is live.
        unsafe { libc::waitpid(pid, &raw mut status, 0) };
        libc::WEXITSTATUS(status)
    }

    /// The errno of a user's ptrace(2) attach to a dumpable process that took the same ids through `become_user`.
    fn attach(become_user: impl FnOnce() -> Result<(), i32>) -> i32 {
        let (ready, says) = rustix::pipe::pipe().unwrap();
        let victim = child(|| {
            let became = become_user();
            // SAFETY: plain numbers; the write reads one live byte; pause waits for SIGKILL.
            unsafe {
                libc::prctl(libc::PR_SET_DUMPABLE, 1, 0, 0, 0);
                libc::write(says.as_raw_fd(), [u8::from(became.is_ok())].as_ptr().cast(), 1);
                libc::pause()
            }
        });
        let mut became = [0];
        rustix::io::read(&ready, &mut became[..]).unwrap();
        assert_eq!(became, [1]);
        let attacker = child(|| {
            // SAFETY: plain numbers; ATTACH writes no memory.
            unsafe {
                libc::syscall(libc::SYS_setresgid, TEST_UID, TEST_UID, TEST_UID);
                libc::syscall(libc::SYS_setresuid, TEST_UID, TEST_UID, TEST_UID);
                let result = libc::ptrace(libc::PTRACE_ATTACH, victim, 0, 0);
                if result < 0 { io::Error::last_os_error().raw_os_error().unwrap_or(0) } else { 0 }
            }
        });
        let said = end_of(attacker);
        // SAFETY: plain numbers; it is our child, not waited for yet.
        unsafe { libc::kill(victim, libc::SIGKILL) };
        end_of(victim);
        said
    }

    #[test]
    fn the_user_whose_ids_it_bears_cannot_get_into_a_deputy() {
        // SAFETY: only returns an integer.
        if unsafe { libc::getuid() } != 0 {
            println!("skipped: another user is needed");
            return;
        }
        let [uid, gid] = [TEST_UID; 2];
        let who = CallerCredentials {
            uid,
            euid: uid,
            suid: uid,
            gid,
            egid: gid,
            sgid: gid,
            ..CallerCredentials::default()
        };
        assert_eq!(attach(|| become_caller(&who)), libc::EPERM);
        // Control case: a process that drops its capabilities with its ids can be traced, so the check above can fail.
        let plainly = || {
            // SAFETY: plain numbers.
            unsafe {
                checked(libc::syscall(libc::SYS_setresgid, gid, gid, gid))?;
                checked(libc::syscall(libc::SYS_setresuid, uid, uid, uid))
            }
        };
        assert_eq!(attach(plainly), 0);
    }

    proptest! {
        #[test]
        fn a_report_of_any_bytes_is_understood_or_not(bytes in prop::collection::vec(any::<u8>(), 0..64)) {
            let _ = decode(&bytes);
        }
    }
}
