//! Gives a stub, whose memory is in place, the rest of a process's state.
//!
//! The stub has root's capabilities until its credentials are restored, which comes after every step that needs them.

use super::affinity::CoreMap;
use super::capture::{ACTION_BYTES, TIMER_BYTES};
use crate::image::arch::Registers;
use crate::image::descriptors::events;
use crate::image::files::locks;
use crate::image::hooks::UncorrectedValues;
use crate::image::hooks::cpu_clocks::ClockQuery;
use crate::image::hooks::cpu_numbers::CpuTranslation;
use crate::image::memory::rebuild::{MOVER, with_file};
use crate::image::memory::shared_memory;
use crate::image::process::Process;
use crate::image::tracee::{SavedThread, SyscallBatch, Tracee};
use crate::image::{Error, ErrorContext, arch, hooks, word};
use crate::pid_space::clock;
use crate::sys::{inject, ptrace};
use crate::wire::ProcessClocks;
use crate::wire::migration::DeviceMap;
use crate::wire::process_image::{DescriptionKind, Image, Thread, ThreadCredentials};
use std::os::fd::{AsRawFd, OwnedFd};

const THREAD_FLAGS: i32 = libc::CLONE_VM
    | libc::CLONE_FS
    | libc::CLONE_FILES
    | libc::CLONE_SIGHAND
    | libc::CLONE_THREAD
    | libc::CLONE_SYSVSEM;
pub const CAPABILITY_VERSION_3: u64 = 0x2008_0522;
/// Descriptors that a stub needs above the highest of the process.
pub const SPARE_DESCRIPTORS: u32 = 8;

/// Files that the migration helper has opened on this node for the process being restored.
#[derive(Debug)]
pub struct OpenedFiles {
    /// One for each description; none for streams, terminals and its own memory.
    pub descriptions: Vec<Option<OwnedFd>>,
    pub directory: OwnedFd,
    pub program: Option<OwnedFd>,
    /// The device number of the cluster filesystem on this node.
    pub device: Option<u64>,
    pub lent_devices: DeviceMap,
}

/// Restores the image's remaining state in the stub, and leaves it stopped, ready to be released. `is_committed`: the original
/// has ended, so an error loses the process.
pub fn restore(
    tracee: &mut Tracee,
    image: &Image,
    opened: &OpenedFiles,
    clocks: &ProcessClocks,
    is_committed: bool,
) -> Result<(), Error> {
    let credentials = image.credentials.clone().unwrap_or_default();
    if credentials.uids.len() != 4 || credentials.gids.len() != 4 || credentials.capabilities.len() != 5 {
        return Err(Error::refused("the image has no credentials"));
    }
    let leader = tracee.leader();
    continue_clocks(tracee, clocks)?;
    // Errors are ignored: only root may lower `oom_score_adj`, and it is only a hint.
    let _ = std::fs::write(tracee.process.path("oom_score_adj"), image.oom_score_adj.to_string());
    let mut calls = tracee.calls();
    set_attributes(&mut calls, image, opened);
    place_descriptors(&mut calls, tracee, image, opened)?;
    events::add_watches(&mut calls, image);
    locks::take_posix(&mut calls, image, is_committed);
    shared_memory::protect(&mut calls, image);
    set_limits(&mut calls, tracee, image)?;
    for thread in image.threads.iter().filter(|thread| !tracee.threads.contains_key(&thread.id)) {
        create_thread(&mut calls, thread.id);
    }
    tracee.run(leader, &calls)?;
    let current = tracee.process.credentials()?;
    let mut times = Vec::new();
    let translation = image.cpu_numbers.as_ref().map(|numbers| CpuTranslation::new(numbers, tracee.process));
    let cores = match &translation {
        Some(translation) => translation.core_map(),
        None => CoreMap::choose(
            tracee.process,
            image.threads.iter().flat_map(|thread| thread.cpus.clone()).collect(),
        ),
    };
    for thread in &image.threads {
        if !tracee.threads.contains_key(&thread.id) {
            tracee.adopt(thread.id)?;
        }
        let mut calls = tracee.calls();
        set_schedule(&mut calls, thread);
        cores.bind(&mut calls, &thread.cpus);
        set_credentials(&mut calls, &credentials, &current, image.keeps_capabilities);
        set_thread(&mut calls, leader, thread);
        let query = ClockQuery::of_thread(&mut calls, thread.id);
        let results = tracee.run(thread.id, &calls)?;
        times.extend(query.read_times(tracee, &results)?);
        if let Some(what) = difference(&credentials, &Process(thread.id).credentials()?) {
            return Err(Error::refused(format!("its {what} cannot be restored")));
        }
    }
    let mut calls = tracee.calls();
    calls.must(
        "restore a process attribute",
        libc::SYS_prctl,
        &[libc::PR_SET_DUMPABLE as u64, image.dumpable.into()],
    );
    for info in &image.pending {
        let arguments = [leader.into(), word(info, 0).into(), calls.bytes(info)];
        calls.must("queue a signal", libc::SYS_rt_sigqueueinfo, &arguments);
    }
    set_timers(&mut calls, image);
    let query = ClockQuery::of_process(&mut calls);
    let results = tracee.run(leader, &calls)?;
    times.extend(query.read_times(tracee, &results)?);
    let native = UncorrectedValues { times, device: opened.device };
    image
        .hooks
        .iter()
        .try_for_each(|hooks| hooks::restore(tracee, hooks, &native, opened.lent_devices.clone()))?;
    image.threads.iter().try_for_each(|thread| set_registers(tracee, thread))?;
    translation.iter().try_for_each(|translation| translation.install(tracee, image))?;
    tracee.ignores_trap = image.ignores_trap();
    tracee.restore_threads()
}

pub fn create_thread(calls: &mut SyscallBatch, id: u32) {
    let tid = calls.words(&[id.into()]);
    let arguments = calls.words(&[THREAD_FLAGS as u64, 0, 0, 0, 0, 0, 0, 0, tid, 1]);
    calls.must("create a thread with its id", libc::SYS_clone3, &[arguments, 80]);
}

fn continue_clocks(tracee: &mut Tracee, clocks: &ProcessClocks) -> Result<(), Error> {
    let Some(offsets) = clock::adjustment(clocks, tracee.leader()) else { return Ok(()) };
    tracee.call("create a time namespace", libc::SYS_unshare, [libc::CLONE_NEWTIME as u64, 0, 0, 0, 0, 0])?;
    std::fs::write(tracee.process.path("timens_offsets"), offsets).context("set the clocks")?;
    let namespace =
        std::fs::File::open(tracee.process.path("ns/time_for_children")).context("set the clocks")?;
    let mut calls = tracee.calls();
    with_file(&mut calls, &namespace, |calls, number| {
        calls.must("enter a time namespace", libc::SYS_setns, &[number, libc::CLONE_NEWTIME as u64]);
    });
    tracee.run(tracee.leader(), &calls).map(drop)
}

fn set_attributes(calls: &mut SyscallBatch, image: &Image, opened: &OpenedFiles) {
    with_file(calls, &opened.directory, |calls, number| {
        calls.must("enter the working directory", libc::SYS_fchdir, &[number]);
    });
    calls.may(libc::SYS_umask, &[image.umask.into()]);
    // struct prctl_mm_map ends with the auxiliary vector, its size and the program's descriptor.
    let set_layout = |calls: &mut SyscallBatch, what, program: u64| {
        let auxv = calls.bytes(&image.auxv);
        let map =
            calls.words(&[&image.layout[..], &[auxv, program << 32 | image.auxv.len() as u64]].concat());
        calls.must(what, libc::SYS_prctl, &[libc::PR_SET_MM as u64, libc::PR_SET_MM_MAP as u64, map, 104]);
    };
    set_layout(calls, "restore the memory layout", u32::MAX.into());
    if let Some(program) = &opened.program {
        with_file(calls, program, |calls, number| set_layout(calls, "", number));
    }
    for (signal, action) in (1..).zip(image.actions.chunks(ACTION_BYTES)) {
        if ![libc::SIGKILL, libc::SIGSTOP].contains(&signal) {
            let arguments = [signal as u64, calls.bytes(action), 0, 8];
            calls.must("restore a signal handler", libc::SYS_rt_sigaction, &arguments);
        }
    }
    calls.may(libc::SYS_prctl, &[libc::PR_SET_CHILD_SUBREAPER as u64, image.subreaper.into()]);
    calls.may(libc::SYS_prctl, &[libc::PR_SET_THP_DISABLE as u64, image.huge_pages_disabled.into()]);
    for command in (0..32).map(|bit| 1 << bit).filter(|command| image.barriers & command != 0) {
        calls.must("register for memory barriers", libc::SYS_membarrier, &[command.into()]);
    }
    if image.features >> arch::OPTIONAL_FEATURE & 1 == 1 {
        calls.must(
            "enable a processor feature",
            arch::FEATURE_CALL,
            &[arch::REQUEST_FEATURE, arch::OPTIONAL_FEATURE],
        );
    }
    for mapping in image.mappings.iter().filter(|mapping| mapping.locked) {
        let arguments = [mapping.start, mapping.range().len(), libc::MLOCK_ONFAULT.into()];
        calls.must("lock memory", libc::SYS_mlock2, &arguments);
    }
}

fn place_descriptors(
    calls: &mut SyscallBatch,
    tracee: &Tracee,
    image: &Image,
    opened: &OpenedFiles,
) -> Result<(), Error> {
    let is_terminal =
        |number: u32| number <= 2 && tracee.descriptor(number).is_ok_and(rustix::termios::isatty);
    // First move the standard streams and the mover's pidfd to numbers that the process does not use. Its limit may
    // leave none above its highest. The lowest stays free, because new descriptors arrive there.
    let is_unused =
        |number: &u64| image.descriptors.binary_search_by_key(number, |used| used.number.into()).is_err();
    let spare = (0..).filter(is_unused).skip(1).filter(|number| *number > MOVER);
    let parked = Vec::from_iter(spare.take(MOVER as usize + 1));
    for (number, place) in (0..).zip(&parked) {
        calls.must("move a descriptor", libc::SYS_dup3, &[number, *place, 0]);
    }
    calls.must("close descriptors", libc::SYS_close_range, &[0, MOVER, 0]);
    let (terminal, mut lowest_free) = (calls.bytes(b"/dev/tty"), 0);
    for descriptor in &image.descriptors {
        let (number, index) = (u64::from(descriptor.number), descriptor.description as usize);
        let description =
            image.descriptions.get(index).ok_or_else(|| Error::refused("the image is malformed"))?;
        let flags = u64::from(description.flags);
        let copied = match (&opened.descriptions[index], description.kind()) {
            (Some(file), _) => {
                calls.must(
                    "take a file",
                    libc::SYS_pidfd_getfd,
                    &[parked[MOVER as usize], file.as_raw_fd() as u64, 0],
                );
                lowest_free
            }
            (None, DescriptionKind::Terminal) if !is_terminal(description.index) => {
                calls.must("open the terminal", libc::SYS_openat, &[0, terminal, flags]);
                lowest_free
            }
            (None, DescriptionKind::OwnMemory) => {
                match image.descriptors.iter().find(|first| first.description == descriptor.description) {
                    Some(first) if first.number != descriptor.number => first.number.into(),
                    _ => {
                        let path = calls.bytes(format!("{}/self/mem", crate::procfs::LOCAL_PROC).as_bytes());
                        calls.must("open its own memory", libc::SYS_openat, &[0, path, flags]);
                        calls.may(libc::SYS_lseek, &[lowest_free, description.offset, 0]);
                        lowest_free
                    }
                }
            }
            (None, _) => {
                let stream = *parked
                    .get(description.index as usize)
                    .ok_or_else(|| Error::refused("the image is malformed"))?;
                if flags & libc::O_NONBLOCK as u64 != 0 {
                    let on = calls.words(&[1]);
                    calls.may(libc::SYS_ioctl, &[stream, libc::FIONBIO, on]);
                }
                stream
            }
        };
        if copied != number {
            calls.must("move a descriptor", libc::SYS_dup3, &[copied, number, 0]);
            if copied == lowest_free {
                calls.may(libc::SYS_close, &[copied]);
            }
        }
        calls.must(
            "set descriptor flags",
            libc::SYS_fcntl,
            &[number, libc::F_SETFD as u64, descriptor.close_on_exec.into()],
        );
        lowest_free += u64::from(number == lowest_free);
    }
    let end = image.descriptors.last().map_or(0, |last| u64::from(last.number) + 1);
    for place in parked.into_iter().filter(|place| *place < end) {
        calls.must("close descriptors", libc::SYS_close, &[place]);
    }
    calls.must("close descriptors", libc::SYS_close_range, &[end, u32::MAX.into(), 0]);
    Ok(())
}

/// Restores the resource limits, clamped to what this node's root may set, as for a remote command.
fn set_limits(calls: &mut SyscallBatch, tracee: &Tracee, image: &Image) -> Result<(), Error> {
    for (wanted, own) in image.limits.iter().zip(crate::sys::limits::in_text(&tracee.process.text("limits")?))
    {
        let cut = calls.words(&[wanted.soft.min(own.hard), wanted.hard.min(own.hard)]);
        calls.must("restore a limit", libc::SYS_prlimit64, &[0, wanted.resource.into(), cut, 0]);
        if wanted.hard > own.hard {
            let whole = calls.words(&[wanted.soft, wanted.hard]);
            calls.may(libc::SYS_prlimit64, &[0, wanted.resource.into(), whole, 0]);
        }
    }
    Ok(())
}

/// Restores a thread's scheduling attributes, skipping those that this node's root may not set, as for a remote command.
fn set_schedule(calls: &mut SyscallBatch, thread: &Thread) {
    let schedule = thread.schedule.unwrap_or_default();
    let priority = calls.words(&[schedule.priority.into()]);
    calls.may(libc::SYS_sched_setscheduler, &[0, schedule.policy.into(), priority]);
    calls.may(libc::SYS_setpriority, &[0, 0, i64::from(thread.nice).cast_unsigned()]);
    calls.may(libc::SYS_ioprio_set, &[1, 0, schedule.io_priority.into()]);
}

pub fn set_credentials(
    calls: &mut SyscallBatch,
    wanted: &ThreadCredentials,
    current: &ThreadCredentials,
    keeps_capabilities: bool,
) {
    let prctl = |calls: &mut SyscallBatch, option: i32, arguments: [u64; 2]| {
        calls.must("restore capabilities", libc::SYS_prctl, &[option as u64, arguments[0], arguments[1]]);
    };
    let members = |set: u64| (0..64).filter(move |capability| set >> capability & 1 == 1);
    let [effective, permitted, inheritable, bounding, ambient] =
        std::array::from_fn(|set| wanted.capabilities[set]);
    for capability in members(current.capabilities[3] & !bounding) {
        prctl(calls, libc::PR_CAPBSET_DROP, [capability, 0]);
    }
    if wanted.groups != current.groups {
        let groups =
            calls.bytes(&wanted.groups.iter().flat_map(|group| group.to_ne_bytes()).collect::<Vec<u8>>());
        calls.must("restore groups", libc::SYS_setgroups, &[wanted.groups.len() as u64, groups]);
    }
    let ids = |ids: &[u32]| ids.iter().map(|id| u64::from(*id)).collect::<Vec<_>>();
    let (uids, gids) = (ids(&wanted.uids), ids(&wanted.gids));
    prctl(calls, libc::PR_SET_KEEPCAPS, [1, 0]);
    calls.must("restore the group id", libc::SYS_setresgid, &gids[..3]);
    calls.may(libc::SYS_setfsgid, &gids[3..]);
    calls.must("restore the user id", libc::SYS_setresuid, &uids[..3]);
    calls.may(libc::SYS_setfsuid, &uids[3..]);
    if uids[0] != 0 && wanted.uids[0] != current.uids[0] {
        // As for a remote command, the session keyring gets a link to the user's own.
        let [user, session] = [libc::KEY_SPEC_USER_KEYRING, libc::KEY_SPEC_SESSION_KEYRING]
            .map(|keyring| i64::from(keyring).cast_unsigned());
        calls.may(libc::SYS_keyctl, &[libc::KEYCTL_LINK.into(), user, session]);
    }
    let halves = [0, 32]
        .map(|shift| [effective, permitted, inheritable].map(|set| ((set >> shift) as u32).to_ne_bytes()));
    let arguments = [calls.words(&[CAPABILITY_VERSION_3]), calls.bytes(halves.as_flattened().as_flattened())];
    calls.must("restore capabilities", libc::SYS_capset, &arguments);
    prctl(calls, libc::PR_CAP_AMBIENT, [libc::PR_CAP_AMBIENT_CLEAR_ALL as u64, 0]);
    for capability in members(ambient) {
        prctl(calls, libc::PR_CAP_AMBIENT, [libc::PR_CAP_AMBIENT_RAISE as u64, capability]);
    }
    prctl(calls, libc::PR_SET_KEEPCAPS, [keeps_capabilities.into(), 0]);
    if wanted.no_new_privs {
        prctl(calls, libc::PR_SET_NO_NEW_PRIVS, [1, 0]);
    }
}

/// The first credential in which a restored thread differs. This node may confine it further, by a smaller bounding set or by
/// `no_new_privs`.
fn difference(wanted: &ThreadCredentials, found: &ThreadCredentials) -> Option<&'static str> {
    const BOUNDING: usize = 3;
    let mut allowed = wanted.capabilities.clone();
    allowed[BOUNDING] &= found.capabilities[BOUNDING];
    let checks = [
        (found.uids != wanted.uids, "user ids"),
        (found.gids != wanted.gids, "group ids"),
        (found.groups != wanted.groups, "supplementary groups"),
        (found.capabilities != allowed, "capabilities"),
        (wanted.no_new_privs && !found.no_new_privs, "no_new_privs flag"),
    ];
    checks.into_iter().find(|check| check.0).map(|check| check.1)
}

fn set_thread(calls: &mut SyscallBatch, leader: u32, thread: &Thread) {
    let mut stack = thread.alternate_stack.clone();
    if let Some(flags) = stack.get_mut(8) {
        // The kernel derives this flag from the stack pointer.
        *flags &= !(libc::SS_ONSTACK as u8);
    }
    let (stack, name) = (calls.bytes(&stack), calls.bytes(&thread.name));
    calls.must("restore a signal stack", libc::SYS_sigaltstack, &[stack, 0]);
    calls.may(libc::SYS_set_tid_address, &[thread.clear_tid]);
    if let [list @ (1..), length] = thread.robust_list[..] {
        calls.must("restore a robust futex list", libc::SYS_set_robust_list, &[list, length]);
    }
    if let [area @ (1..), length, signature] = thread.rseq[..] {
        calls.must("restore a restartable sequence", libc::SYS_rseq, &[area, length, 0, signature]);
    }
    calls.may(libc::SYS_prctl, &[libc::PR_SET_NAME as u64, name]);
    calls.may(libc::SYS_prctl, &[libc::PR_SET_TIMERSLACK as u64, thread.timer_slack]);
    calls.may(libc::SYS_prctl, &[libc::PR_SET_PDEATHSIG as u64, thread.death_signal.into()]);
    calls.may(libc::SYS_personality, &[thread.personality.into()]);
    for info in &thread.pending {
        let arguments = [leader.into(), thread.id.into(), word(info, 0).into(), calls.bytes(info)];
        calls.must("queue a signal", libc::SYS_rt_tgsigqueueinfo, &arguments);
    }
}

fn set_timers(calls: &mut SyscallBatch, image: &Image) {
    for (which, setting) in (0..).zip(image.interval_timers.chunks(TIMER_BYTES)) {
        let mut setting = setting.to_vec();
        if setting.len() == TIMER_BYTES && setting[16..].iter().all(|byte| *byte == 0) {
            // A periodic timer reads as expired until its signal is delivered.
            setting.copy_within(..16, 16);
        }
        let arguments = [which, calls.bytes(&setting), 0];
        calls.must("restore an interval timer", libc::SYS_setitimer, &arguments);
    }
    let chooses_ids = inject::can_choose_timer_ids();
    calls.may(libc::SYS_prctl, &[inject::RESTORE_TIMER_IDS, 1]);
    let mut next = 0;
    for timer in &image.timers {
        let (id, event) = (calls.words(&[timer.id.into()]), calls.bytes(&timer.event));
        // Where timer ids cannot be chosen, the kernel assigns them in sequence, so use up the unwanted ones.
        for unused in (next..timer.id).filter(|_| !chooses_ids) {
            calls.must("restore a timer", libc::SYS_timer_create, &[libc::CLOCK_MONOTONIC as u64, 0, id]);
            calls.must("restore a timer", libc::SYS_timer_delete, &[unused.into()]);
        }
        calls.must(
            "restore a timer",
            libc::SYS_timer_create,
            &[i64::from(timer.clock).cast_unsigned(), event, id],
        );
        let arguments = [timer.id.into(), 0, calls.bytes(&timer.setting), 0];
        calls.must("restore a timer", libc::SYS_timer_settime, &arguments);
        next = timer.id + 1;
    }
    calls.may(libc::SYS_prctl, &[inject::RESTORE_TIMER_IDS, 0]);
}

fn set_registers(tracee: &mut Tracee, thread: &Thread) -> Result<(), Error> {
    let words =
        thread.registers[..].try_into().map_err(|_| Error::refused("the image is of another processor"))?;
    let mut registers = Registers(words);
    if let Some(sleep) = registers.sleep()
        && !tracee.begin_sleep(thread.id, sleep)?
    {
        registers.complete();
    }
    let zeros = vec![0; (thread.omitted_zeros as usize).min(arch::EXTENDED_BYTES_MAX)];
    let extended = [&thread.extended[..], &zeros].concat();
    if arch::has_tiles(&extended) {
        tracee.use_tiles(thread.id)?;
    }
    ptrace::set_register_set(thread.id, arch::EXTENDED_SET, &extended).context("restore vector registers")?;
    tracee.threads.insert(thread.id, SavedThread { registers, blocked: thread.blocked });
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_restored_thread_may_differ_only_by_being_more_confined() {
        let wanted = ThreadCredentials {
            uids: vec![7; 4],
            gids: vec![8; 4],
            groups: vec![5, 6],
            capabilities: vec![1, 1, 0, 0b111, 0],
            no_new_privs: true,
        };
        let after = |change: &dyn Fn(&mut ThreadCredentials)| {
            let mut found = wanted.clone();
            change(&mut found);
            difference(&wanted, &found)
        };
        assert_eq!(after(&|found| found.capabilities[3] = 0b011), None);
        assert_eq!(after(&|found| found.uids[2] = 0), Some("user ids"));
        assert_eq!(after(&|found| found.gids[3] = 0), Some("group ids"));
        assert_eq!(after(&|found| found.groups.push(0)), Some("supplementary groups"));
        assert_eq!(after(&|found| found.no_new_privs = false), Some("no_new_privs flag"));
        for set in 0..5 {
            assert_eq!(after(&|found| found.capabilities[set] |= 1 << 21), Some("capabilities"));
        }
    }
}
