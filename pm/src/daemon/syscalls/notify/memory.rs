//! Reads and writes a trapped call's buffers in the caller's memory.
//!
//! Invariant: each buffer is read once, because the caller may change it at any time. After opening the memory, check that the
//! call is still blocked: only that proves that the file is the caller's. It remains so even if the pid is reused.

use crate::wire::call::{ArgumentRole, BufferSize, Call, MEMORY_MAX};
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

/// si_code of tgkill(2), which a sender may not forge.
const SI_TKILL: i32 = -6;

/// The memory of a caller.
#[derive(Debug)]
pub(super) struct CallerMemory {
    file: File,
}

impl CallerMemory {
    /// Opens the memory of thread `id`, in this daemon's pid namespace.
    ///
    /// # Errors
    /// The thread is gone, or access is denied.
    pub(super) fn open(id: u32) -> io::Result<CallerMemory> {
        let file = File::options().read(true).write(true).open(format!("/proc/{id}/mem"))?;
        Ok(CallerMemory { file })
    }

    /// Reads up to `length` bytes at `address`, as far as memory is mapped.
    fn read(&self, address: u64, length: usize) -> Option<Vec<u8>> {
        let mut bytes = vec![0; length];
        let read = self.file.read_at(&mut bytes, address).ok().filter(|read| *read > 0 || length == 0)?;
        bytes.truncate(read);
        Some(bytes)
    }

    /// Reads the call's input buffer and replaces its pointers with markers. Returns the address of the output buffer, or 0.
    pub(super) fn take_pointers(memory: Option<&CallerMemory>, call: &mut Call) -> u64 {
        let shape = call.kind().shape();
        let length = shape.iter().position(|argument| *argument == ArgumentRole::Length);
        let length = length.map_or(0, |place| usize::try_from(call.arguments[place]).unwrap_or(usize::MAX));
        let mut filled = 0;
        for (argument, word) in shape.iter().zip(&mut call.arguments) {
            match argument {
                ArgumentRole::In(span) => {
                    let read = memory.filter(|_| *word != 0).and_then(|memory| match span {
                        BufferSize::Bytes(bytes) => {
                            memory.read(*word, *bytes).filter(|read| read.len() == *bytes)
                        }
                        BufferSize::Length => memory.read(*word, length.min(MEMORY_MAX)),
                        BufferSize::Sized => {
                            memory.read(*word, MEMORY_MAX).filter(|read| read.len() >= size_of::<u32>())
                        }
                    });
                    call.input = read;
                }
                ArgumentRole::Out(_) => filled = *word,
                ArgumentRole::Target | ArgumentRole::Number | ArgumentRole::Length => continue,
            }
            *word = (*word).min(Call::POINTER);
        }
        filled
    }

    /// Writes `bytes` at `address`; false if it is unmapped.
    pub(super) fn fill(&self, address: u64, bytes: &[u8]) -> bool {
        self.file.write_all_at(bytes, address).is_ok()
    }
}

/// True if `call` has a non-null pointer argument.
pub(super) fn has_pointers(call: &Call) -> bool {
    let points = |(argument, word): (&ArgumentRole, &u64)| {
        matches!(argument, ArgumentRole::In(_) | ArgumentRole::Out(_)) && *word != 0
    };
    call.kind().shape().iter().zip(&call.arguments).any(points)
}

/// The relevant fields of a caller's siginfo_t.
#[derive(Clone, Copy, Debug)]
pub(super) struct QueuedInfo {
    pub(super) code: i32,
    pub(super) value: u64,
}

impl QueuedInfo {
    /// Reads the siginfo at `address`; `None` if it is unreadable.
    pub(super) fn read(memory: &CallerMemory, address: u64) -> Option<QueuedInfo> {
        // si_signo, si_errno, si_code, padding, si_pid, si_uid: an int each; then si_value.
        let head = memory.read(address, 32)?;
        let code = i32::from_ne_bytes(*head.get(8..)?.first_chunk()?);
        Some(QueuedInfo { code, value: u64::from_ne_bytes(*head.get(24..)?.first_chunk()?) })
    }

    /// True unless the siginfo claims that the kernel, or tgkill(2), sent the signal, which a sender may not forge.
    pub(super) fn may_be_claimed(self) -> bool {
        self.code < 0 && self.code != SI_TKILL
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::call::CallKind;

    #[test]
    fn a_siginfo_cannot_claim_to_come_from_the_kernel() {
        let memory = CallerMemory::open(std::process::id()).unwrap();
        for (code, allowed) in [(-1, true), (0, false), (0x80, false), (SI_TKILL, false)] {
            let info: [i32; 8] = [34, 0, code, 0, 1, 0, 77, 0];
            let queued = QueuedInfo::read(&memory, info.as_ptr() as u64).unwrap();
            assert_eq!(queued.may_be_claimed(), allowed, "{code}");
            assert_eq!(queued.value.to_ne_bytes()[..4], 77i32.to_ne_bytes());
        }
        assert!(QueuedInfo::read(&memory, 8).is_none(), "nothing is mapped there");
    }

    #[test]
    fn what_a_call_points_to_is_taken_out_of_it_once() {
        let memory = CallerMemory::open(std::process::id()).unwrap();
        let (limits, old) = ([7u64, 8], [0u64; 2]);
        let call = |kind: CallKind, arguments: &[u64]| {
            let mut call = Call { kind: kind as i32, arguments: arguments.to_vec(), ..Call::default() };
            let pointers = has_pointers(&call);
            let filled = CallerMemory::take_pointers(Some(&memory), &mut call);
            (call.arguments, call.input, filled, pointers)
        };
        let [new, out] = [limits.as_ptr() as u64, old.as_ptr() as u64];
        let bytes: Vec<u8> = limits.iter().flat_map(|limit| limit.to_ne_bytes()).collect();
        assert_eq!(call(CallKind::Prlimit, &[5, 7, new, out]), (vec![5, 7, 1, 1], Some(bytes), out, true));
        assert_eq!(call(CallKind::Prlimit, &[5, 7, 0, 0]), (vec![5, 7, 0, 0], None, 0, false));
        assert_eq!(
            call(CallKind::Prlimit, &[5, 7, 8, 0]),
            (vec![5, 7, 1, 0], None, 0, true),
            "nothing is mapped there"
        );
        let mask = call(CallKind::SchedSetaffinity, &[5, 2, new]);
        assert_eq!((mask.0, mask.1.map(|read| read.len())), (vec![5, 2, 1], Some(2)));
        assert!(memory.fill(out, &9u64.to_ne_bytes()) && !memory.fill(8, &[1]));
        assert_eq!(std::hint::black_box(&old)[0], 9);
    }
}
