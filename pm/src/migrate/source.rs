//! The mover on the node that a process leaves.

use super::{DEPENDENCY, SHADOW_FLAG, shadow_limits};
use crate::image::descriptors::shared_input::InputSharing;
use crate::image::descriptors::{DescriptorClassifier, StandardStreams, shared_input, shared_output};
use crate::image::files::FileResolver;
use crate::image::files::locks::LockedFiles;
use crate::image::hooks::{call_sites, device};
use crate::image::lender::{Lender, children};
use crate::image::memory::MemoryArea;
use crate::image::memory::tracking::DirtyPageTracker;
use crate::image::process::{Process, credentials_in, shown};
use crate::image::state::survey::ProcessSurvey;
use crate::image::state::{capture, survey};
use crate::image::tracee::Tracee;
use crate::image::{Error, ErrorContext, SHADOW, hooks, memory, refuse_if_any, wait_for, word};
use crate::pid_space::clock;
use crate::procfs::stat::{FOREGROUND, GROUP, PARENT, SESSION, START_TIME, TERMINAL};
use crate::sys::{native, ptrace};
use crate::wire::loans::StreamRole;
use crate::wire::migration::{
    DeviceMap, MoveFindings, MoveKind, MovePlan, MoveStep, Obstacle, ProcessRequirements, StepReply,
    StepRequest,
};
use crate::wire::modes::TerminalModes;
use crate::wire::placeholder::Ancestry;
use crate::wire::process_image::{CallSite, DescriptionKind, Image, Thread};
use crate::wire::ranges::Range;
use crate::wire::{Credentials, Signal, StdioMode, TaskSpec, ranges};
use prost::Message;
use rustix::fs::{FileType, OFlags, fstat};
use rustix::termios::{LocalModes, isatty, tcgetattr, tcgetwinsize};
use std::collections::BTreeMap;
use std::os::fd::OwnedFd;
use std::time::Duration;

/// Ranges in one reply.
const RANGES_MAX: usize = 16_384;
/// The largest encoded image; it must fit into one frame with a page list and some output.
const IMAGE_BYTES_MAX: usize = 2 << 20;
/// The longest wait for a new shadow to take over the terminal.
const RAW_MODE_WITHIN: Duration = Duration::from_secs(2);

#[derive(Debug)]
pub struct SourceMover {
    plan: MovePlan,
    process: Process,
    start_time: i64,
    files: FileResolver,
    classifier: DescriptorClassifier,
    /// The task's specification, if the process is a task.
    spec: Option<TaskSpec>,
    /// The streams and ancestry that were offered to the target.
    offered: Option<TaskSpec>,
    locked: LockedFiles,
    /// How the process's standard input is shared, when it first leaves its home.
    input: InputSharing,
    areas: Vec<MemoryArea>,
    sites: Vec<CallSite>,
    /// The code in which `sites` were found.
    searched: Vec<Range>,
    tracker: Option<DirtyPageTracker>,
    /// Pages that no reply has named yet.
    unlisted: Vec<Range>,
    frozen: Option<(Tracee, Image)>,
}

impl SourceMover {
    pub fn new(begin: &StepRequest, files: FileResolver) -> SourceMover {
        let plan = begin.plan.unwrap_or_default();
        let process = Process(plan.pid);
        let streams = begin.spec.as_ref().map_or(StandardStreams::Own, |spec| StandardStreams::OfTask {
            pipes: begin.pipes.clone(),
            on_terminal: if spec.stdio() == StdioMode::Pty { 0b111 } else { spec.on_terminal() },
        });
        SourceMover {
            plan,
            process,
            start_time: process.stat([START_TIME]).map_or(0, |fields| fields[0]),
            files,
            classifier: DescriptorClassifier::new(process, streams, begin.caller),
            spec: begin.spec.clone(),
            offered: None,
            locked: LockedFiles::default(),
            input: InputSharing::None,
            areas: Vec::new(),
            sites: Vec::new(),
            searched: Vec::new(),
            tracker: None,
            unlisted: Vec::new(),
            frozen: None,
        }
    }

    pub fn step(&mut self, order: StepRequest) -> Result<StepReply, Error> {
        if let Some(tracker) = &mut self.tracker {
            tracker.unsent(&order.ranges);
        }
        match order.step() {
            MoveStep::Begin => self.offer(order.requester),
            MoveStep::Digest => {
                self.files.compares_content = true;
                self.offer(None)
            }
            MoveStep::Track => {
                self.check_identity()?;
                self.tracker = DirtyPageTracker::start(self.process, &self.areas)?;
                let mappings = self.tracker.as_ref().map(|tracker| tracker.mappings.clone());
                Ok(StepReply { mappings: mappings.unwrap_or_default(), ..StepReply::default() })
            }
            MoveStep::Scan => {
                self.unlisted = self.tracker.as_mut().map_or(Ok(Vec::new()), DirtyPageTracker::scan)?;
                Ok(self.next_pages())
            }
            MoveStep::More => Ok(self.next_pages()),
            MoveStep::Freeze => self.freeze(&order),
            MoveStep::Commit => {
                self.frozen.as_ref().ok_or(Error::Ended)?.0.kill_on_exit(true).map(|()| StepReply::default())
            }
            MoveStep::Finish => self.finish(),
            MoveStep::Abort => {
                self.locked.settle();
                self.frozen.take().into_iter().for_each(|(tracee, _)| tracee.release());
                Ok(StepReply::default())
            }
            step => Err(Error::refused(format!("{step:?} is no step of the source"))),
        }
    }

    /// Fails if the pid now belongs to another process.
    fn check_identity(&self) -> Result<(), Error> {
        if self.process.stat([START_TIME])? == [self.start_time] { Ok(()) } else { Err(Error::Ended) }
    }

    fn survey(&mut self, missing: &[Vec<u8>], is_frozen: bool) -> Result<ProcessSurvey, Error> {
        let mut survey =
            survey::survey(self.process, &mut self.files, &mut self.classifier, missing, is_frozen)?;
        self.check_identity()?;
        let code = call_sites::searched_code(self.process, &survey.areas);
        if !is_frozen || code != self.searched {
            (self.sites, self.searched) = (call_sites::find(self.process, &survey.areas)?, code);
        }
        survey.reasons.extend(device::obstacle(&survey.image, &survey.areas, &self.sites));
        let uids = credentials_in(&survey.status).uids;
        if self.plan.hop() == MoveKind::First
            && uids.iter().any(|uid| Some(*uid) != self.plan.task.map(|task| task.uid))
        {
            survey.reasons.push("it runs set-user-id".into());
        }
        if self.plan.hop() == MoveKind::First {
            survey.reasons.extend(shadow_limits::obstacles(&survey.image));
        }
        Ok(survey)
    }

    fn offer(&mut self, requester: Option<u32>) -> Result<StepReply, Error> {
        let credentials = self.process.credentials()?;
        if requester.is_some_and(|uid| credentials.uids.iter().any(|own| *own != uid)) {
            let reason = "only its owner or root may move it".into();
            return Ok(StepReply::refusal_for(Obstacle::Forbidden, vec![reason]));
        }
        let id = |ids: &[u32]| ids.get(1).copied().unwrap_or(u32::MAX);
        let user = Credentials {
            uid: id(&credentials.uids),
            gid: id(&credentials.gids),
            groups: credentials.groups,
        };
        // The survey refuses a process whose root is gone with its main thread.
        if self.files.lender.is_none() && self.process.link("root").is_ok() {
            self.files.lender = Some(Lender::new(
                self.process,
                self.plan.source,
                user.clone(),
                self.plan.hop() == MoveKind::First,
            )?);
        }
        let mut survey = self.survey(&[], false)?;
        let timers = capture::timers(self.process).unwrap_or_else(|error| {
            survey.reasons.extend(error.reasons());
            Vec::new()
        });
        if self.spec.is_none() {
            self.input = shared_input::find(self.process);
        }
        if let InputSharing::Refused(reason) = &self.input {
            survey.reasons.push(reason.clone());
        }
        // At home, a pidfd stays with the shadow.
        let pidfd = self.spec.as_ref().and_then(|_| self.process.pidfd_warning(self.plan.source));
        let changes =
            [self.clock_warning(&survey.image), limit_warning(&survey.image), self.terminal_warning(), pidfd];
        let dependencies = self.dependencies(&survey.image);
        let warnings = changes
            .into_iter()
            .flatten()
            .chain(dependencies.clone())
            .chain(self.lost_directories())
            .collect();
        let findings = Some(MoveFindings { obstacle: survey.obstacle.into(), dependencies });
        let (required, mapped) = survey.files();
        let offer = ProcessRequirements {
            name: survey.name(),
            machine: Some(survey::machine()?),
            memory_bytes: survey
                .areas
                .iter()
                .map(|area| area.private_bytes)
                .chain(survey.image.mappings.iter().map(|mapping| ranges::bytes(&mapping.content)))
                .sum(),
            required,
            mapped,
            special: survey
                .image
                .mappings
                .iter()
                .filter(|mapping| !mapping.special.is_empty())
                .cloned()
                .collect(),
            scratch: memory::free_address(&survey.areas)?,
            threads: survey.threads.clone(),
            timers: timers.last().map_or(0, |timer| timer.id + 1),
            descriptor_max: survey.image.descriptors.last().map_or(0, |last| last.number),
            directories: self.lender()?.directories.lent.clone(),
            children: survey.image.children.iter().map(|child| child.pid).collect(),
            devices: DeviceMap::read(self.process, &self.sites)?,
        };
        let mut spec = match self.spec.clone() {
            Some(spec) => self.onward(spec)?,
            None => self.first(&survey.image)?,
        };
        spec.credentials = Some(user);
        (self.areas, self.offered) = (survey.areas, Some(streams_of(&spec)));
        let (plan, reasons) = (Some(self.plan), survey.reasons);
        Ok(StepReply {
            reasons,
            warnings,
            findings,
            plan,
            offer: Some(offer),
            spec: Some(spec),
            ..StepReply::default()
        })
    }

    fn lender(&self) -> Result<&Lender, Error> {
        self.files.lender.as_ref().ok_or(Error::Ended)
    }

    /// What the process will need of nodes other than the target.
    fn dependencies(&self, image: &Image) -> Vec<String> {
        let Ok(Lender { directories, .. }) = self.lender() else { return Vec::new() };
        let mut needs = BTreeMap::<u32, Vec<String>>::new();
        directories
            .lent
            .iter()
            .for_each(|lent| needs.entry(lent.loan.host).or_default().push(shown(&lent.path)));
        needs
            .values_mut()
            .for_each(|paths| *paths = vec![format!("any files that it uses in {}", paths.join(", "))]);
        for host in
            image.relayed.iter().map(|stream| stream.loan.host).collect::<std::collections::BTreeSet<_>>()
        {
            needs.entry(host).or_default().push("its pipes and connections".into());
        }
        for file in image.descriptions.iter().filter_map(|open| open.file.as_ref()) {
            if let Some(loan) = file.loan.as_ref().filter(|loan| loan.role() == StreamRole::Shared) {
                needs.entry(loan.host).or_default().push(format!("its output to {}", shown(&file.path)));
            }
        }
        if let Some(task) = self.plan.task.filter(|_| !image.children.is_empty()) {
            needs.entry(task.home).or_default().push("its children".into());
        }
        needs.remove(&self.plan.target);
        needs
            .iter()
            .map(|(node, what)| format!("{DEPENDENCY} {node} for {}", what.join(", and for ")))
            .collect()
    }

    fn lost_directories(&self) -> impl Iterator<Item = String> {
        let lost = self.files.lender.iter().flat_map(|lender| &lender.directories.lost);
        lost.map(|(path, _)| format!("its {path:?} was lost with its node; it will see the target's"))
    }

    fn clock_warning(&self, image: &Image) -> Option<String> {
        let vdso = memory::vdso(&image.mappings).ok()?;
        let is_in_vdso = |site: &CallSite| {
            site.number() == Some(call_sites::CLOCK_GETTIME) && (vdso.start..vdso.end).contains(&site.address)
        };
        (!self.sites.iter().any(is_in_vdso))
            .then(|| "its CPU clocks cannot continue with this kernel's vDSO".into())
    }

    /// Whether the terminal on standard input edits lines; `None` unless the process is at home and in its foreground.
    fn edits_lines(&self) -> Option<bool> {
        let is_in_front = self.spec.is_none() && self.ancestry().ok()?.foreground;
        let modes = tcgetattr(is_in_front.then(|| self.process.descriptor(0))?.ok()?).ok()?;
        Some(modes.local_modes.contains(LocalModes::ICANON))
    }

    /// The shadow takes the modes that it finds for the ones to restore.
    fn terminal_warning(&self) -> Option<String> {
        (!self.edits_lines()?)
            .then(|| "its terminal is in raw mode, and may stay so when it ends; run `stty sane` then".into())
    }

    fn ancestry(&self) -> Result<Ancestry, Error> {
        let [parent, group, session, terminal, front] =
            self.process.stat([PARENT, GROUP, SESSION, TERMINAL, FOREGROUND])?;
        let (terminal, foreground) = (terminal != 0, terminal != 0 && front == group);
        Ok(Ancestry {
            parent: parent as u32,
            group: group as u32,
            session: session as u32,
            terminal,
            foreground,
        })
    }

    /// The task specification for a process that leaves its home node. Its shadow derives the same streams (`client::IoSetup`).
    fn first(&self, image: &Image) -> Result<TaskSpec, Error> {
        let ancestry = self.ancestry()?;
        let pidfd = native::pidfd_open(self.process.0).context("open the process")?;
        let copy = |number: u32| {
            rustix::process::pidfd_getfd(&pidfd, number as i32, rustix::process::PidfdGetfdFlags::empty())
                .ok()
        };
        let relayed = relayed_streams(image);
        let streams = [0, 1, 2].map(|number| copy(number).filter(|_| relayed >> number & 1 == 1));
        let stats = streams.each_ref().map(|stream| stream.as_ref().and_then(|stream| fstat(stream).ok()));
        let identity = |number: usize| stats[number].map(|stat| (stat.st_dev, stat.st_ino));
        let stdio = match streams.iter().all(|stream| stream.as_ref().is_some_and(isatty)) {
            true => StdioMode::Pty,
            false if identity(1) == identity(2) => StdioMode::Merged,
            false => StdioMode::Pipes,
        };
        let of_terminal = image
            .descriptors
            .iter()
            .filter(|open| kind_of(image, open.number) == Some(DescriptionKind::Terminal));
        let on_terminal =
            of_terminal.clone().filter(|open| open.number <= 2).map(|open| 1 << open.number).sum();
        let terminal: Option<OwnedFd> = match stdio {
            StdioMode::Pty => copy(0),
            _ => of_terminal.clone().next().and_then(|open| copy(open.number)),
        };
        let size = terminal.as_ref().and_then(|terminal| tcgetwinsize(terminal).ok());
        Ok(TaskSpec {
            stdio: stdio.into(),
            rows: size.map_or(0, |size| size.ws_row.into()),
            columns: size.map_or(0, |size| size.ws_col.into()),
            modes: terminal.and_then(|terminal| tcgetattr(terminal).ok()).as_ref().map(TerminalModes::of),
            keep_pid: self.process.0,
            family: Some(ancestry),
            detached: ancestry.session > 1 && !ancestry.terminal,
            on_terminal: (ancestry.terminal && stdio != StdioMode::Pty).then_some(on_terminal),
            sips: stats[0].is_some_and(|stat| FileType::from_raw_mode(stat.st_mode) == FileType::Fifo),
            shares_input: self.input == InputSharing::InTurn,
            on_null: !relayed & 0b111,
            may_widen: stdio != StdioMode::Pty,
            may_return: true,
            ..TaskSpec::default()
        })
    }

    /// The task's specification, with its ancestry brought up to date.
    fn onward(&self, mut spec: TaskSpec) -> Result<TaskSpec, Error> {
        let (now, pid) = (self.ancestry()?, self.process.0);
        if let Some(ancestry) = &mut spec.family {
            ancestry.foreground = now.foreground;
            if now.parent == 1 {
                ancestry.parent = 1;
            }
            if now.session == pid {
                (ancestry.session, ancestry.group, ancestry.terminal) = (pid, pid, now.terminal);
            } else if now.group == pid && (spec.on_terminal.is_none() || now.foreground) {
                ancestry.group = pid;
            }
        }
        Ok(spec)
    }

    fn next_pages(&mut self) -> StepReply {
        let pages = self.unlisted.drain(..self.unlisted.len().min(RANGES_MAX)).collect();
        StepReply { pages, more: !self.unlisted.is_empty(), ..StepReply::default() }
    }

    fn freeze(&mut self, order: &StepRequest) -> Result<StepReply, Error> {
        self.check_identity()?;
        let wait_channel = |tid| (tid, Process(tid).text("wchan").unwrap_or_default());
        let wait_channels: BTreeMap<u32, String> =
            self.process.list("task")?.into_iter().map(wait_channel).collect();
        let mut tracee = Tracee::stop(self.process, true)?;
        match self.capture(&mut tracee, &wait_channels, order) {
            Ok((image, discard)) => {
                let clocks = Some(clock::read(self.process.0));
                self.frozen = Some((tracee, image.clone()));
                Ok(StepReply { image: Some(image), discard, clocks, ..self.next_pages() })
            }
            Err(error) => {
                self.locked.settle();
                tracee.release();
                Err(error)
            }
        }
    }

    /// The image, and the pages that the target must discard.
    fn capture(
        &mut self,
        tracee: &mut Tracee,
        wait_channels: &BTreeMap<u32, String>,
        order: &StepRequest,
    ) -> Result<(Image, Vec<Range>), Error> {
        let (missing, mover) = (&order.missing, order.mover);
        if tracee.is_stopped {
            return Err(Error::refused("it is stopped; continue it first"));
        }
        children::await_local(self.process, self.lender()?);
        let ProcessSurvey { mut image, mut areas, mut reasons, .. } = self.survey(missing, true)?;
        if self.spec.is_none() && self.offered != Some(streams_of(&self.first(&image)?)) {
            reasons.push("its standard streams or its relatives changed during the move".into());
        }
        if self.lender()?.has_lost_stores() {
            reasons.push(crate::wire::loans::LOST_STORES.into());
        }
        let Lender { directories, user, .. } = self.lender()?;
        let new = directories.missing(self.process, user)?;
        reasons.extend(new.iter().map(|path| format!("it began to use {path:?} during the move")));
        for (tid, saved) in &mut tracee.threads {
            if !saved.registers.is_native() {
                reasons.push("it is a 32-bit program".into());
            } else if !saved
                .registers
                .detach_from_restart_block(wait_channels.get(tid).map_or("", String::as_str))
            {
                reasons.push(format!("thread {tid} is in a system call that cannot be continued"));
            }
        }
        refuse_if_any(reasons)?;
        if self.spec.is_none() && !image.children.is_empty() {
            shared_output::mark(self.process, &mut image);
        }
        capture::capture(tracee, &mut image, &self.sites, self.files.device())?;
        if order.adds_aliases {
            memory::copies::add_aliases(tracee, &mut areas, &mut image.mappings)?;
        }
        let pages = memory::pages(self.process, &areas, &image.mappings)?;
        pages.mark_empty(&mut image.mappings);
        // A target of release 0.2 writes no hooks.
        if mover != 0 {
            hooks::place(&mut image)?;
        }
        let (unlisted, discard) = match &self.tracker {
            Some(tracker) => tracker.remainder(&pages),
            None => (pages.all, Vec::new()),
        };
        if order.trims_registers {
            image.threads.iter_mut().for_each(Thread::trim_registers);
        }
        if image.encoded_len() > IMAGE_BYTES_MAX || discard.len() > RANGES_MAX {
            return Err(Error::refused(
                "its mappings, threads and pipe contents take more than 2 MiB to describe",
            ));
        }
        if mover == 0 && !image.suits_old_target() || !order.may_have_rings && !image.rings.is_empty() {
            return Err(Error::refused(
                "the target has an older release, which cannot restore all that it has; upgrade and restart that node",
            ));
        }
        self.locked = LockedFiles::of(self.process, &image)?;
        self.locked.set_heirs(self.process.0, mover)?;
        self.unlisted = unlisted;
        Ok((image, discard))
    }

    fn finish(&mut self) -> Result<StepReply, Error> {
        let (mut tracee, image) = self.frozen.take().ok_or(Error::Ended)?;
        self.locked = LockedFiles::default();
        let mut late = self.late_signals(&tracee, &image);
        if self.plan.hop() != MoveKind::First {
            tracee.kill();
            return Ok(StepReply { late, ..StepReply::default() });
        }
        // Signals for the whole process or its leader stay pending, and the shadow forwards them.
        late.retain(|signal| signal.thread != 0 && signal.thread != self.process.0);
        match self.become_shadow(&mut tracee, &image) {
            Ok(()) => tracee.release(),
            Err(error) => {
                tracee.kill();
                return Err(error);
            }
        }
        // Until the shadow has made the terminal raw, both it and the task's terminal would echo what is typed.
        if self.offered.as_ref().is_some_and(TaskSpec::has_keys) {
            wait_for(RAW_MODE_WITHIN, || (self.edits_lines() != Some(true)).then_some(()));
        }
        Ok(StepReply { late, ..StepReply::default() })
    }

    fn late_signals(&self, tracee: &Tracee, image: &Image) -> Vec<Signal> {
        let base = Signal { target: self.process.0.cast_signed(), privileged: true, ..Signal::default() };
        let Ok(queues) = capture::pending(image) else {
            return vec![Signal { number: libc::SIGKILL as u32, ..base }];
        };
        let captured = [(0, &image.pending)]
            .into_iter()
            .chain(image.threads.iter().map(|thread| (thread.id, &thread.pending)));
        let mut late: Vec<Signal> =
            tracee.deferred.iter().map(|number| Signal { number: *number as u32, ..base.clone() }).collect();
        for ((thread, captured), queue) in captured.zip(&queues) {
            for info in queue.iter().skip(captured.len()).filter(|info| !is_from_timer(info)) {
                let [number, _, code, _, sender, sender_uid, low, high] =
                    std::array::from_fn(|index| word(info, index));
                // Only a queued signal may name its sender and code.
                let code =
                    Some(code.cast_signed()).filter(|code| *code < 0 && *code != libc::SI_TKILL).unwrap_or(0);
                let value = u64::from(high) << 32 | u64::from(low);
                late.push(Signal { number, code, sender, sender_uid, value, thread, ..base.clone() });
            }
        }
        late
    }

    /// Makes the original process execute `ssi-shadow`, with all signals blocked and without the pending signals that its copy has taken over.
    fn become_shadow(&self, tracee: &mut Tracee, image: &Image) -> Result<(), Error> {
        let (leader, task) = (tracee.leader(), self.plan.task.unwrap_or_default());
        let relayed = relayed_streams(image);
        for number in (0..3).filter(|number| relayed >> number & 1 == 1) {
            // Clear O_NONBLOCK, which the migrated process can no longer reset for the stream's other users.
            let stream = tracee.descriptor(number)?;
            let _ = rustix::fs::fcntl_getfl(&stream)
                .and_then(|flags| rustix::fs::fcntl_setfl(&stream, flags - OFlags::NONBLOCK));
        }
        tracee.take_control(memory::vdso(&image.mappings)?)?;
        tracee.map_scratch(0)?;
        let mut calls = tracee.calls();
        let (zero, null) = (calls.buffer(capture::TIMER_BYTES), calls.bytes(b"/dev/null"));
        for which in 0..3 {
            calls.may(libc::SYS_setitimer, &[which, zero, 0]);
        }
        for timer in &image.timers {
            calls.may(libc::SYS_timer_settime, &[timer.id.into(), 0, zero, 0]);
        }
        calls.may(libc::SYS_close_range, &[3, u32::MAX.into(), 0]);
        for number in (0..3).filter(|number| relayed >> number & 1 == 0) {
            calls.may(libc::SYS_close, &[number]);
            calls.must("open /dev/null", libc::SYS_openat, &[0, null, libc::O_RDWR as u64]);
        }
        for number in 0..3 {
            calls.may(libc::SYS_fcntl, &[number, libc::F_SETFD as u64, 0]);
        }
        shadow_limits::raise(&mut calls, image);
        let root = calls.bytes(b"/");
        calls.may(libc::SYS_chdir, &[root]);
        tracee.run(leader, &calls)?;
        let forwarder = &self.lender()?.forwarder;
        let reaper =
            (!image.children.is_empty()).then(|| children::connect_reaper(tracee, forwarder)).transpose()?;

        let mut calls = tracee.calls();
        let zero = calls.buffer(16);
        for (shared, captured) in [(false, &image.threads[0].pending), (true, &image.pending)] {
            let queue = ptrace::pending(leader, shared).context("read pending signals")?;
            let carried = queue
                .iter()
                .enumerate()
                .filter(|(index, info)| *index < captured.len() || is_from_timer(info));
            for (_, info) in carried {
                let set = calls.words(&[1 << (word(info, 0) - 1)]);
                calls.may(libc::SYS_rt_sigtimedwait, &[set, 0, zero, 8]);
            }
        }
        let numbers = [u64::from(self.plan.target), task.session].map(|number| number.to_string());
        let words = [SHADOW, SHADOW_FLAG, &numbers[0], &numbers[1]].map(|word| calls.bytes(word.as_bytes()));
        let name = calls.bytes(&image.threads[0].name);
        let reaper = reaper.map(|number| calls.bytes(number.to_string().as_bytes()));
        let arguments = calls.words(&[&words[..], &[name], reaper.as_slice()].concat());
        tracee.run(leader, &calls)?;
        tracee.call("execute the shadow", libc::SYS_execve, [words[0], arguments, zero, 0, 0, 0])?;
        ptrace::set_mask(leader, u64::MAX).context("block signals")
    }
}

/// The kernel checks the limit against its own count of CPU time, which cannot be set.
fn limit_warning(image: &Image) -> Option<String> {
    let limit = image.limits.iter().find(|limit| limit.resource == libc::RLIMIT_CPU)?;
    (limit.soft != libc::RLIM_INFINITY)
        .then(|| format!("its limit of {} s of CPU time (ulimit -t) counts from zero again", limit.soft))
}

fn kind_of(image: &Image, number: u32) -> Option<DescriptionKind> {
    let descriptor = image.descriptors.iter().find(|descriptor| descriptor.number == number)?;
    Some(image.descriptions.get(descriptor.description as usize)?.kind())
}

/// The standard streams that the shadow relays, as a bit set.
fn relayed_streams(image: &Image) -> u32 {
    let is_relayed = |number: &u32| {
        matches!(kind_of(image, *number), Some(DescriptionKind::Stream | DescriptionKind::Terminal))
    };
    (0..3).filter(is_relayed).map(|number| 1 << number).sum()
}

/// The fields of a specification that must not change during the move, because the target has already set up the streams from them.
fn streams_of(spec: &TaskSpec) -> TaskSpec {
    let ancestry = spec.family.map(|ancestry| Ancestry { foreground: false, ..ancestry });
    TaskSpec { family: ancestry, modes: None, rows: 0, columns: 0, credentials: None, ..spec.clone() }
}

/// True for a timer's signal, which the copy's restored timers will send again.
fn is_from_timer(info: &[u8]) -> bool {
    let (number, code) = (word(info, 0).cast_signed(), word(info, 2).cast_signed());
    code == libc::SI_TIMER
        || code == libc::SI_KERNEL && [libc::SIGALRM, libc::SIGVTALRM, libc::SIGPROF].contains(&number)
}
