//! Which system call a request belongs to.

use crate::mount::{ProcessAccess, processes};
use fuse::ThreadCall;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SystemCall {
    Open,
    /// With `O_NOFOLLOW`.
    OpenNoLink,
    /// connect(2), or sending to an address.
    Connect,
    /// Also any call from outside the node view.
    Other,
    Unknown,
}

impl SystemCall {
    pub async fn of(processes: &dyn ProcessAccess, thread: u32) -> SystemCall {
        if thread == 0 {
            return SystemCall::Other;
        }
        SystemCall::classify(processes::system_call(processes, thread).await).unwrap_or(SystemCall::Unknown)
    }

    fn classify(call: ThreadCall) -> Option<SystemCall> {
        let (number, arguments) = match call {
            ThreadCall::Known { number, arguments } => (number, arguments),
            ThreadCall::Outside => return Some(SystemCall::Other),
            ThreadCall::Running | ThreadCall::Gone | ThreadCall::Unknown => return None,
        };
        let open = |flags_at: usize| {
            Some(match arguments[flags_at] as i32 & (libc::O_PATH | libc::O_NOFOLLOW) {
                0 => SystemCall::Open,
                libc::O_NOFOLLOW => SystemCall::OpenNoLink,
                _ => SystemCall::Other,
            })
        };
        match number {
            #[cfg(target_arch = "x86_64")]
            libc::SYS_open => open(1),
            #[cfg(target_arch = "x86_64")]
            libc::SYS_creat => Some(SystemCall::Open),
            libc::SYS_openat => open(2),
            libc::SYS_openat2 => Some(SystemCall::Open),
            libc::SYS_connect | libc::SYS_sendto | libc::SYS_sendmsg | libc::SYS_sendmmsg => {
                Some(SystemCall::Connect)
            }
            libc::SYS_io_uring_enter => None,
            _ => Some(SystemCall::Other),
        }
    }

    pub fn is_open(self) -> bool {
        matches!(self, SystemCall::Open | SystemCall::OpenNoLink)
    }

    pub fn may_connect(self) -> bool {
        matches!(self, SystemCall::Connect | SystemCall::Unknown)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    proptest::proptest! {
        #[test]
        fn every_open_counts_except_of_a_path(flags: i32, other: u64) {
            let text = format!("{} {other:#x} {other:#x} {flags:#x} {other:#x} 0x0 0x0\n", libc::SYS_openat);
            assert_eq!(SystemCall::classify(ThreadCall::parse(&text)).is_some_and(SystemCall::is_open), flags & libc::O_PATH == 0);
        }
    }
}
