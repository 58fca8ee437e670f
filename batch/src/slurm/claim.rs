//! Keeps the steps of a job off each other's CPUs and GPUs.
//!
//! Each CPU and GPU of the job stands for one byte of an empty file on the job's first node, and a step locks as many
//! bytes as it occupies. So the kernel has the only record. That outlasts a restart of `ssid`, and ends with its
//! process.
#![allow(unsafe_code)]

use super::step::{Amount, Demand, Free};
use crate::job::{Job, JobNumber};
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};

/// The file's name in the job's spool directory. Only the job's owner can open it.
pub(crate) const FILE: &str = "claims";
/// The distance between the first bytes of two resources.
const STRIDE: i64 = 1 << 24;

/// The file of a job, in the view of its first node.
pub fn path(job: JobNumber) -> PathBuf {
    crate::runner::path_in_view(&Job { number: job.0, ..Job::default() }, FILE).into()
}

/// The CPUs and GPUs of one step. Dropping it frees them.
#[derive(Debug)]
pub struct Claim(File);

impl Claim {
    /// Claims what the step needs, and returns what was free for its layout; `None` if it must wait.
    pub fn take(path: &Path, demand: &Demand) -> io::Result<Option<(Claim, Free)>> {
        loop {
            let claim = Claim(File::options().write(true).open(path)?);
            let (mut free, mut gaps) = (Free::default(), std::collections::BTreeMap::new());
            for slot in &demand.slots {
                let unlocked = |resource: i64, count: u32| {
                    let start = (2 * i64::from(slot.node) + resource) * STRIDE;
                    claim.unlocked(start..start + i64::from(count))
                };
                let own = [unlocked(0, slot.cores)?, unlocked(1, slot.gpus)?];
                free.nodes.insert(slot.node, Amount { cpus: own[0].len() as u32, gpus: own[1].len() as u32 });
                gaps.insert(slot.node, own);
            }
            let layout = match demand.lay_out(&free) {
                None => return Ok(demand.overlaps.then(|| (claim, Free::default()))),
                Some(_) if demand.overlaps => return Ok(Some((claim, free))),
                Some(layout) => layout,
            };
            let bytes = Vec::from_iter(layout.nodes.iter().flat_map(|node| {
                let ([cpus, gpus], wanted) = (&gaps[&node.node], demand.occupied_on(node));
                cpus.iter().take(wanted.cpus as usize).chain(gpus.iter().take(wanted.gpus as usize)).copied()
            }));
            let lock =
                |run: &[i64]| claim.call(libc::F_OFD_SETLK, run[0]..run[0] + run.len() as i64).map(drop);
            match bytes.chunk_by(|one, next| one + 1 == *next).try_for_each(lock) {
                // Another step was faster. All lock in the same order, so one of them succeeds.
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                outcome => return outcome.map(|()| Some((claim, free))),
            }
        }
    }

    /// The bytes of `range` that no step has locked, in ascending order.
    fn unlocked(&self, range: Range<i64>) -> io::Result<Vec<i64>> {
        let (mut unknown, mut bytes) = (vec![range], Vec::new());
        while let Some(range) = unknown.pop() {
            if range.is_empty() {
                continue;
            }
            match self.call(libc::F_OFD_GETLK, range.clone())? {
                found if i32::from(found.l_type) == libc::F_UNLCK => bytes.extend(range),
                // A length of zero reaches to the end of the file.
                found if found.l_len == 0 => unknown.push(range.start..found.l_start),
                found => unknown.extend([found.l_start + found.l_len..range.end, range.start..found.l_start]),
            }
        }
        Ok(bytes)
    }

    fn call(&self, command: i32, Range { start, end }: Range<i64>) -> io::Result<libc::flock> {
        let mut lock = libc::flock {
            l_type: libc::F_WRLCK as _,
            l_whence: 0,
            l_start: start,
            l_len: end - start,
            l_pid: 0,
        };
        // SAFETY: both commands that this module uses take a `flock`.
        let result = unsafe { libc::fcntl(self.0.as_raw_fd(), command, &raw mut lock) };
        if result == 0 { Ok(lock) } else { Err(io::Error::last_os_error()) }
    }
}
