//! One node's part of the filesystem's checks and benchmark in `ssi doctor --report`. It runs in the node's view and
//! makes ordinary system calls. Each node verifies what the next one has written, which its own cache cannot hold.

use crate::Error;
use serde::{Deserialize, Serialize};
use std::fs::{self, DirBuilder, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirBuilderExt, FileExt};
use std::path::PathBuf;
use std::time::Instant;

const BLOCK_BYTES: usize = 1 << 20;
const PAGE_BYTES: usize = 4 << 10;
const SMALL_FILES: u64 = 100;
const INCREMENTS: u64 = 10;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Step {
    Prepare,
    Write,
    Read,
    Overwrite,
    Reread,
    Create,
    List,
    Lock,
    Count,
    Remove,
}

impl Step {
    /// The steps that all nodes take, each after all have finished the one before.
    pub const ON_ALL: [Step; 8] = [
        Step::Write,
        Step::Read,
        Step::Overwrite,
        Step::Reread,
        Step::Create,
        Step::List,
        Step::Lock,
        Step::Count,
    ];

    pub fn description(self) -> &'static str {
        match self {
            Step::Prepare => "make the test's directory",
            Step::Write => "write and sync a large file",
            Step::Read => "read and verify another node's file",
            Step::Overwrite => "change a file that another node has cached",
            Step::Reread => "see another node's change at once",
            Step::Create => "create and rename small files in one directory",
            Step::List => "list and verify another node's small files",
            Step::Lock => "increment a shared counter under a lock",
            Step::Count => "find every node's increments",
            Step::Remove => "remove the test's directory",
        }
    }
}

/// A step, for the node with the index `rank` among `ranks`.
#[derive(Serialize, Deserialize)]
pub struct Task {
    pub step: Step,
    pub directory: PathBuf,
    pub rank: u64,
    pub ranks: u64,
    pub size_mib: u64,
}

/// What a task has measured, if its step is a benchmark.
#[derive(Default, Serialize, Deserialize)]
pub struct Rates {
    pub bytes_per_s: Option<u64>,
    pub files_per_s: Option<u64>,
}

/// The blocks of one version of one node's file. No two pages are equal, and making them costs little.
struct Pattern(Vec<u8>);

impl Pattern {
    fn new(rank: u64, is_changed: bool) -> Pattern {
        let mut prng = base::Prng::new(2 * rank + u64::from(is_changed));
        Pattern((0..BLOCK_BYTES / 8).flat_map(|_| prng.next_u64().to_le_bytes()).collect())
    }

    fn block(&mut self, number: u64) -> &[u8] {
        self.0.chunks_mut(PAGE_BYTES).for_each(|page| page[..8].copy_from_slice(&number.to_le_bytes()));
        &self.0
    }
}

fn expect_count(what: &str, found: u64, expected: u64) -> io::Result<()> {
    if found == expected { Ok(()) } else { Err(wrong(format!("found {found} {what} instead of {expected}"))) }
}

fn wrong(what: String) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, what)
}

impl Task {
    pub fn run(&self) -> Result<Rates, Error> {
        let begun = Instant::now();
        self.take_step().map_err(|source| Error::File { path: self.directory.clone(), source })?;
        let rate = |amount: u64| Some((amount as f64 / begun.elapsed().as_secs_f64()) as u64);
        Ok(match self.step {
            Step::Write | Step::Read => Rates { bytes_per_s: rate(self.size_mib << 20), files_per_s: None },
            Step::Create | Step::List => Rates { bytes_per_s: None, files_per_s: rate(SMALL_FILES) },
            _ => Rates::default(),
        })
    }

    fn take_step(&self) -> io::Result<()> {
        match self.step {
            Step::Prepare => self.prepare(),
            Step::Write => self.write(0, false)?.sync_all(),
            Step::Read => self.verify(0, false),
            // The last block is the one that the reader is most likely to have kept.
            Step::Overwrite => self.write(self.size_mib - 1, true).map(drop),
            Step::Reread => self.verify(self.size_mib - 1, true),
            Step::Create => self.create_small_files(),
            Step::List => self.verify_small_files(),
            Step::Lock => (0..INCREMENTS).try_for_each(|_| self.add_to_counter(1).map(drop)),
            Step::Count => expect_count("increments", self.add_to_counter(0)?, self.ranks * INCREMENTS),
            Step::Remove => fs::remove_dir_all(&self.directory),
        }
    }

    fn prepare(&self) -> io::Result<()> {
        let parent = self.directory.parent().ok_or(ErrorKind::InvalidInput)?;
        if rustix::fs::statfs(parent)?.f_type != libc::FUSE_SUPER_MAGIC {
            return Err(io::Error::other("it is not in the cluster's filesystem"));
        }
        DirBuilder::new().mode(0o700).create(&self.directory)
    }

    fn next_rank(&self) -> u64 {
        (self.rank + 1) % self.ranks
    }

    fn write(&self, first_block: u64, is_changed: bool) -> io::Result<File> {
        let path = self.directory.join(format!("large-{}", self.rank));
        let file = File::options().write(true).create_new(!is_changed).open(path)?;
        let mut pattern = Pattern::new(self.rank, is_changed);
        (first_block..self.size_mib)
            .try_for_each(|number| file.write_all_at(pattern.block(number), number << 20))?;
        Ok(file)
    }

    fn verify(&self, first_block: u64, is_changed: bool) -> io::Result<()> {
        let name = format!("large-{}", self.next_rank());
        let file = File::open(self.directory.join(&name))?;
        expect_count("bytes", file.metadata()?.len(), self.size_mib << 20)?;
        let (mut pattern, mut block) = (Pattern::new(self.next_rank(), is_changed), vec![0; BLOCK_BYTES]);
        for number in first_block..self.size_mib {
            file.read_exact_at(&mut block, number << 20)?;
            if block != pattern.block(number) {
                return Err(wrong(format!("MiB {number} of {name} is not what was written")));
            }
        }
        Ok(())
    }

    fn create_small_files(&self) -> io::Result<()> {
        let small = self.directory.join("small");
        fs::create_dir_all(&small)?;
        let new = small.join(format!("{}-new", self.rank));
        for name in (0..SMALL_FILES).map(|number| format!("{}-{number}", self.rank)) {
            fs::write(&new, &name)?;
            fs::rename(&new, small.join(name))?;
        }
        Ok(())
    }

    fn verify_small_files(&self) -> io::Result<()> {
        let small = self.directory.join("small");
        let listed = fs::read_dir(&small)?.try_fold(0, |count, entry| entry.map(|_| count + 1))?;
        expect_count("small files", listed, self.ranks * SMALL_FILES)?;
        for name in (0..SMALL_FILES).map(|number| format!("{}-{number}", self.next_rank())) {
            if fs::read(small.join(&name))? != name.as_bytes() {
                return Err(wrong(format!("small/{name} is not what was written")));
            }
        }
        Ok(())
    }

    /// Returns the new value. An empty file counts as 0.
    fn add_to_counter(&self, amount: u64) -> io::Result<u64> {
        let path = self.directory.join("counter");
        let file = File::options().read(true).write(true).create(true).truncate(false).open(path)?;
        rustix::fs::flock(&file, rustix::fs::FlockOperation::LockExclusive)?;
        let mut bytes = [0; 8];
        if file.metadata()?.len() > 0 {
            file.read_exact_at(&mut bytes, 0)?;
        }
        let value = u64::from_le_bytes(bytes).wrapping_add(amount);
        file.write_all_at(&value.to_le_bytes(), 0).map(|()| value)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stale_misplaced_and_lost_data_fail_their_steps() {
        let directory = tempfile::tempdir().unwrap();
        let run = |step, rank| {
            Task { step, directory: directory.path().into(), rank, ranks: 2, size_mib: 2 }.take_step()
        };
        let error = |step| run(step, 0).unwrap_err().to_string();
        [Step::Write, Step::Create, Step::Lock].into_iter().for_each(|step| run(step, 1).unwrap());
        run(Step::Read, 0).unwrap();
        assert_eq!(error(Step::Reread), "MiB 1 of large-1 is not what was written");
        assert_eq!(error(Step::List), "found 100 small files instead of 200");
        assert_eq!(error(Step::Count), "found 10 increments instead of 20");

        let large = directory.path().join("large-1");
        let mut bytes = fs::read(&large).unwrap();
        bytes.rotate_left(BLOCK_BYTES);
        fs::write(large, bytes).unwrap();
        assert_eq!(error(Step::Read), "MiB 0 of large-1 is not what was written");
        run(Step::Create, 0).unwrap();
        fs::write(directory.path().join("small/1-7"), "").unwrap();
        assert_eq!(error(Step::List), "small/1-7 is not what was written");
    }
}
