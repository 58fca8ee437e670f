//! `ssi-benches dlm-worker ..`: the program that takes the locks, with libdlm's C functions.
//!
//! - `new PREFIX COUNT` locks and unlocks COUNT names, and prints the pairs a second.
//! - `handover PREFIX COUNT FIRST` prints `ready`, waits for a line of input, takes COUNT locks and prints `done`.
#![allow(unsafe_code)]

use crate::Error;
use dlm::Mode;
use std::ffi::{CString, c_int};
use std::io;
use std::time::Instant;

/// From `<libdlm.h>`.
const LKF_CONVERT: c_int = 0x4;
/// One lock more than there are processes, so that one of them can always advance.
const RING_LOCKS: usize = 3;

/// Runs the worker that `args` describe.
pub fn run(args: &[&str]) -> Result<(), Error> {
    match args {
        ["new", prefix, count] => new_names(prefix, count.parse()?),
        ["handover", prefix, count, first] => handover(prefix, count.parse()?, first.parse()?),
        _ => Err(format!("no lock worker {args:?}").into()),
    }
}

fn new_names(prefix: &str, count: u32) -> Result<(), Error> {
    // The first request also opens the lockspace.
    Lock::new(prefix, Mode::EX)?.unlock()?;
    let start = Instant::now();
    for index in 0..count {
        Lock::new(&format!("{prefix}.{index}"), Mode::EX)?.unlock()?;
    }
    println!("{}", f64::from(count) / start.elapsed().as_secs_f64());
    Ok(())
}

/// Goes round a ring of locks, taking the next before releasing the last. Neither process can overtake the other, so
/// every lock alternates between them. Releasing converts to NL, which keeps the resource and its master.
fn handover(prefix: &str, count: usize, first: usize) -> Result<(), Error> {
    let ring = (0..RING_LOCKS).map(|index| Lock::new(&format!("{prefix}.{index}"), Mode::NL));
    let mut ring: Vec<Lock> = ring.collect::<Result<_, _>>()?;
    ring[first % RING_LOCKS].convert(Mode::EX)?;
    println!("ready");
    io::stdin().lines().next().ok_or("the benchmark has ended")??;
    for step in first..first + count {
        ring[(step + 1) % RING_LOCKS].convert(Mode::EX)?;
        ring[step % RING_LOCKS].convert(Mode::NL)?;
    }
    ring.into_iter().try_for_each(Lock::unlock)?;
    println!("done");
    Ok(())
}

/// A granted lock in the default lockspace.
struct Lock {
    name: CString,
    id: c_int,
}

impl Lock {
    fn new(name: &str, mode: Mode) -> Result<Lock, Error> {
        let mut lock = Lock { name: CString::new(name)?, id: 0 };
        lock.request(mode, 0)?;
        Ok(lock)
    }

    fn convert(&mut self, mode: Mode) -> Result<(), Error> {
        self.request(mode, LKF_CONVERT)
    }

    fn request(&mut self, mode: Mode, flags: c_int) -> Result<(), Error> {
        // SAFETY: the name is a C string, and the id is valid for reads and writes during the call.
        let status =
            unsafe { libdlm::lock_resource(self.name.as_ptr(), mode as c_int, flags, &raw mut self.id) };
        self.check("lock", status)
    }

    fn unlock(self) -> Result<(), Error> {
        // SAFETY: the function accepts any id.
        let status = unsafe { libdlm::unlock_resource(self.id) };
        self.check("unlock", status)
    }

    fn check(&self, operation: &str, status: c_int) -> Result<(), Error> {
        if status == 0 {
            return Ok(());
        }
        let error = io::Error::last_os_error();
        Err(format!("cannot {operation} {:?}: {error}", self.name).into())
    }
}
