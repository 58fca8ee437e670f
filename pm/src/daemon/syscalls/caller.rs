//! The identity of a process in the node view (the node's namespaces), read from outside through /proc/PID/status.
//!
//! ```text
//!  NStgid: 4711  16400  12      in the daemons' pid namespace, in the view, in a container inside the view
//! ```

use crate::rights::{Right, Rights};
use crate::sys::kernel_file::read_text;
use crate::wire::{Credentials, call};
use base::status::{fields, ids, mask};
use std::path::PathBuf;
use std::sync::OnceLock;

#[doc(hidden)]
pub use crate::compat::control_caller::*;

/// CAP_KILL, capability(7).
const CAP_KILL: u32 = 5;

/// A process as its status file describes it.
#[derive(Clone, Debug, PartialEq)]
pub struct CallerStatus {
    /// True if its pids are not cluster pids: it is in a nested pid namespace, or lacks the right to see the cluster.
    pub nested: bool,
    /// The caller's process group in the view; 0 if the group was created outside.
    pub group: u32,
    /// The caller's credentials, as forwarded to other nodes.
    pub who: call::CallerCredentials,
    /// PR_SET_NO_NEW_PRIVS is set.
    pub no_new_privs: bool,
    /// The caller's capability bounding set.
    pub bounding: u64,
}

impl CallerStatus {
    /// Reads the status of thread or process `id`, numbered as this daemon's own pid namespace does. `None`: it is gone.
    pub fn read(id: u32) -> Option<CallerStatus> {
        let mut caller = CallerStatus::parse(&read_text(format!("/proc/{id}/status")).ok()?)?;
        caller.nested |= Rights::of(id).is_some_and(|rights| !rights.include(Right::Cluster));
        // A capability counts only where the user namespace is the daemon's own.
        let namespace = |of: &str| std::fs::read_link(format!("/proc/{of}/ns/user")).ok();
        static OWN: OnceLock<Option<PathBuf>> = OnceLock::new();
        let own = OWN.get_or_init(|| namespace("self"));
        if caller.who.capabilities != 0 && namespace(&id.to_string()) != *own {
            caller.who.capabilities = 0;
        }
        Some(caller)
    }

    /// Parses a status file in one pass, since every trapped call waits for this.
    pub fn parse(status: &str) -> Option<CallerStatus> {
        let names = ["Uid", "Gid", "NStgid", "NSpgid", "NSsid", "CapEff", "CapBnd", "NoNewPrivs"];
        let [uids, gids, pids, groups, sessions, capabilities, bounding, no_new_privs] =
            fields(status, names);
        let (capabilities, bounding) = (mask(capabilities)?, mask(bounding).unwrap_or(u64::MAX));
        let three = |value: &str| {
            let mut ids = ids(value);
            Some([ids.next()?, ids.next()?, ids.next()?])
        };
        let ([uid, euid, suid], [gid, egid, sgid]) = (three(uids)?, three(gids)?);
        let [pid, group, session] = [pids, groups, sessions].map(|value| ids(value).nth(1).unwrap_or(0));
        let (nested, no_new_privs) = (ids(pids).count().checked_sub(1)? > 1, no_new_privs == "1");
        let who = call::CallerCredentials { pid, uid, euid, suid, gid, egid, sgid, capabilities, session };
        Some(CallerStatus { nested, group, who, no_new_privs, bounding })
    }

    /// The caller's pid in the view; `None` if it runs outside.
    pub fn pid(&self) -> Option<u32> {
        (self.who.pid != 0).then_some(self.who.pid)
    }

    /// True if the caller holds CAP_KILL in the daemon's user namespace.
    pub fn may_kill(&self) -> bool {
        self.who.capabilities >> CAP_KILL & 1 == 1
    }
}

/// The credentials that a client's tasks get: those of its socket's other end.
pub fn credentials(uid: u32, gid: u32, groups: Vec<u32>) -> Credentials {
    Credentials { uid, gid, groups }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const STATUS: &str = "Name:\tbash\nTgid:\t4711\nUid:\t1000\t1001\t1002\t1003\nGid:\t1\t2\t3\t4\n\
                          NStgid:\t4711\t16400\nNSpid:\t4712\t16401\nNSpgid:\t4005\t16395\nNSsid:\t4000\t16390\n\
                          CapEff:\t0000000000000020\n";

    #[test]
    fn a_status_is_understood() {
        let who = call::CallerCredentials {
            pid: 16400,
            uid: 1000,
            euid: 1001,
            suid: 1002,
            gid: 1,
            egid: 2,
            sgid: 3,
            capabilities: 0x20,
            session: 16390,
        };
        let caller = CallerStatus::parse(STATUS).unwrap();
        assert_eq!(
            caller,
            CallerStatus { nested: false, group: 16395, who, no_new_privs: false, bounding: u64::MAX }
        );
        assert!(caller.may_kill());
        let outside = CallerStatus::parse(&STATUS.replace("4711\t16400", "4711")).unwrap();
        assert_eq!((outside.pid(), outside.nested), (None, false));
        let container = CallerStatus::parse(&STATUS.replace("4711\t16400", "4711\t16400\t7")).unwrap();
        assert_eq!((container.pid(), container.nested), (Some(16400), true));
    }

    #[test]
    fn this_process_can_be_read() {
        let own = CallerStatus::read(std::process::id()).unwrap();
        assert_eq!(own.who.uid, rustix::process::getuid().as_raw());
        assert_eq!(CallerStatus::read(u32::MAX), None);
    }

    proptest! {
        #[test]
        fn nothing_in_a_status_makes_it_panic(text in "(Uid:|Gid:|NStgid:|NSpgid:|NSsid:|CapEff:|[0-9a-z\t\n ]){0,20}") {
            let _ = CallerStatus::parse(&text);
        }
    }
}
