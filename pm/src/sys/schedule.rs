//! Reading and applying a process's scheduling attributes.
#![allow(unsafe_code)]

use crate::wire::SchedulingAttributes;

/// linux/ioprio.h: the id is a process.
const IOPRIO_WHO_PROCESS: libc::c_int = 1;

impl SchedulingAttributes {
    /// The attributes of process `pid`, in the caller's pid namespace.
    pub fn of(pid: u32) -> SchedulingAttributes {
        let mut param = libc::sched_param { sched_priority: 0 };
        let id = pid.cast_signed();
        // SAFETY: `param` is live; the others take plain numbers.
        let (policy, io_priority) = unsafe {
            libc::sched_getparam(id, &raw mut param);
            (libc::sched_getscheduler(id), libc::syscall(libc::SYS_ioprio_get, IOPRIO_WHO_PROCESS, id))
        };
        // A process that is gone yields the defaults.
        let number = |reply: i64| u32::try_from(reply).unwrap_or(0);
        SchedulingAttributes {
            policy: number(policy.into()),
            priority: number(param.sched_priority.into()),
            io_priority: number(io_priority),
        }
    }

    /// Applies the attributes to this process, as far as this node's root may. Async-signal-safe.
    pub(crate) fn take(&self) {
        let param = libc::sched_param { sched_priority: self.priority.cast_signed() };
        // SAFETY: `param` is live; the others take plain numbers.
        unsafe {
            if self.policy != 0 {
                libc::sched_setscheduler(0, self.policy.cast_signed(), &raw const param);
            }
            if self.io_priority != 0 {
                libc::syscall(libc::SYS_ioprio_set, IOPRIO_WHO_PROCESS, 0, self.io_priority);
            }
        }
    }
}
