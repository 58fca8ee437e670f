//! Numbers of this node that process groups or sessions have which live elsewhere, while no process bears them.
//!
//! On one machine a group keeps its number from being given out, though kill(2) of that number is ESRCH. So it is here: the group gets a
//! member on this node, that does nothing.
//!
//! ```text
//!  ssi-init --fork, with the number--> leader of the session and group --fork--> member, which stays
//!                                          '--ends at once
//! ```
//!
//! The member counts as one of the [`super::relatives`]: nobody sees it, no signal is for it.

use super::server::Server;
use crate::sys::{kin, native, signal};
use crate::wire::kin::News;
use rustix::process::{getpid, setsid};
use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read, Write};
use std::os::fd::AsFd;

/// Numbers kept at the same time.
const KEPT_MAX: usize = 1_024;
/// Numbers that are tried in one round: some may be in use here as well.
const TRIED_MAX: usize = 16;

/// Which numbers are to be kept, and who keeps them.
#[derive(Debug, Default)]
pub(super) struct Numbers {
    wanted: BTreeSet<u32>,
    /// By number, the member's pid.
    members: BTreeMap<u32, u32>,
}

impl Numbers {
    /// Whether any is to be kept.
    pub(super) fn are_wanted(&self) -> bool {
        !self.wanted.is_empty()
    }
}

impl Server {
    /// These are not given out from now on, and no others are kept.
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

    /// The thread that this number was kept for arrives.
    pub(super) fn free_number(&mut self, number: u32) {
        let Some(pid) = self.numbers.members.remove(&number).filter(|pid| self.relatives.bears(*pid)) else {
            return;
        };
        if let Ok(process) = native::pidfd_open(pid) {
            signal::kill(process.as_fd());
            self.relative_changed(pid, crate::sys::wait::end(pid).is_some());
        }
    }

    /// One that was in use here may be free by now.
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
            // Refused: a group of this node has it.
            if let Ok(pid) = self.cursor.with_room_for(number, || member_of(number)) {
                self.numbers.members.insert(number, pid);
                self.relatives.borne.insert(pid);
                self.tell_kin(News::Borne(pid));
            }
        }
    }
}

/// Starts the member; gives its pid.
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
