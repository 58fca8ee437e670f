//! The mover on the node that a process goes to.
//!
//! A process that returns home must end up in its shadow (a remote task's stand-in on its home node), which is in use until the commit
//! point. So a stub with another pid receives the memory, and the shadow takes it over afterwards. Everything that could fail then is
//! opened or checked before.

use super::postcopy::PostCopy;
use crate::image::files::locks::LockedFiles;
use crate::image::files::reopen::{fill, give_to_user};
use crate::image::files::{FileResolver, reopen};
use crate::image::lender::namespace::Borrower;
use crate::image::lender::{children, namespace};
use crate::image::memory::copies;
use crate::image::memory::rebuild::TracedStub;
use crate::image::process::Process;
use crate::image::rings::placement;
use crate::image::state::capture::TIMER_ID_MAX;
use crate::image::state::restore::{OpenedFiles, SPARE_DESCRIPTORS};
use crate::image::state::{restore, survey};
use crate::image::tracee::Tracee;
use crate::image::{Error, ErrorContext, files, refuse_if_any};
use crate::pid_space::STUB;
use crate::pid_space::clock;
use crate::procfs::LOCAL_PROC;
use crate::sys::{inject, native, signal};
use crate::wire::loans::{Action, ObjectId, Order};
use crate::wire::migration::{MoveKind, MovePlan, MoveStep, ProcessRequirements, StepReply, StepRequest};
use crate::wire::process_image::{FileId, Image};
use crate::wire::{Credentials, ProcessClocks, ranges};
use base::status::StatusFile;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::OFlags;
use std::collections::BTreeMap;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::time::{Duration, Instant};

const STUB_WITHIN: Duration = Duration::from_secs(10);
/// CAP_SETGID, CAP_SETUID, CAP_SETPCAP, CAP_SYS_CHROOT, CAP_SYS_PTRACE and CAP_SYS_ADMIN.
const NEEDED_CAPABILITIES: u64 = 0b111 << 6 | 0b11 << 18 | 1 << 21;

#[derive(Debug)]
pub struct TargetMover<'a> {
    plan: MovePlan,
    files: FileResolver,
    user: Credentials,
    offer: ProcessRequirements,
    /// The shadow, for a return home.
    shadow: Option<OwnedFd>,
    stub: Option<TracedStub>,
    image: Image,
    mapped: BTreeMap<Vec<u8>, OwnedFd>,
    opened: Option<OpenedFiles>,
    locked: LockedFiles,
    /// The forwarder's end of the socket for [`crate::wire::loans::FLUSHED`].
    flushes: BorrowedFd<'a>,
    clocks: Option<(ProcessClocks, Instant)>,
}

impl<'a> TargetMover<'a> {
    pub fn new(offer: &StepRequest, files: FileResolver, flushes: BorrowedFd<'a>) -> TargetMover<'a> {
        let plan = offer.plan.unwrap_or_default();
        TargetMover {
            plan,
            files,
            user: offer.spec.as_ref().and_then(|spec| spec.credentials.clone()).unwrap_or_default(),
            offer: ProcessRequirements::default(),
            shadow: native::pidfd_open(plan.pid).ok().filter(|_| plan.hop() == MoveKind::Home),
            stub: None,
            image: Image::default(),
            mapped: BTreeMap::new(),
            opened: None,
            locked: LockedFiles::default(),
            flushes,
            clocks: None,
        }
    }

    pub fn step(&mut self, order: StepRequest) -> Result<StepReply, Error> {
        match order.step() {
            MoveStep::Offer => return self.check(order.offer.unwrap_or_default()),
            MoveStep::Stage => {
                let process = Process(order.stub);
                let pidfd = native::pidfd_open(process.0).context("open the stub")?;
                await_stub(process, &pidfd, Some(Instant::now() + STUB_WITHIN))?;
                let stub = self.stub.insert(TracedStub::clear(
                    process,
                    self.offer.scratch,
                    &self.offer.special,
                    Default::default(),
                )?);
                stub.stage(&order.mappings)?;
                return Ok(StepReply { stub: process.0, ..StepReply::default() });
            }
            MoveStep::Layout => {
                self.image = order.image.unwrap_or_default();
                copies::add_segments(&mut self.image);
                self.open_files()?;
                self.stub.as_mut().ok_or(Error::Ended)?.lay_out(
                    &self.image.mappings,
                    &order.ranges,
                    &self.mapped,
                )?;
            }
            MoveStep::KeepAlive => {}
            MoveStep::Restore => self.restore(order.clocks.unwrap_or_default())?,
            MoveStep::Resume if self.plan.hop() == MoveKind::Home => {
                let running_us = self.replace_shadow()?.elapsed().as_micros() as u64;
                return Ok(StepReply { running_us, ..StepReply::default() });
            }
            MoveStep::Resume => {
                let mut stub = self.stub.take().ok_or(Error::Ended)?;
                self.connect(&mut stub.tracee)?;
                stub.tracee.release();
            }
            MoveStep::Abort => self.stub.take().into_iter().for_each(|stub| stub.tracee.kill()),
            step => return Err(Error::refused(format!("{step:?} is no step of the target"))),
        }
        Ok(StepReply::default())
    }

    fn check(&mut self, offer: ProcessRequirements) -> Result<StepReply, Error> {
        let (source, own) = (offer.machine.clone().unwrap_or_default(), survey::machine()?);
        let mut reasons = survey::incompatibilities(&source, &own);
        self.files.compares_content = source.boot_id != own.boot_id;
        let has_digests = offer.required.iter().chain(&offer.mapped).any(|file| !file.digest.is_empty());
        let has_local_files = offer.required.iter().chain(&offer.mapped).any(|file| !file.shared);
        if self.files.compares_content && has_local_files && !has_digests && reasons.is_empty() {
            return Ok(StepReply { wants_digests: true, ..StepReply::default() });
        }
        let meminfo = std::fs::read_to_string(format!("{LOCAL_PROC}/meminfo")).unwrap_or_default();
        let available = StatusFile(meminfo).number("MemAvailable", 10) << 10;
        if offer.memory_bytes > available {
            reasons.push(format!(
                "it needs {} MiB of memory, and {} MiB are available",
                offer.memory_bytes >> 20,
                available >> 20
            ));
        }
        for file in &offer.required {
            // The running process may have closed and removed a shared file, as SQLite does with its journal. If it
            // has not, the move fails at the freeze.
            let may_be_gone = file.shared && !file.is_directory && self.files.device().is_some();
            let failure = self.files.open(file, OFlags::PATH, &self.user).err().filter(|_| !may_be_gone);
            reasons.extend(failure.into_iter().flat_map(Error::reasons));
        }
        let is_missing = |file: &&FileId| self.files.open(file, OFlags::RDONLY, &self.user).is_err();
        let missing = offer.mapped.iter().filter(is_missing).map(|file| file.path.clone()).collect();
        reasons.extend(self.obstacles(offer.timers, offer.descriptor_max)?);
        let taken =
            offer.children.iter().filter(|pid| self.plan.hop() != MoveKind::Home && Process(**pid).exists());
        reasons.extend(taken.map(|pid| format!("its child {pid} runs there, or the pid is in use")));
        let proxy =
            Some(Process(self.plan.pid)).filter(|own| self.plan.hop() != MoveKind::Home && own.exists());
        let mut warnings = Vec::from_iter(proxy.and_then(|proxy| proxy.pidfd_warning(self.plan.target)));
        match Borrower::new(self.plan.target, &offer.directories, offer.devices.clone()) {
            Ok(mut borrower) => {
                warnings.append(&mut borrower.warnings);
                self.files.borrower = Some(borrower.into());
            }
            Err(error) => reasons.extend(error.reasons()),
        }
        self.offer = offer;
        Ok(StepReply {
            reasons,
            warnings,
            missing,
            mover: Process::own().0,
            can_share_input: true,
            takes_trimmed_registers: true,
            takes_aliases: true,
            takes_rings: true,
            ..StepReply::default()
        })
    }

    /// The reasons why the stub, or the shadow that replaces it, could not restore the process. `timers` exceeds the highest timer id.
    fn obstacles(&self, timers: u32, descriptor_max: u32) -> Result<Vec<String>, Error> {
        let is_home = self.plan.hop() == MoveKind::Home;
        let restorer = if is_home { Process(self.plan.pid) } else { Process::own() };
        let credentials = restorer.credentials()?;
        let limits = crate::sys::limits::in_text(&restorer.text("limits")?);
        let descriptors = limits.get(libc::RLIMIT_NOFILE as usize).map_or(0, |limit| limit.hard);
        let is_root = credentials.uids.get(1) == Some(&0);
        let is_confined = credentials.no_new_privs && !is_root
            || credentials.capabilities[3] & NEEDED_CAPABILITIES != NEEDED_CAPABILITIES
            || !namespace::is_of_view(restorer)
            || ["ns/user", "root"]
                .iter()
                .any(|name| restorer.link(name).ok() != Process::own().link(name).ok());
        let is_setuid = std::fs::metadata(STUB).is_ok_and(|stub| stub.mode() & libc::S_ISUID != 0);
        let checks = [
            (
                !is_root && !is_setuid,
                "only root's processes can return home, because node.toml has setuid_stub = false",
            ),
            (
                is_confined,
                "its shadow cannot gain the privileges to restore it (no_new_privs, bounding set or namespace)",
            ),
            (
                u64::from(descriptor_max + SPARE_DESCRIPTORS) > descriptors,
                "it has a descriptor too close to the limit",
            ),
            (
                !inject::can_choose_timer_ids() && timers > if is_home { 0 } else { TIMER_ID_MAX },
                "restoring its POSIX timers needs Linux 6.15",
            ),
        ];
        Ok(checks.into_iter().filter(|check| check.0).map(|check| check.1.to_owned()).collect())
    }

    fn open_files(&mut self) -> Result<(), Error> {
        let (opened, mapped) = reopen::open_all(&self.image, &mut self.files, &self.user)?;
        self.locked.take(&self.image, &opened.descriptions).context("take its locks")?;
        (self.opened, self.mapped) = (Some(opened), mapped);
        self.locked.set_heirs(self.plan.pid, Process::own().0)
    }

    /// Restores everything but the memory.
    fn complete(
        &self,
        tracee: &mut Tracee,
        opened: OpenedFiles,
        clocks: &ProcessClocks,
    ) -> Result<(), Error> {
        let borrower = self.files.borrower()?;
        let is_home = self.plan.hop() == MoveKind::Home;
        children::restore(tracee, &self.image, &borrower.forwarder, is_home)?;
        borrower.admit(tracee)?;
        restore::restore(tracee, &self.image, &opened, clocks, is_home)
    }

    /// Starts the relays, just before the process runs.
    fn connect(&mut self, tracee: &mut Tracee) -> Result<(), Error> {
        let start = Order { number: 1, ..Order::for_object(ObjectId::default(), Action::Start) };
        let forwarder = &self.files.borrower()?.forwarder;
        if !self.image.relayed.is_empty() || !self.image.children.is_empty() {
            forwarder.call(&start, &[self.flushes]).context("start its relays")?;
        } else if forwarder.has_mounted() {
            // A process can outlive the loss of its mounts, so it runs even if the forwarder has just died.
            let _ = forwarder.call(&start, &[self.flushes]);
        }
        self.locked.settle();
        children::report_late_ends(tracee, &self.image);
        Ok(())
    }

    fn restore(&mut self, clocks: ProcessClocks) -> Result<(), Error> {
        let timers = self.image.timers.last().map_or(0, |timer| timer.id + 1);
        let mut reasons =
            self.obstacles(timers, self.image.descriptors.last().map_or(0, |last| last.number))?;
        let taken = self.image.threads.iter().skip(1).filter(|thread| Process(thread.id).exists());
        reasons.extend(taken.map(|thread| format!("its thread id {} is in use", thread.id)));
        refuse_if_any(reasons)?;
        self.stub.as_mut().ok_or(Error::Ended)?.settle_copies(&mut self.image.mappings, &self.mapped)?;
        if self.plan.hop() == MoveKind::Home {
            if !self.image.rings.is_empty() {
                placement::prepare_shadow(Process(self.plan.pid))?;
            }
            self.clocks = Some((clocks, Instant::now()));
            return children::reclaim(&self.image, &self.files.borrower()?.forwarder);
        }
        let tracee = &self.stub.as_ref().ok_or(Error::Ended)?.tracee;
        for number in 0..3 {
            give_to_user(&tracee.descriptor(number)?, &self.user);
        }
        if let Some(input) = &self.image.input {
            let writer = files::reopen(&tracee.descriptor(0)?, OFlags::WRONLY | OFlags::NONBLOCK);
            writer
                .map_err(Into::into)
                .and_then(|writer| fill(writer, input))
                .context("restore unread input")?;
        }
        let (mut stub, opened) = self.stub.take().zip(self.opened.take()).ok_or(Error::Ended)?;
        let completed = self.complete(&mut stub.tracee, opened, &clocks);
        self.stub = Some(stub);
        // Covers the locks that the copy has just taken, in case the original resumes.
        completed.and_then(|()| self.locked.set_heirs(self.plan.pid, Process::own().0))
    }

    /// Returns when the process has all its memory, with the moment at which it began to run.
    fn replace_shadow(&mut self) -> Result<Instant, Error> {
        let (mut holder, shadow) = self.stub.take().zip(self.shadow.take()).ok_or(Error::Ended)?;
        let (opened, (mut clocks, read_at)) =
            self.opened.take().zip(self.clocks.take()).ok_or(Error::Ended)?;
        let process = Process(self.plan.pid);
        let pages = holder.pages(&self.image.mappings);
        // The shadow first writes all output, which takes as long as its reader likes.
        let replaced = await_stub(process, &shadow, None).and_then(|()| {
            let mut stub =
                TracedStub::clear(process, self.offer.scratch, &self.offer.special, Default::default())?;
            stub.lay_out(&self.image.mappings, &[], &self.mapped)?;
            let pages = pages?;
            let lazy = PostCopy::prepare(&mut stub.tracee, &mut holder.tracee, &self.image, &pages)?;
            stub.take_pages(
                &mut holder,
                &ranges::subtract(&pages, lazy.as_ref().map_or(&[], |lazy| &lazy.pages)),
            )?;
            clock::advance(&mut clocks, read_at.elapsed());
            let restore = |tracee: &mut Tracee| {
                self.complete(tracee, opened, &clocks)?;
                self.connect(tracee)
            };
            if let Some(lazy) = lazy {
                return lazy.run(stub.tracee, &mut holder, restore);
            }
            restore(&mut stub.tracee)?;
            stub.tracee.release();
            Ok(Instant::now())
        });
        if replaced.is_err() {
            signal::kill(shadow.as_fd());
        }
        holder.tracee.kill();
        replaced
    }
}

/// Waits until the process has executed the stub and has no tracer.
fn await_stub(process: Process, pidfd: &OwnedFd, until: Option<Instant>) -> Result<(), Error> {
    let identity = |path: &std::path::Path| path.metadata().ok().map(|found| (found.dev(), found.ino()));
    let (stub, begun) = (identity(STUB.as_ref()), Instant::now());
    while identity(&process.path("exe")) != stub || process.status()?.number("TracerPid", 10) != 0 {
        let pause = (begun.elapsed() / 8).clamp(Duration::from_micros(100), Duration::from_millis(50));
        let pause = Timespec { tv_sec: 0, tv_nsec: pause.subsec_nanos().into() };
        if poll(&mut [PollFd::new(pidfd, PollFlags::IN)], Some(&pause)) == Ok(1) {
            return Err(Error::Ended);
        }
        if until.is_some_and(|until| Instant::now() > until) {
            return Err(Error::refused("the stub did not start"));
        }
    }
    Ok(())
}
