//! Takes a checkpoint: writes memory while the process runs, stops it for the rest, and commits once it runs again.

use super::format::{PAGE, RECORD_PAGES_MAX, Writer};
use super::manifest::{self, Manifest, Positions};
use super::store::Destination;
use super::streams::{self, ReplacedStreams};
use super::{CheckpointError, local_copies, open_files, own_files};
use crate::image::arch::Registers;
use crate::image::descriptors::{DescriptorClassifier, StandardStreams};
use crate::image::files::{Digests, FileResolver};
use crate::image::hooks::{call_sites, cpu_numbers, device};
use crate::image::memory::reader::PageReader;
use crate::image::memory::tracking::DirtyPageTracker;
use crate::image::process::{Process, credentials_in, shown};
use crate::image::rings::placement;
use crate::image::state::survey::ProcessSurvey;
use crate::image::state::{capture, survey};
use crate::image::tracee::Tracee;
use crate::image::{Error, ErrorContext, hooks, memory, refuse_if_any};
use crate::pid_space::clock;
use crate::sys::{native, signal};
use crate::wire::process_image::CallSite;
use crate::wire::ranges;
use crate::wire::ranges::Range;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use std::collections::BTreeMap;
use std::fs::File;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// A process with less memory is copied while it is stopped.
const PRECOPY_FROM: u64 = 4 << 20;
/// Pre-copy ends when a round is this small, no longer shrinks, or is the last.
const LAST_ROUND_BYTES: u64 = 512 << 10;
const ROUNDS_MAX: usize = 8;
/// How much of the frozen process's memory is buffered, to be written when it runs again.
const BUFFERED_BYTES_MAX: u64 = 16 << 20;
/// A thread that is caught just as it resumes a timed wait does not show which call that is, so the freeze is repeated.
const FREEZES_MAX: usize = 10;
/// How often the freeze is repeated for a thread that stays in the vDSO. After that it is saved as it is, and restarts
/// only under this kernel.
const VDSO_FREEZES_MAX: usize = 30;
const FREEZE_AGAIN_AFTER: Timespec = Timespec { tv_sec: 0, tv_nsec: 5_000_000 };
/// A process that is exiting fails a save in many ways.
const EXIT_WITHIN: Timespec = Timespec { tv_sec: 0, tv_nsec: 100_000_000 };

/// How far a save is.
#[derive(Clone, Copy, Debug, Default)]
pub struct Progress {
    /// The private memory of the process.
    pub memory_bytes: u64,
    /// Memory read so far, repeated pages included.
    pub read_bytes: u64,
}

/// A finished save.
#[derive(Clone, Debug)]
pub struct SaveReport {
    /// The memory in the checkpoint.
    pub memory_bytes: u64,
    /// What this save has added to the file.
    pub written_bytes: u64,
    /// How long the process did not run.
    pub frozen: Duration,
    /// What will differ after a restart.
    pub warnings: Vec<String>,
}

/// The part that a save's caller plays in it.
pub(super) trait Observer: Send {
    /// An error abandons the save.
    fn progress(&mut self, _: Progress) -> Result<(), Error> {
        Ok(())
    }

    /// The stream positions of the frozen process.
    fn positions(&mut self) -> Option<Positions> {
        None
    }

    /// Returns when the output up to these positions would survive this node.
    fn secure_output(&mut self, _: Positions, _pidfd: &OwnedFd) -> Result<(), Error> {
        Ok(())
    }
}

/// Shows progress, and gives up when this process has a signal to die of.
struct Interactive<F>(F);

impl<F: FnMut(Progress) + Send> Observer for Interactive<F> {
    fn progress(&mut self, progress: Progress) -> Result<(), Error> {
        self.0(progress);
        let pending = Process::own().status()?.number("ShdPnd", 16);
        let is_fatal = |number| pending & signal::bit(number) != 0 && !signal::is_ignored(number);
        match [libc::SIGINT, libc::SIGTERM, libc::SIGHUP, libc::SIGQUIT].into_iter().any(is_fatal) {
            true => Err(Error::refused("interrupted")),
            false => Ok(()),
        }
    }
}

/// Saves a process of this node to the absolute `path`. With `kill` it never runs again, unless the save fails. The caller must
/// have one thread and no children.
///
/// # Errors
/// The process has something that no checkpoint holds, or the file cannot be written. An earlier checkpoint is then unchanged.
pub fn save(
    pid: u32,
    path: &Path,
    kill: bool,
    progress: impl FnMut(Progress) + Send,
) -> Result<SaveReport, CheckpointError> {
    // A tracer that dies while it injects calls takes the process with it.
    let mask = signal::block_all();
    let saved = Saver::new(pid, path).and_then(|mut saver| saver.save(kill, &mut Interactive(progress)));
    signal::block_only(mask | signal::bit(libc::SIGXFSZ));
    Ok(saved?)
}

/// Saves one process to one file, any number of times.
#[derive(Debug)]
pub(super) struct Saver {
    process: Process,
    pub pidfd: OwnedFd,
    path: PathBuf,
    digests: Digests,
    destination: Option<Destination>,
    /// The streams that a supervisor relays.
    pub relayed: Option<ReplacedStreams>,
    /// The inodes of output files that are open for appending, but have no other writer.
    pub exclusive: Vec<u64>,
}

/// What is known of the running process before it is frozen.
struct Preparation {
    files: FileResolver,
    streams: ReplacedStreams,
    classifier: DescriptorClassifier,
    sites: Vec<CallSite>,
    /// The code in which `sites` were found.
    searched: Vec<Range>,
    vdso: Range,
    tracker: Option<DirtyPageTracker>,
}

/// What is left to do when the process runs again.
struct Snapshot {
    manifest: Manifest,
    buffered: Vec<BufferedRecord>,
    outputs: Vec<File>,
}

impl Saver {
    pub fn new(pid: u32, path: &Path) -> Result<Saver, Error> {
        Ok(Saver {
            process: Process(pid),
            pidfd: native::pidfd_open(pid).context("open the process")?,
            path: path.into(),
            digests: Digests::new(),
            destination: None,
            relayed: None,
            exclusive: Vec::new(),
        })
    }

    pub fn has_ended(&self) -> bool {
        self.ends_within(Timespec::default())
    }

    fn ends_within(&self, time: Timespec) -> bool {
        poll(&mut [PollFd::new(&self.pidfd, PollFlags::IN)], Some(&time)) == Ok(1)
    }

    /// SIGCHLD must be blocked in all threads.
    pub fn save(&mut self, kill: bool, observer: &mut dyn Observer) -> Result<SaveReport, Error> {
        // The end of the tracing thread releases any thread that failed to stop in time.
        let saved = std::thread::scope(|scope| {
            let tracer = std::thread::Builder::new().spawn_scoped(scope, || self.run(kill, observer));
            tracer.context("start a thread")?.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        });
        saved.map_err(|error| if self.ends_within(EXIT_WITHIN) { Error::Ended } else { error })
    }

    fn run(&mut self, kill: bool, observer: &mut dyn Observer) -> Result<SaveReport, Error> {
        let memory = PageReader::open(self.process.0, &self.process.path("")).map_err(|error| {
            Error::refused(format!("you need the right to trace it, as for a debugger: {error}"))
        })?;
        let (mut preparation, survey) = self.prepare()?;
        let (machine, writing) = (survey::machine()?, format!("write {}", self.path.display()));
        let segments = survey.image.mappings.iter().map(|mapping| ranges::bytes(&mapping.content));
        let memory_bytes = survey.areas.iter().map(|area| area.private_bytes).chain(segments).sum();
        let kept = self.destination.take().filter(|kept| kept.is_current(memory_bytes));
        let destination =
            kept.map_or_else(|| Destination::open(&self.path, self.process.0, memory_bytes), Ok);
        let mut destination = destination.context(&writing)?;
        let length = destination.writer.len();
        let mut copier = PageCopier {
            memory,
            writer: &mut destination.writer,
            writing: &writing,
            observer,
            progress: Progress { memory_bytes, read_bytes: 0 },
        };
        if memory_bytes >= PRECOPY_FROM && !kill {
            preparation.tracker = DirtyPageTracker::start_in_place(self.process, &survey.areas)?;
            preparation.tracker.iter_mut().try_for_each(|tracker| copier.precopy(tracker))?;
        }
        let began = Instant::now();
        let (mut tracee, registers) = freeze(self.process)?;
        let snapshot = self.snapshot(&mut tracee, &registers, &mut preparation, &mut copier);
        let mut held = Some(tracee);
        held.take_if(|_| !kill).into_iter().for_each(Tracee::release);
        let frozen = began.elapsed();
        drop(preparation.tracker);
        let committed = snapshot.and_then(|Snapshot { manifest, buffered, outputs }| {
            for (pages, mut record) in buffered {
                destination.writer.add_pages(&pages, &mut record).context(&writing)?;
            }
            for (written, output) in manifest.written.iter().zip(outputs) {
                output.sync_data().context(format!("sync {}", shown(&written.file.path)))?;
            }
            survey.status.ids("Uid").take(1).try_for_each(own_files::sync)?;
            manifest
                .positions
                .into_iter()
                .try_for_each(|positions| observer.secure_output(positions, &self.pidfd))?;
            let memory_bytes = ranges::bytes(&manifest.pages);
            destination.commit(&Manifest { machine, ..manifest }).context(&writing).map(|()| memory_bytes)
        });
        held.into_iter().for_each(if committed.is_ok() { Tracee::kill } else { Tracee::release });
        let (memory_bytes, written_bytes) = (committed?, destination.writer.len() - length);
        self.destination = Some(destination);
        let warnings = [preparation.streams.warnings, open_files::access_warnings(&survey.image)].concat();
        Ok(SaveReport { memory_bytes, written_bytes, frozen, warnings })
    }

    fn streams(&self, files: &FileResolver) -> Result<ReplacedStreams, Error> {
        self.relayed.clone().map_or_else(|| streams::find(self.process, &self.pidfd, files), Ok)
    }

    fn survey(
        &self,
        files: &mut FileResolver,
        classifier: &mut DescriptorClassifier,
        is_frozen: bool,
    ) -> Result<ProcessSurvey, Error> {
        let mut survey = survey::survey(self.process, files, classifier, &[], is_frozen)?;
        if self.has_ended() {
            return Err(Error::Ended);
        }
        survey.reasons.extend(manifest::obstacles(&survey.image));
        if !survey.image.rings.is_empty() {
            survey.reasons.extend(placement::obstacle(&survey.image.limits).map(String::from));
        }
        if credentials_in(&survey.status).uids.windows(2).any(|pair| pair[0] != pair[1]) {
            survey.reasons.push("it runs set-user-id".into());
        }
        refuse_if_any(std::mem::take(&mut survey.reasons)).map(|()| survey)
    }

    fn prepare(&mut self) -> Result<(Preparation, ProcessSurvey), Error> {
        let mut files = open_files::resolver();
        files.digests.clone_from(&self.digests);
        let streams = self.streams(&files)?;
        let replaced = StandardStreams::Replaced(streams.identities);
        let mut classifier = DescriptorClassifier::new(self.process, replaced, None);
        let survey = self.survey(&mut files, &mut classifier, false);
        self.digests.clone_from(&files.digests);
        let survey = survey?;
        let (sites, vdso) =
            (call_sites::find(self.process, &survey.areas)?, memory::vdso(&survey.image.mappings)?);
        let searched = call_sites::searched_code(self.process, &survey.areas);
        Ok((Preparation { files, streams, classifier, sites, searched, vdso, tracker: None }, survey))
    }

    fn snapshot(
        &mut self,
        tracee: &mut Tracee,
        registers: &BTreeMap<u32, Registers>,
        preparation: &mut Preparation,
        copier: &mut PageCopier<'_>,
    ) -> Result<Snapshot, Error> {
        let ProcessSurvey { mut image, mut areas, .. } =
            self.survey(&mut preparation.files, &mut preparation.classifier, true)?;
        if call_sites::searched_code(self.process, &areas) != preparation.searched {
            preparation.sites = call_sites::find(self.process, &areas)?;
        }
        let checks = [
            (tracee.is_stopped, "it is stopped; continue it first"),
            (!registers.values().all(Registers::is_native), "it is a 32-bit program"),
            (
                self.streams(&preparation.files)? != preparation.streams,
                "its standard streams changed meanwhile",
            ),
            (memory::vdso(&image.mappings)? != preparation.vdso, "it executed another program meanwhile"),
        ];
        let reasons = checks.into_iter().filter(|check| check.0).map(|check| check.1.to_owned());
        refuse_if_any(reasons.chain(device::obstacle(&image, &areas, &preparation.sites)).collect())?;
        capture::capture(tracee, &mut image, &preparation.sites, preparation.files.device())?;
        image.threads.iter_mut().for_each(|thread| thread.registers = registers[&thread.id].0.into());
        memory::copies::add_aliases(tracee, &mut areas, &mut image.mappings)?;
        let pages = memory::pages(self.process, &areas, &image.mappings)?;
        pages.mark_empty(&mut image.mappings);
        image.mappings.iter_mut().for_each(|mapping| mapping.tracked = false);
        image.cpu_numbers =
            Some(cpu_numbers::capture(tracee, &areas, &cpu_numbers::bound_cores([&*tracee]))?);
        hooks::place(&mut image)?;
        let rest = preparation.tracker.as_ref().map(|tracker| tracker.remainder(&pages).0);
        let buffered = copier.copy_frozen(rest.as_ref().unwrap_or(&pages.all))?;
        open_files::sample_inputs(&mut image);
        let (written, outputs) = open_files::record(tracee, &image, &self.exclusive)?.into_iter().unzip();
        let manifest = Manifest {
            local_copies: local_copies::record(tracee, &image)?,
            image,
            clocks: clock::read(self.process.0),
            pages: pages.all,
            scratch: memory::free_address(&areas)?,
            written,
            positions: copier.observer.positions(),
            ..Manifest::default()
        };
        Ok(Snapshot { manifest, buffered, outputs })
    }
}

/// Stops the process, and returns the registers for its image. The process keeps its own, or else every checkpoint
/// would start its timeouts again.
pub(super) fn freeze(process: Process) -> Result<(Tracee, BTreeMap<u32, Registers>), Error> {
    for attempt in 1..=VDSO_FREEZES_MAX + FREEZES_MAX {
        let wait_channel = |tid| (tid, Process(tid).text("wchan").unwrap_or_default());
        let channels: BTreeMap<u32, String> = process.list("task")?.into_iter().map(wait_channel).collect();
        let mut tracee = Tracee::stop(process, true)?;
        let may_stay = tracee.leave_vdso()? || attempt > VDSO_FREEZES_MAX;
        let mut portable = BTreeMap::new();
        for (tid, saved) in &mut tracee.threads {
            let mut registers = saved.registers;
            if registers.detach_from_restart_block(channels.get(tid).map_or("", String::as_str)) {
                portable.insert(*tid, registers);
            }
            saved.registers.repeat_endless_wait();
        }
        tracee.apply_registers()?;
        if may_stay && portable.len() == tracee.threads.len() {
            return Ok((tracee, portable));
        }
        tracee.release();
        let _ = poll(&mut [], Some(&FREEZE_AGAIN_AFTER));
    }
    Err(Error::refused("a thread is in a system call that cannot be continued"))
}

/// Copies pages from the process to its image.
struct PageCopier<'a> {
    memory: PageReader,
    writer: &'a mut Writer,
    /// Names a write in an error.
    writing: &'a str,
    observer: &'a mut dyn Observer,
    progress: Progress,
}

fn batches(pages: &[Range]) -> Vec<Vec<Range>> {
    ranges::batches(pages, (RECORD_PAGES_MAX * PAGE) as u64, RECORD_PAGES_MAX)
}

impl PageCopier<'_> {
    fn read(&mut self, pages: &[Range], record: &mut Vec<u8>) -> std::io::Result<()> {
        self.progress.read_bytes += ranges::bytes(pages);
        record.resize(PAGE, 0);
        self.memory.read(pages, record)
    }

    fn write(&mut self, pages: &[Range], record: &mut [u8]) -> Result<(), Error> {
        self.writer.add_pages(pages, record).context(self.writing)?;
        self.observer.progress(self.progress)
    }

    fn precopy(&mut self, tracker: &mut DirtyPageTracker) -> Result<(), Error> {
        let (mut record, mut previous) = (Vec::new(), u64::MAX);
        for _ in 0..ROUNDS_MAX {
            let written = tracker.scan()?;
            let bytes = ranges::bytes(&written);
            if bytes > previous / 4 * 3 {
                // The process would rewrite most of these before the freeze.
                tracker.unsent(&written);
                break;
            }
            for pages in batches(&written) {
                match self.read(&pages, &mut record) {
                    Ok(()) => self.write(&pages, &mut record)?,
                    // The running process has unmapped some.
                    Err(_) => tracker.unsent(&pages),
                }
            }
            if bytes <= LAST_ROUND_BYTES {
                break;
            }
            previous = bytes;
        }
        Ok(())
    }

    /// Writes the pages, except the last ones, which it returns.
    fn copy_frozen(&mut self, all: &[Range]) -> Result<Vec<BufferedRecord>, Error> {
        let (mut left, mut record, mut buffered) = (ranges::bytes(all), Vec::new(), Vec::new());
        for pages in batches(all) {
            self.read(&pages, &mut record).context(format!("read its memory near {:#x}", pages[0].start))?;
            left -= ranges::bytes(&pages);
            match left < BUFFERED_BYTES_MAX {
                true => buffered.push((pages, std::mem::take(&mut record))),
                false => self.write(&pages, &mut record)?,
            }
        }
        Ok(buffered)
    }
}

/// The arguments of [`Writer::add_pages`].
type BufferedRecord = (Vec<Range>, Vec<u8>);
