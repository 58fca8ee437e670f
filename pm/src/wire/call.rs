//! A system call forwarded to another node: its caller, arguments and result.
//!
//! Calls are numbered independently of the architecture. Each has a signature that marks its arguments as target, integer or
//! buffer. The side that reads the caller's memory (`notify`) and the side that makes the call (`init::credential_helper`) use
//! the same signature.
//!
//! Invariant: a buffer is read once and sent in the message; a pointer is never sent.

#[doc(hidden)]
pub use crate::compat::wire_call::*;

/// Largest input or output buffer. It exceeds what the kernel accepts for any of these calls: a mask of 8,192 processors is 1,024
/// bytes, and the largest `sched_attr` is a page.
pub const MEMORY_MAX: usize = 4_096;

/// Values of setpriority(2)'s first argument for a process group and for a user.
const PRIO_PGRP: i32 = 1;
pub(crate) const PRIO_USER: i32 = 2;
/// Values of ioprio_set(2)'s first argument for a process group and for a user.
const IOPRIO_WHO_PGRP: i32 = 2;
pub(crate) const IOPRIO_WHO_USER: i32 = 3;

/// The credentials that the kernel of the target's node checks the call with.
#[derive(Clone, PartialEq, prost::Message)]
pub struct CallerCredentials {
    /// The caller's pid in the node view (the node's namespaces); 0 if it runs outside.
    #[prost(uint32, tag = "1")]
    pub pid: u32,
    /// Real user id.
    #[prost(uint32, tag = "2")]
    pub uid: u32,
    /// Effective user id.
    #[prost(uint32, tag = "3")]
    pub euid: u32,
    /// Saved user id.
    #[prost(uint32, tag = "4")]
    pub suid: u32,
    /// Real group id.
    #[prost(uint32, tag = "5")]
    pub gid: u32,
    /// Effective group id.
    #[prost(uint32, tag = "6")]
    pub egid: u32,
    /// Saved group id.
    #[prost(uint32, tag = "7")]
    pub sgid: u32,
    /// Effective capabilities, bit n for number n of capability(7); none if its user namespace is not the node's.
    #[prost(fixed64, tag = "8")]
    pub capabilities: u64,
    /// The caller's session id in the node view (the node's namespaces); 0 if the session was created outside.
    #[prost(uint32, tag = "9")]
    pub session: u32,
}

/// The forwarded system calls. getpriority returns the raw system call's value, 1 to 40.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, prost::Enumeration)]
#[repr(i32)]
#[allow(missing_docs)]
pub enum CallKind {
    None = 0,
    Getpgid = 1,
    Getsid = 2,
    Getpriority = 3,
    Setpriority = 4,
    SchedGetaffinity = 5,
    SchedSetaffinity = 6,
    SchedGetscheduler = 7,
    SchedSetscheduler = 8,
    SchedGetparam = 9,
    SchedSetparam = 10,
    SchedGetattr = 11,
    SchedSetattr = 12,
    SchedRrGetInterval = 13,
    Prlimit = 14,
    IoprioGet = 15,
    IoprioSet = 16,
}

/// The role of a system call argument.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ArgumentRole {
    /// The target process, or the group if the first argument selects one.
    Target,
    /// A plain number.
    Number,
    /// The length of the call's buffer in bytes.
    Length,
    /// Points to memory that the kernel reads.
    In(BufferSize),
    /// Points to memory that the kernel fills.
    Out(BufferSize),
}

/// How the size of a buffer argument is determined.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BufferSize {
    /// A fixed number of bytes.
    Bytes(usize),
    /// Given by the `Length` argument; for output, by the call's return value.
    Length,
    /// A structure that begins with its own size, an u32.
    Sized,
}

impl CallKind {
    /// Every kind except `None`.
    pub const ALL: [CallKind; 16] = [
        CallKind::Getpgid,
        CallKind::Getsid,
        CallKind::Getpriority,
        CallKind::Setpriority,
        CallKind::SchedGetaffinity,
        CallKind::SchedSetaffinity,
        CallKind::SchedGetscheduler,
        CallKind::SchedSetscheduler,
        CallKind::SchedGetparam,
        CallKind::SchedSetparam,
        CallKind::SchedGetattr,
        CallKind::SchedSetattr,
        CallKind::SchedRrGetInterval,
        CallKind::Prlimit,
        CallKind::IoprioGet,
        CallKind::IoprioSet,
    ];

    /// The system call number on this architecture; -1 for `None`.
    pub const fn number(self) -> libc::c_long {
        match self {
            CallKind::None => -1,
            CallKind::Getpgid => libc::SYS_getpgid,
            CallKind::Getsid => libc::SYS_getsid,
            CallKind::Getpriority => libc::SYS_getpriority,
            CallKind::Setpriority => libc::SYS_setpriority,
            CallKind::SchedGetaffinity => libc::SYS_sched_getaffinity,
            CallKind::SchedSetaffinity => libc::SYS_sched_setaffinity,
            CallKind::SchedGetscheduler => libc::SYS_sched_getscheduler,
            CallKind::SchedSetscheduler => libc::SYS_sched_setscheduler,
            CallKind::SchedGetparam => libc::SYS_sched_getparam,
            CallKind::SchedSetparam => libc::SYS_sched_setparam,
            CallKind::SchedGetattr => libc::SYS_sched_getattr,
            CallKind::SchedSetattr => libc::SYS_sched_setattr,
            CallKind::SchedRrGetInterval => libc::SYS_sched_rr_get_interval,
            CallKind::Prlimit => libc::SYS_prlimit64,
            CallKind::IoprioGet => libc::SYS_ioprio_get,
            CallKind::IoprioSet => libc::SYS_ioprio_set,
        }
    }

    /// The kind that has this number; `None` for any other call.
    pub fn of_number(number: libc::c_long) -> Option<CallKind> {
        CallKind::ALL.into_iter().find(|kind| kind.number() == number)
    }

    /// The roles of the call's arguments.
    pub const fn shape(self) -> &'static [ArgumentRole] {
        use ArgumentRole::{In, Length, Number, Out, Target};
        const SCHED_PARAM: BufferSize = BufferSize::Bytes(4);
        const RLIMIT: BufferSize = BufferSize::Bytes(16);
        match self {
            CallKind::None => &[],
            CallKind::Getpgid | CallKind::Getsid | CallKind::SchedGetscheduler => &[Target],
            CallKind::Getpriority | CallKind::IoprioGet => &[Number, Target],
            CallKind::Setpriority | CallKind::IoprioSet => &[Number, Target, Number],
            CallKind::SchedGetaffinity => &[Target, Length, Out(BufferSize::Length)],
            CallKind::SchedSetaffinity => &[Target, Length, In(BufferSize::Length)],
            CallKind::SchedSetscheduler => &[Target, Number, In(SCHED_PARAM)],
            CallKind::SchedGetparam => &[Target, Out(SCHED_PARAM)],
            CallKind::SchedSetparam => &[Target, In(SCHED_PARAM)],
            CallKind::SchedGetattr => &[Target, Out(BufferSize::Sized), Length, Number],
            CallKind::SchedSetattr => &[Target, In(BufferSize::Sized), Number],
            // A timespec of 64 bits.
            CallKind::SchedRrGetInterval => &[Target, Out(BufferSize::Bytes(16))],
            CallKind::Prlimit => &[Target, Number, In(RLIMIT), Out(RLIMIT)],
        }
    }

    /// The index of the target argument.
    pub fn target_place(self) -> usize {
        self.shape().iter().position(|argument| *argument == ArgumentRole::Target).unwrap_or(0)
    }
}

/// Identifies a blocked trapped call, so that it is executed once even if a restarted daemon sends it again.
///
/// The kernel numbers a filter's notifications consecutively from a random start, so a node's next incarnation never reuses an id
/// of the last.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct CallId {
    /// The caller's node.
    #[prost(uint32, tag = "1")]
    pub node: u32,
    /// The slot in that node's table of pending calls; unique among blocked calls.
    #[prost(uint32, tag = "2")]
    pub slot: u32,
    /// The kernel's notification id.
    #[prost(fixed64, tag = "3")]
    pub id: u64,
    /// The process group, which distinguishes several requests to one node for the same call.
    #[prost(uint32, tag = "4")]
    pub part: u32,
}

/// A forwarded system call.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Call {
    /// The id for deduplication.
    #[prost(message, optional, tag = "1")]
    pub id: Option<CallId>,
    /// The caller's credentials.
    #[prost(message, optional, tag = "2")]
    pub caller: Option<CallerCredentials>,
    /// A `CallKind`.
    #[prost(enumeration = "CallKind", tag = "3")]
    pub kind: i32,
    /// The arguments in their order. In place of a pointer: 0 for null, else [`Call::POINTER`].
    #[prost(fixed64, repeated, tag = "4")]
    pub arguments: Vec<u64>,
    /// The input buffer. Absent if the pointer is null or unreadable.
    #[prost(bytes = "vec", optional, tag = "5")]
    pub input: Option<Vec<u8>>,
}

impl Call {
    /// Replaces the target process or group.
    pub fn aim(&mut self, target: u32) {
        let place = self.kind().target_place();
        if let Some(word) = self.arguments.get_mut(place) {
            *word = target.into();
        }
    }

    /// Stands for a non-null pointer. If no buffer was read, the kernel receives this value and returns EFAULT at the point where
    /// it natively would.
    pub const POINTER: u64 = 1;

    /// The uid, if the call targets a user's processes; 0 is the caller's real uid.
    pub fn user(&self) -> Option<u32> {
        let names_a_user = match self.kind() {
            CallKind::Getpriority | CallKind::Setpriority => self.int(0) == PRIO_USER,
            CallKind::IoprioGet | CallKind::IoprioSet => self.int(0) == IOPRIO_WHO_USER,
            _ => false,
        };
        names_a_user.then(|| self.int(self.kind().target_place()).cast_unsigned())
    }

    fn int(&self, place: usize) -> i32 {
        self.arguments.get(place).map_or(0, |word| *word as u32 as i32)
    }

    /// The target in kill(2)'s notation: a pid, or a negated group; 0 is the caller's group, or invalid. -1 for a user, whose
    /// processes may be on any node.
    pub fn target(&self) -> i32 {
        let kind = self.kind();
        let target = self.int(kind.target_place());
        match (kind, self.int(0)) {
            _ if self.user().is_some() => -1,
            (CallKind::Getpriority | CallKind::Setpriority, PRIO_PGRP)
            | (CallKind::IoprioGet | CallKind::IoprioSet, IOPRIO_WHO_PGRP) => target.wrapping_neg(),
            _ => target,
        }
    }
}

/// The result of a forwarded call.
#[derive(Clone, PartialEq, prost::Message)]
pub struct CallResult {
    /// 0, or the errno that it failed with.
    #[prost(uint32, tag = "1")]
    pub errno: u32,
    /// The return value on success.
    #[prost(sint64, tag = "2")]
    pub value: i64,
    /// The contents of the output buffer.
    #[prost(bytes = "vec", tag = "3")]
    pub output: Vec<u8>,
}

impl CallResult {
    /// A failure with this errno.
    pub fn failed(errno: u32) -> CallResult {
        CallResult { errno, ..CallResult::default() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use prost::Message;

    #[test]
    fn every_kind_has_a_number_a_target_and_at_most_one_memory_each_way() {
        for kind in CallKind::ALL {
            assert_eq!(CallKind::of_number(kind.number()), Some(kind));
            assert_eq!(CallKind::try_from(kind as i32), Ok(kind));
            let count = |is: fn(&ArgumentRole) -> bool| kind.shape().iter().filter(|a| is(a)).count();
            assert_eq!(count(|a| *a == ArgumentRole::Target), 1, "{kind:?}");
            assert!(count(|a| matches!(a, ArgumentRole::In(_))) <= 1, "{kind:?}");
            assert!(count(|a| matches!(a, ArgumentRole::Out(_))) <= 1, "{kind:?}");
            let spans = kind.shape().iter().any(|a| {
                matches!(a, ArgumentRole::In(BufferSize::Length) | ArgumentRole::Out(BufferSize::Length))
            });
            assert!(!spans || kind.shape().contains(&ArgumentRole::Length), "{kind:?}");
        }
        assert_eq!(CallKind::of_number(libc::SYS_getpid), None);
        assert_eq!(CallKind::of_number(-1), None);
    }

    #[test]
    fn a_group_is_named_as_kill_names_it() {
        let call = |kind: CallKind, arguments: &[u64]| {
            Call { kind: kind as i32, arguments: arguments.to_vec(), ..Call::default() }.target()
        };
        assert_eq!(call(CallKind::Getpriority, &[0, 2060]), 2060);
        assert_eq!(call(CallKind::Setpriority, &[1, 2060, 5]), -2060);
        assert_eq!(call(CallKind::IoprioSet, &[2, 2060, 5]), -2060);
        assert_eq!(call(CallKind::IoprioGet, &[1, 2060]), 2060);
        assert_eq!(call(CallKind::Getsid, &[(7 << 32) + 2060]), 2060);
        assert_eq!(call(CallKind::Getsid, &[]), 0);
        assert_eq!(call(CallKind::None, &[5]), 5);
    }

    proptest! {
        #[test]
        fn no_bytes_make_a_call_panic(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
            if let Ok(call) = Call::decode(&bytes[..]) {
                let _ = (call.target(), call.kind().shape());
            }
            let _ = CallResult::decode(&bytes[..]);
        }
    }
}
