//! A process's cluster rights, which its descendants on every node inherit and can never increase.
//!
//! They are stored in the hard limit of `RLIMIT_LOCKS`, unused since Linux 2.4.25. That limit survives fork, exec and changes of
//! user, travels with a task to other nodes, and can only be lowered without CAP_SYS_RESOURCE. The rights are therefore ordered:
//! dropping one drops all above it.
//!
//! ```text
//!  hard limit   migrate   rfork   cluster
//!  3 and more      x        x        x        the default
//!  2                        x        x
//!  1                                 x
//!  0                                          as if its node were alone
//! ```

use crate::sys::limits;

#[doc(hidden)]
pub use crate::compat::rights::*;

/// The resource that keeps the rights.
const RESOURCE: u32 = libc::RLIMIT_LOCKS;

/// One right. A larger one includes the smaller ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Right {
    /// To see remote processes and address them by pid.
    Cluster = 1,
    /// The right to start processes on other nodes.
    Rfork = 2,
    /// The right to be moved to another node.
    Migrate = 3,
}

impl Right {
    /// All rights, the smallest first.
    pub const ALL: [Right; 3] = [Right::Cluster, Right::Rfork, Right::Migrate];

    /// The right's name on the command line.
    pub fn name(self) -> &'static str {
        match self {
            Right::Cluster => "cluster",
            Right::Rfork => "rfork",
            Right::Migrate => "migrate",
        }
    }
}

/// The rights of one process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Rights(u64);

impl Rights {
    /// Every right.
    pub const ALL: Rights = Rights(u64::MAX);

    /// From the hard limit that keeps them, as getrlimit(2) gives it; `u64::MAX` is infinity.
    pub fn from_limit(hard: u64) -> Rights {
        Rights(hard)
    }

    /// The rights of a process in the caller's pid namespace; `None` if it is gone.
    pub fn of(pid: u32) -> Option<Rights> {
        limits::hard(pid, RESOURCE).map(Rights)
    }

    /// True if these rights include `right`.
    pub fn include(self, right: Right) -> bool {
        self.0 >= right as u64
    }

    /// The rights that remain after dropping `right`, which are the smaller ones.
    #[must_use]
    pub fn without(self, right: Right) -> Rights {
        Rights(self.0.min(right as u64 - 1))
    }

    /// Gives this process these rights, and with it all that it starts from now on.
    ///
    /// # Errors
    /// EPERM: the process would gain rights, and lacks CAP_SYS_RESOURCE.
    pub fn take_on(self) -> std::io::Result<()> {
        let limit = (self.0 != u64::MAX).then_some(self.0);
        let limit = rustix::process::Rlimit { current: limit, maximum: limit };
        Ok(rustix::process::setrlimit(rustix::process::Resource::Locks, limit)?)
    }
}

/// The hard limits of `RLIMIT_RTTIME` that mark the processes of supervised services. Batch jobs use the next higher bit.
#[doc(hidden)]
pub const SERVICE_MARKS: std::ops::Range<u64> = 1 << 61..1 << 62;

/// True if a process belongs to a supervised service. On another node, it or its children could outlive their instance.
#[doc(hidden)]
pub fn is_of_service(pid: u32) -> bool {
    limits::hard(pid, libc::RLIMIT_RTTIME).is_some_and(|hard| SERVICE_MARKS.contains(&hard))
}

/// Whether load levelling may move a process. The soft limit of the same resource keeps it, so children inherit it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MovePolicy {
    /// The process moves only on request.
    Manual,
    /// Load levelling may move the process.
    Levelled,
    /// The process never moves.
    Pinned,
}

impl MovePolicy {
    const LEVELLED: u64 = 0x5353_0001;
    const PINNED: u64 = 0x5353_0002;

    /// Decodes the placement from the soft limit of `RLIMIT_LOCKS`.
    pub fn from_limit(soft: u64) -> MovePolicy {
        match soft {
            MovePolicy::LEVELLED => MovePolicy::Levelled,
            MovePolicy::PINNED => MovePolicy::Pinned,
            _ => MovePolicy::Manual,
        }
    }

    /// From the text of `/proc/PID/limits`; a process without the right to migrate counts as pinned.
    pub fn in_limits(text: &str) -> MovePolicy {
        match limits::in_text(text).iter().find(|limit| limit.resource == RESOURCE) {
            Some(limit) if Rights(limit.hard).include(Right::Migrate) => MovePolicy::from_limit(limit.soft),
            _ => MovePolicy::Pinned,
        }
    }

    /// Opts a process into load levelling by changing `limit`, if that is its `RLIMIT_LOCKS`.
    pub(crate) fn opt_in(limit: &mut crate::wire::ResourceLimit) {
        if limit.resource == RESOURCE && limit.hard >= MovePolicy::LEVELLED {
            limit.soft = MovePolicy::LEVELLED;
        }
    }

    /// Sets the placement of a process anywhere in the cluster, or of this one if `pid` is 0. Works only in a node view.
    ///
    /// # Errors
    /// As prlimit(2); EINVAL if the process lacks the right to migrate.
    pub fn set(self, pid: u32) -> std::io::Result<()> {
        let hard = crate::sys::inject::swap_limit(pid, RESOURCE, None)?[1];
        let soft = match self {
            MovePolicy::Manual => hard,
            MovePolicy::Levelled => MovePolicy::LEVELLED,
            MovePolicy::Pinned => MovePolicy::PINNED,
        };
        crate::sys::inject::swap_limit(pid, RESOURCE, Some([soft, hard])).map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lower_limit_never_holds_a_right_that_a_higher_one_lacks() {
        for limit in 0..5 {
            for right in Right::ALL {
                assert!(Rights(limit + 1).include(right) || !Rights(limit).include(right));
                assert!(!Rights(limit).without(right).include(right));
            }
        }
        assert!(Rights::ALL.include(Right::Migrate) && !Rights(0).include(Right::Cluster));
    }

    #[test]
    fn the_rights_of_a_process_are_read_and_inherited() {
        assert!(Rights::of(std::process::id()).unwrap().include(Right::Cluster));
        let mut child = std::process::Command::new("prlimit");
        let child = child.args(["--locks=1", "sleep", "100"]).spawn();
        let Ok(mut child) = child else { return println!("skipped: there is no prlimit(1)") };
        while Rights::of(child.id()).is_some_and(|rights| rights != Rights(1)) {
            std::thread::yield_now();
        }
        let rights = Rights::of(child.id());
        child.kill().unwrap();
        child.wait().unwrap();
        assert_eq!(rights, Some(Rights(1)));
    }
}
