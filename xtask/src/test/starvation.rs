//! The load of `cargo xtask test --starve`: it takes half of each processor's time, and keeps the tests' disk syncing.
//!
//! A quota would need root, and would not slow a few tests on a large machine. So ordinary threads compete with the tests.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt as _;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::thread;
use std::time::{Duration, Instant};

use crate::error::Error;
use crate::sys::{self, Processor};

/// The scheduler shares a processor among threads. So many get their half of it beside as many busy ones of the tests.
const SPINNERS_PER_PROCESSOR: u32 = 8;
/// A spinner takes its time in one burst for each of these.
const PERIOD: Duration = Duration::from_millis(20);
/// The writer overwrites a file of this many blocks again and again, and syncs after each block.
const BLOCKS: u64 = 64;
const BLOCK_BYTES: usize = 1 << 20;

/// What the load has achieved.
#[derive(Debug)]
pub struct Load {
    /// The part of all processor time that it took.
    share: f64,
    syncs: u64,
}

impl Load {
    /// The line for the report.
    pub fn line(&self) -> String {
        format!(
            "starved: the load took {:.0}% of the processor time, and synced {} times",
            self.share * 100.0,
            self.syncs
        )
    }
}

/// Ends the load when it is dropped, also by a panic.
struct Stop<'a>(&'a AtomicBool);

impl Drop for Stop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Relaxed);
    }
}

/// Runs `work` beside the load.
pub fn beside_load<T>(work: impl FnOnce() -> T) -> Result<(T, Load), Error> {
    let processors = sys::processors().map_err(Error::io("list the processors"))?;
    let (file, stop, begin) = (&unnamed_file()?, &AtomicBool::new(false), Instant::now());
    thread::scope(|scope| {
        let running = Stop(stop);
        let places = processors.iter().flat_map(|processor| (0..SPINNERS_PER_PROCESSOR).map(|_| *processor));
        let spinners: Vec<_> = places.map(|processor| scope.spawn(move || spin(processor, stop))).collect();
        let writer = scope.spawn(|| keep_syncing(file, stop));
        let result = work();
        let available = begin.elapsed().as_secs_f64() * processors.len() as f64;
        drop(running);
        let taken = spinners.into_iter().map(|spinner| spinner.join().expect("a spinner does not panic"));
        let taken = taken.sum::<io::Result<Duration>>().map_err(Error::io("bind a thread to a processor"))?;
        let syncs = writer.join().expect("the writer does not panic");
        let syncs = syncs.map_err(Error::io("write the file of --starve in the temporary directory"))?;
        Ok((result, Load { share: taken.as_secs_f64() / available, syncs }))
    })
}

/// A file on the disk that has the tests' stores. Without a name, it cannot be left behind.
fn unnamed_file() -> Result<File, Error> {
    let path = std::env::temp_dir().join(format!("ssi-starve{}", std::process::id()));
    let created = File::create_new(&path).and_then(|file| fs::remove_file(&path).map(|()| file));
    created.map_err(Error::io(format!("create {}", path.display())))
}

/// Returns the processor time that it has taken.
fn spin(processor: Processor, stop: &AtomicBool) -> io::Result<Duration> {
    sys::bind_thread(processor)?;
    // Root's daemons raise their own priority, and would leave the spinners only a third of the time.
    sys::favour_thread();
    let begin = Instant::now();
    loop {
        let due = (begin.elapsed() + PERIOD) / (2 * SPINNERS_PER_PROCESSOR);
        while sys::thread_time() < due && !stop.load(Relaxed) {}
        if stop.load(Relaxed) {
            return Ok(sys::thread_time());
        }
        thread::park_timeout((due * 2 * SPINNERS_PER_PROCESSOR).saturating_sub(begin.elapsed()));
    }
}

/// Returns the number of syncs.
fn keep_syncing(file: &File, stop: &AtomicBool) -> io::Result<u64> {
    let block = vec![0x5a; BLOCK_BYTES];
    let mut syncs = 0;
    loop {
        file.write_all_at(&block, syncs % BLOCKS * BLOCK_BYTES as u64)?;
        file.sync_all()?;
        syncs += 1;
        if stop.load(Relaxed) {
            return Ok(syncs);
        }
        // Leave the processors to the spinners if the disk is fast.
        thread::park_timeout(PERIOD / 2);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_load_runs_beside_the_work_and_takes_no_more_than_its_half() {
        let work = || {
            let begin = Instant::now();
            while let Some(left) = (25 * PERIOD).checked_sub(begin.elapsed()) {
                thread::park_timeout(left);
            }
            7
        };
        let (result, load) = beside_load(work).unwrap();
        assert!(result == 7 && load.syncs > 0 && 0.0 < load.share && load.share < 0.6, "{load:?}");
    }
}
