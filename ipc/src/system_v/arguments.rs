//! The arguments of System V calls, and the sizes of what they point to. Pure.

use super::wire::{Function, Kind, SystemCall};
use forwarder::extension::Credentials;
use rustix::io::{Errno, Result};

pub const MESSAGE_BYTES_MAX: u64 = 1 << 20;
/// In one set, and operations in one call.
pub const SEMAPHORES_MAX: u64 = 65_536;
pub const MSG_TYPE_BYTES: usize = 8;
pub const TIMEOUT_BYTES: usize = 16;
pub const SEM_STAT_ANY: i32 = 20;
pub const SHM_STAT_ANY: i32 = 15;
const SHM_STAT: i32 = 13;
const SHM_INFO: i32 = 14;
/// Of `shm_info`.
const SHM_INFO_BYTES: usize = 48;
const MSG_STAT_ANY: i32 = 13;
const MSG_COPY: i32 = 0o40_000;
const OPERATION_BYTES: usize = size_of::<libc::sembuf>();
const QUEUE_STAT_BYTES: usize = size_of::<libc::msqid_ds>();
const SET_STAT_BYTES: usize = size_of::<libc::semid_ds>();
/// The 8-byte words of `semid_ds` that travel: the permissions, two times and the count.
const SET_STAT_WORDS: [usize; 9] =
    if cfg!(target_arch = "x86_64") { [0, 1, 2, 3, 4, 5, 6, 8, 10] } else { [0, 1, 2, 3, 4, 5, 6, 7, 8] };

/// `sem_nsems` of a portable `semid_ds`.
pub fn semaphores_in(stat: &[u8]) -> u64 {
    stat.last_chunk().copied().map_or(0, u64::from_le_bytes)
}

/// Addresses in the caller.
#[derive(Clone, Copy)]
pub struct Pointers {
    pub buffer: u64,
    pub timeout: u64,
}

impl SystemCall {
    /// All but the memory and the caller. `None` for a call that takes no id.
    pub fn from_registers(number: libc::c_long, args: [u64; 6]) -> Option<(SystemCall, Pointers)> {
        let (function, buffer, count, selector, command) = match number {
            libc::SYS_msgsnd => (Function::Msgsnd, args[1], args[2], 0, args[3]),
            libc::SYS_msgrcv => (Function::Msgrcv, args[1], args[2], args[3], args[4]),
            libc::SYS_msgctl => (Function::Msgctl, args[2], 0, 0, args[1]),
            libc::SYS_semop | libc::SYS_semtimedop => {
                (Function::Semop, args[1], u64::from(args[2] as u32), 0, 0)
            }
            libc::SYS_semctl => (Function::Semctl, args[3], 0, args[1], args[2]),
            libc::SYS_shmat => (Function::Shmat, args[1], 0, 0, args[2]),
            libc::SYS_shmctl => (Function::Shmctl, args[2], 0, 0, args[1]),
            _ => return None,
        };
        let call = SystemCall {
            function: function.into(),
            id: args[0] as i32,
            count,
            selector: selector.cast_signed(),
            command: command as i32,
            value: buffer as i32,
            ..SystemCall::default()
        };
        Some((call, Pointers { buffer, timeout: if number == libc::SYS_semtimedop { args[3] } else { 0 } }))
    }

    /// A command that takes no input.
    pub fn control(kind: Kind, id: i32, command: i32) -> SystemCall {
        let function = match kind {
            Kind::Queue => Function::Msgctl,
            Kind::Semaphores => Function::Semctl,
            Kind::Memory => Function::Shmctl,
        };
        SystemCall {
            function: function.into(),
            id,
            command,
            input: Some(Vec::new()),
            ..SystemCall::default()
        }
    }

    /// Asks for the highest index in use.
    pub fn info(kind: Kind) -> SystemCall {
        let command = match kind {
            Kind::Queue => libc::MSG_INFO,
            Kind::Semaphores => libc::SEM_INFO,
            Kind::Memory => SHM_INFO,
        };
        SystemCall::control(kind, 0, command)
    }

    pub fn kind(&self) -> Kind {
        match self.function() {
            Function::Msgsnd | Function::Msgrcv | Function::Msgctl => Kind::Queue,
            Function::Semop | Function::Semctl => Kind::Semaphores,
            Function::Shmat | Function::Shmdt | Function::Shmctl => Kind::Memory,
        }
    }

    pub fn is_info(&self) -> bool {
        let info = SystemCall::info(self.kind());
        (self.function, self.command) == (info.function, info.command)
    }

    pub fn takes_segment_index(&self) -> bool {
        self.function() == Function::Shmctl && matches!(self.command, SHM_STAT | SHM_STAT_ANY)
    }

    /// Whether it may concern a cluster-wide segment.
    pub fn names_segment(&self) -> bool {
        let ignores_id =
            self.is_info() || (self.function(), self.command) == (Function::Shmctl, libc::IPC_INFO);
        self.kind() == Kind::Memory && self.id > 0 && self.id & pm::system_v::SEGMENT_MARK != 0 && !ignores_id
    }

    pub fn covers_all_semaphores(&self) -> bool {
        self.function() == Function::Semctl && matches!(self.command, libc::GETALL | libc::SETALL)
    }

    /// A message that is to be truncated travels whole, so that it can be put back. Returns the room that the caller has.
    pub fn widen_receive(&mut self) -> u64 {
        let room = self.count;
        let truncates = self.command & (libc::MSG_NOERROR | MSG_COPY) == libc::MSG_NOERROR;
        if room.cast_signed() >= 0 && (truncates || room > MESSAGE_BYTES_MAX) {
            self.count = MESSAGE_BYTES_MAX;
            if room > MESSAGE_BYTES_MAX {
                self.command &= !libc::MSG_NOERROR;
            }
        }
        room
    }

    /// How many bytes the kernel reads, and at most writes.
    pub fn buffer_bytes(&self) -> Result<(usize, usize)> {
        use Function::{Msgctl, Msgrcv, Msgsnd, Semctl, Semop, Shmctl};
        let count = self.count as usize;
        Ok(match (self.function(), self.command) {
            (Msgsnd | Msgrcv, _) if self.count > MESSAGE_BYTES_MAX => return Err(Errno::INVAL),
            (Semop | Semctl, _) if self.count > SEMAPHORES_MAX => return Err(Errno::TOOBIG),
            (Msgsnd, _) => (MSG_TYPE_BYTES + count, 0),
            (Msgrcv, _) => (0, MSG_TYPE_BYTES + count),
            (Semop, _) => (OPERATION_BYTES * count, 0),
            (Msgctl, libc::IPC_SET) => (QUEUE_STAT_BYTES, 0),
            (Msgctl, libc::IPC_STAT | libc::MSG_STAT | MSG_STAT_ANY) => (0, QUEUE_STAT_BYTES),
            (Msgctl, libc::IPC_INFO | libc::MSG_INFO) => (0, size_of::<libc::msginfo>()),
            (Semctl, libc::IPC_SET) => (SET_STAT_BYTES, 0),
            (Semctl, libc::IPC_STAT | libc::SEM_STAT | SEM_STAT_ANY) => (0, SET_STAT_BYTES),
            (Semctl, libc::IPC_INFO | libc::SEM_INFO) => (0, size_of::<libc::seminfo>()),
            (Semctl, libc::SETALL) => (2 * count, 0),
            (Semctl, libc::GETALL) => (0, 2 * count),
            (Shmctl, libc::IPC_SET) => (size_of::<libc::shmid_ds>(), 0),
            (Shmctl, libc::IPC_STAT | SHM_STAT | SHM_STAT_ANY) => (0, size_of::<libc::shmid_ds>()),
            (Shmctl, SHM_INFO) => (0, SHM_INFO_BYTES),
            (Semctl, libc::GETPID | libc::GETVAL | libc::GETNCNT | libc::GETZCNT | libc::SETVAL)
            | (Shmctl, libc::SHM_LOCK | libc::SHM_UNLOCK)
            | (_, libc::IPC_RMID) => (0, 0),
            _ => return Err(Errno::INVAL),
        })
    }

    fn returns_set_stat(&self) -> bool {
        self.function() == Function::Semctl
            && matches!(self.command, libc::IPC_STAT | libc::SEM_STAT | SEM_STAT_ANY)
    }

    pub fn portable(&self, output: &[u8]) -> Vec<u8> {
        if self.returns_set_stat() {
            SET_STAT_WORDS.map(|word| &output[8 * word..][..8]).concat()
        } else {
            output.to_vec()
        }
    }

    pub fn native(&self, output: &[u8]) -> Vec<u8> {
        if !self.returns_set_stat() {
            return output.to_vec();
        }
        let mut stat = vec![0; SET_STAT_BYTES];
        for (word, bytes) in SET_STAT_WORDS.into_iter().zip(output.as_chunks::<8>().0) {
            stat[8 * word..][..8].copy_from_slice(bytes);
        }
        stat
    }

    /// Each `sembuf`: index, change and flags.
    pub fn operations(&self) -> impl DoubleEndedIterator<Item = [i16; 3]> {
        let input = self.input.as_deref().filter(|_| self.function() == Function::Semop).unwrap_or_default();
        let operations = input.as_chunks::<OPERATION_BYTES>().0.iter();
        operations.map(|bytes| [0, 2, 4].map(|at| i16::from_le_bytes([bytes[at], bytes[at + 1]])))
    }

    pub fn takes_message(&self) -> bool {
        self.function() == Function::Msgrcv && self.command & MSG_COPY == 0
    }

    pub fn returns_pids(&self) -> bool {
        matches!(
            (self.function(), self.command),
            (Function::Msgctl, libc::IPC_STAT | libc::MSG_STAT | MSG_STAT_ANY)
                | (Function::Semctl, libc::GETPID)
        )
    }

    pub fn has_undo(&self) -> bool {
        self.operations().any(|[.., flags]| i32::from(flags) & libc::SEM_UNDO != 0)
    }

    /// The call with IPC_NOWAIT, if any thread can make it.
    pub fn without_waiting(&self) -> Option<SystemCall> {
        match self.function() {
            Function::Semop if self.input.is_some() && !self.has_undo() => {
                let operations = self
                    .operations()
                    .flat_map(|[index, change, flags]| [index, change, flags | libc::IPC_NOWAIT as i16]);
                Some(SystemCall {
                    input: Some(operations.flat_map(i16::to_le_bytes).collect()),
                    ..self.clone()
                })
            }
            Function::Msgsnd | Function::Msgrcv if self.command & MSG_COPY == 0 => {
                Some(SystemCall { command: self.command | libc::IPC_NOWAIT, ..self.clone() })
            }
            _ => None,
        }
    }

    /// The call that returns what this one has taken for a caller that died before it learnt of it.
    pub fn giving_back(&self, output: &[u8]) -> Option<SystemCall> {
        let (function, count, input) = if self.takes_message() {
            (Function::Msgsnd, output.len().checked_sub(MSG_TYPE_BYTES)?, output.to_vec())
        } else {
            let lasting = || {
                self.operations()
                    .filter(|[_, change, flags]| *change != 0 && i32::from(*flags) & libc::SEM_UNDO == 0)
            };
            self.operations().find(|[_, change, _]| *change <= 0).and(lasting().next())?;
            let inverse = lasting()
                .rev()
                .flat_map(|[index, change, _]| [index, change.saturating_neg(), libc::IPC_NOWAIT as i16]);
            (Function::Semop, lasting().count(), inverse.flat_map(i16::to_le_bytes).collect())
        };
        // A receiver need not have the permission to send.
        let caller = Credentials { capabilities: u64::MAX, ..self.caller.clone() };
        let (function, count) = (function.into(), count as u64);
        Some(SystemCall { function, id: self.id, count, input: Some(input), caller, ..SystemCall::default() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_a_wait_has_changed_for_good_is_given_back() {
        let inverse = |operations: &[[i16; 3]]| {
            let input = Some(operations.concat().into_iter().flat_map(i16::to_le_bytes).collect());
            let call = SystemCall { function: Function::Semop.into(), input, ..SystemCall::default() };
            call.giving_back(&[])
                .map(|back| Vec::from_iter(back.operations().map(|[index, change, _]| (index, change))))
        };
        assert_eq!(inverse(&[[0, -2, 0], [1, 1, 0]]), Some(vec![(1, -1), (0, 2)]));
        assert_eq!(inverse(&[[0, 0, 0], [0, 1, 0]]), Some(vec![(0, -1)]));
        assert_eq!(inverse(&[[0, 1, 0]]), None);
        assert_eq!(inverse(&[[0, -1, libc::SEM_UNDO as i16]]), None);
    }

    proptest::proptest! {
        #[test]
        fn no_argument_asks_for_a_larger_buffer_than_a_message(function in 0..8, count: u64, shift in 0..64, command in 0..24) {
            let call = SystemCall { function, count: count >> shift, command, ..SystemCall::default() };
            let (input, output) = call.buffer_bytes().unwrap_or_default();
            assert!(input.max(output) <= MSG_TYPE_BYTES + MESSAGE_BYTES_MAX as usize);
        }
    }
}
