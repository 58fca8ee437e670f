//! Reserves this node's pids that only remote process groups or sessions still use.
//!
//! On one machine a group keeps its id from being reused, although kill(2) of that pid returns ESRCH. To get the same effect, the
//! group is given an idle local member.
//!
//! ```text
//!  ssi-init --fork, with the pid--> leader of the session and group --fork--> member, which stays
//!                                       '--exits at once
//! ```
//!
//! The member counts as a placeholder: it is hidden and receives no signals.
//!
//! The leader cannot be hidden from kill(2), and a parent may probe the pid that it has just reaped: zsh's `wait` then
//! hangs. So a pid that has become free is first kept from reuse by the cursor, and is reserved only after `DELAY`, or
//! when the cursor comes near it. Most groups have ended by then.

use crate::init::server::Server;
use crate::sys::{native, placeholder, signal};
use crate::wire::placeholder::PlaceholderEvent;
use rustix::process::{getpid, setsid};
use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read, Write};
use std::os::fd::AsFd;
use std::time::{Duration, Instant};

/// Most reserved pids.
const KEPT_MAX: usize = 1_024;
/// Most pids tried per round; some may be in use locally.
const TRIED_MAX: usize = 16;
/// How long a pid stays free before it is reserved, if the cursor keeps away from it.
const DELAY: Duration = Duration::from_secs(1);

/// The pids to reserve, and the processes that reserve them.
#[derive(Debug, Default)]
pub(in crate::init) struct ReservedPids {
    wanted: BTreeSet<u32>,
    /// The member's pid for each reserved id.
    members: BTreeMap<u32, u32>,
    /// When each wanted id without a member was first found free.
    free_since: BTreeMap<u32, Instant>,
}

impl ReservedPids {
    /// True if any pid is to be reserved.
    pub(in crate::init) fn are_wanted(&self) -> bool {
        !self.wanted.is_empty()
    }
}

impl Server {
    /// Replaces the set of reserved pids.
    pub(in crate::init) fn reserve_pids(&mut self, numbers: &[u32]) {
        self.reserved_pids.wanted = numbers.iter().copied().take(KEPT_MAX).collect();
        for (number, pid) in &self.reserved_pids.members {
            if !self.reserved_pids.wanted.contains(number)
                && let Ok(process) = native::pidfd_open(*pid)
            {
                signal::kill(process.as_fd());
            }
        }
        self.reserve_free_pids();
    }

    /// Frees a reserved id for the arriving thread that owns it.
    pub(in crate::init) fn unreserve_pid(&mut self, number: u32) {
        let Some(pid) =
            self.reserved_pids.members.remove(&number).filter(|pid| self.placeholders.contains(*pid))
        else {
            return;
        };
        if let Ok(process) = native::pidfd_open(pid) {
            signal::kill(process.as_fd());
            self.placeholder_changed(pid, crate::sys::wait::end(pid).is_some());
        }
    }

    /// Keeps the kernel from allocating wanted pids that have become free locally.
    pub(in crate::init) fn reserve_free_pids(&mut self) {
        let placeholders = &self.placeholders;
        self.reserved_pids.members.retain(|_, pid| placeholders.contains(*pid));
        let (wanted, members) = (&self.reserved_pids.wanted, &self.reserved_pids.members);
        let free = |number: &&u32| {
            !members.contains_key(number)
                && !self.moves.awaits_thread(**number)
                && self.procfs.stat(**number).is_none()
        };
        let (now, mut free_since) = (Instant::now(), BTreeMap::new());
        for &number in wanted.iter().filter(free) {
            let since = self.reserved_pids.free_since.get(&number).copied();
            if since.is_none() {
                self.cursor.pass(number);
            }
            free_since.insert(number, since.unwrap_or(now));
        }
        let due = free_since
            .iter()
            .filter(|(number, since)| now - **since >= DELAY || self.cursor.is_near(**number));
        let due: Vec<u32> = due.map(|(number, _)| *number).take(TRIED_MAX).collect();
        self.reserved_pids.free_since = free_since;
        for number in due {
            // This fails if a local group uses the id.
            if let Ok(pid) = self.cursor.with_room_for(number, || member_of(number)) {
                self.reserved_pids.members.insert(number, pid);
                self.placeholders.pids.insert(pid);
                self.report_placeholder_event(PlaceholderEvent::Borne(pid));
            }
        }
    }
}

/// Starts the idle member of group `number` and returns its pid.
fn member_of(number: u32) -> io::Result<u32> {
    let (mut says, said) = io::pipe()?;
    placeholder::start(Some(number), &[said.as_fd()], || {
        let _ = setsid();
        let _ = placeholder::start(None, &[said.as_fd()], || {
            let pid = getpid().as_raw_nonzero().get().cast_unsigned();
            let _ = (&said).write_all(&pid.to_ne_bytes());
            loop {
                let _ = rustix::event::poll(&mut [], None);
            }
        });
    })?;
    drop(said);
    let mut pid = [0; 4];
    let read = says.read_exact(&mut pid);
    // Reap the leader now: it is not registered as a placeholder, so a signal to the group would count it as a member.
    crate::sys::wait::end(number);
    read.map(|()| u32::from_ne_bytes(pid))
}
