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

use super::server::Server;
use crate::sys::{kin, native, signal};
use crate::wire::kin::News;
use rustix::process::{getpid, setsid};
use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read, Write};
use std::os::fd::AsFd;

/// Most reserved pids.
const KEPT_MAX: usize = 1_024;
/// Most pids tried per round; some may be in use locally.
const TRIED_MAX: usize = 16;

/// The pids to reserve, and the processes that reserve them.
#[derive(Debug, Default)]
pub(super) struct Numbers {
    wanted: BTreeSet<u32>,
    /// The member's pid for each reserved id.
    members: BTreeMap<u32, u32>,
}

impl Numbers {
    /// True if any pid is to be reserved.
    pub(super) fn are_wanted(&self) -> bool {
        !self.wanted.is_empty()
    }
}

impl Server {
    /// Replaces the set of reserved pids.
    pub(super) fn keep_numbers(&mut self, numbers: &[u32]) {
        self.numbers.wanted = numbers.iter().copied().take(KEPT_MAX).collect();
        for (number, pid) in &self.numbers.members {
            if !self.numbers.wanted.contains(number)
                && let Ok(process) = native::pidfd_open(*pid)
            {
                signal::kill(process.as_fd());
            }
        }
        self.keep_free_numbers();
    }

    /// Frees a reserved id for the arriving thread that owns it.
    pub(super) fn free_number(&mut self, number: u32) {
        let Some(pid) = self.numbers.members.remove(&number).filter(|pid| self.relatives.bears(*pid)) else {
            return;
        };
        if let Ok(process) = native::pidfd_open(pid) {
            signal::kill(process.as_fd());
            self.relative_changed(pid, crate::sys::wait::end(pid).is_some());
        }
    }

    /// Reserves wanted pids that have become free locally.
    pub(super) fn keep_free_numbers(&mut self) {
        let relatives = &self.relatives;
        self.numbers.members.retain(|_, pid| relatives.bears(*pid));
        let (wanted, members) = (&self.numbers.wanted, &self.numbers.members);
        let free = |number: &&u32| {
            !members.contains_key(number)
                && !self.moves.awaits_thread(**number)
                && self.procfs.stat(**number).is_none()
        };
        let free: Vec<u32> = wanted.iter().filter(free).take(TRIED_MAX).copied().collect();
        for number in free {
            // This fails if a local group uses the id.
            if let Ok(pid) = self.cursor.with_room_for(number, || member_of(number)) {
                self.numbers.members.insert(number, pid);
                self.relatives.borne.insert(pid);
                self.tell_kin(News::Borne(pid));
            }
        }
    }
}

/// Starts the idle member of group `number` and returns its pid.
fn member_of(number: u32) -> io::Result<u32> {
    let (mut says, said) = io::pipe()?;
    kin::start(Some(number), &[said.as_fd()], || {
        let _ = setsid();
        let _ = kin::start(None, &[said.as_fd()], || {
            let pid = getpid().as_raw_nonzero().get().cast_unsigned();
            let _ = (&said).write_all(&pid.to_ne_bytes());
            loop {
                let _ = rustix::event::poll(&mut [], None);
            }
        });
    })?;
    drop(said);
    let mut pid = [0; 4];
    says.read_exact(&mut pid)?;
    Ok(u32::from_ne_bytes(pid))
}
