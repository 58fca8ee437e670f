//! Reads the state of a stopped process that the kernel reveals only to the process itself.

use super::{landlock, semaphores};
use crate::image::hooks::UncorrectedValues;
use crate::image::hooks::cpu_clocks::ClockQuery;
use crate::image::process::Process;
use crate::image::tracee::{IGNORING_HANDLER, Tracee};
use crate::image::{Error, ErrorContext, arch, hooks, memory};
use crate::sys::{ptrace, signal};
use crate::wire::SchedulingAttributes;
use crate::wire::process_image::{CallSite, CpuTime, FileId, Image, Thread, Timer};
use base::status::StatusFile;

pub const ACTION_BYTES: usize = 32;
pub const TIMER_BYTES: usize = 32;
const STACK_BYTES: usize = 24;
/// Before Linux 6.15 an id is restored by creating timers until one has it.
pub const TIMER_ID_MAX: u32 = 4_095;
/// MEMBARRIER_CMD_GET_REGISTRATIONS.
const GET_BARRIERS: u64 = 1 << 9;
const SECURE_KEEP_CAPS: u64 = 1 << 4;
const NICE: usize = 19;
/// Where [`Image::actions`] has the handler of SIGTRAP.
const TRAP_HANDLER: usize = (libc::SIGTRAP as usize - 1) * ACTION_BYTES;

impl Image {
    pub(crate) fn ignores_trap(&self) -> bool {
        self.actions.get(TRAP_HANDLER..).is_some_and(|action| action.starts_with(&IGNORING_HANDLER))
    }
}

/// Completes `image`. The process is left as it was, also after an error. `device` is the cluster filesystem's.
pub fn capture(
    tracee: &mut Tracee,
    image: &mut Image,
    sites: &[CallSite],
    device: Option<u64>,
) -> Result<(), Error> {
    let leader = tracee.leader();
    let mut tids: Vec<u32> = tracee.threads.keys().copied().collect();
    tids.sort_by_key(|tid| *tid != leader);
    image.threads = tids.into_iter().map(|tid| read_thread(tracee, tid)).collect::<Result<_, _>>()?;
    image.timers = timers(tracee.process)?;
    image.auxv = tracee.process.read("auxv")?;
    image.oom_score_adj = tracee.process.text("oom_score_adj")?.trim().parse().unwrap_or(0);
    tracee.ignores_trap = tracee.process.status()?.number("SigIgn", 16) & signal::bit(libc::SIGTRAP) != 0;
    tracee.take_control(memory::vdso(&image.mappings)?)?;
    let captured = tracee.map_scratch(0).and_then(|()| {
        semaphores::check(tracee)?;
        let mut times = Vec::new();
        image.threads.iter_mut().try_for_each(|thread| query_thread(tracee, thread, &mut times))?;
        landlock::check(tracee)?;
        query_process(tracee, image, &mut times)?;
        let shares_offset =
            image.descriptions.iter().any(|open| open.file.as_ref().is_some_and(FileId::has_shared_offset));
        let sites: Vec<_> = sites.iter().filter(|site| shares_offset || !site.is_seek()).cloned().collect();
        image.hooks = Some(hooks::capture(tracee, &sites, UncorrectedValues { times, device })?);
        read_signals_and_timers(tracee, image)
    });
    tracee.restore_threads()?;
    tracee.kill_on_exit(false)?;
    captured
}

fn read_thread(tracee: &Tracee, tid: u32) -> Result<Thread, Error> {
    let rseq = ptrace::rseq(tid).context("read a restartable sequence")?;
    let saved = tracee.threads[&tid];
    let mut extended = vec![0; arch::EXTENDED_BYTES_MAX];
    let length =
        ptrace::register_set(tid, arch::EXTENDED_SET, &mut extended).context("read vector registers")?;
    extended.truncate(length);
    let file = |name: &str| format!("task/{tid}/{name}");
    let mut name = tracee.process.read(&file("comm"))?;
    name.pop();
    Ok(Thread {
        id: tid,
        registers: saved.registers.0.into(),
        extended,
        blocked: saved.blocked,
        rseq: rseq.into(),
        name,
        nice: Process(tid).stat([NICE])?[0] as i32,
        cpus: super::affinity::of(Process(tid)),
        ..Thread::default()
    })
}

fn query_thread(tracee: &mut Tracee, thread: &mut Thread, times: &mut Vec<CpuTime>) -> Result<(), Error> {
    let mut calls = tracee.calls();
    let stack = calls.buffer(STACK_BYTES);
    let [clear_tid, death_signal, list, list_length, priority] = [(); 5].map(|()| calls.buffer(8));
    calls.must("read a signal stack", libc::SYS_sigaltstack, &[0, stack]);
    calls.must(
        "read a thread's exit address",
        libc::SYS_prctl,
        &[libc::PR_GET_TID_ADDRESS as u64, clear_tid],
    );
    calls.must(
        "read the parent-death signal",
        libc::SYS_prctl,
        &[libc::PR_GET_PDEATHSIG as u64, death_signal],
    );
    calls.must("read a robust futex list", libc::SYS_get_robust_list, &[0, list, list_length]);
    calls.must("read a priority", libc::SYS_sched_getparam, &[0, priority]);
    let policy = calls.must("read a scheduling policy", libc::SYS_sched_getscheduler, &[0]);
    let io_priority = calls.may(libc::SYS_ioprio_get, &[1, 0]);
    let slack = calls.must("read the timer slack", libc::SYS_prctl, &[libc::PR_GET_TIMERSLACK as u64]);
    let personality = calls.must("read the personality", libc::SYS_personality, &[0xffff_ffff]);
    let clocks = ClockQuery::of_thread(&mut calls, thread.id);
    let results = tracee.run(thread.id, &calls)?;
    times.extend(clocks.read_times(tracee, &results)?);
    if results[policy] as i32 & !libc::SCHED_RESET_ON_FORK == libc::SCHED_DEADLINE {
        return Err(Error::refused("it uses deadline scheduling"));
    }
    thread.alternate_stack = tracee.read(stack, STACK_BYTES)?;
    thread.clear_tid = tracee.read_word(clear_tid)?;
    thread.death_signal = tracee.read_word(death_signal)? as u32;
    thread.robust_list = vec![tracee.read_word(list)?, tracee.read_word(list_length)?];
    thread.schedule = Some(SchedulingAttributes {
        policy: results[policy] as u32,
        priority: tracee.read_word(priority)? as u32,
        io_priority: u32::try_from(results[io_priority]).unwrap_or(0),
    });
    (thread.timer_slack, thread.personality) = (results[slack], results[personality] as u32);
    Ok(())
}

fn query_process(tracee: &mut Tracee, image: &mut Image, times: &mut Vec<CpuTime>) -> Result<(), Error> {
    let mut calls = tracee.calls();
    let actions = calls.buffer(64 * ACTION_BYTES);
    for signal in 1..=64 {
        let place = actions + (signal - 1) * ACTION_BYTES as u64;
        calls.must("read a signal handler", libc::SYS_rt_sigaction, &[signal, 0, place, 8]);
    }
    let [subreaper, features] = [(); 2].map(|()| calls.buffer(8));
    calls.may(libc::SYS_prctl, &[libc::PR_GET_CHILD_SUBREAPER as u64, subreaper]);
    calls.may(arch::FEATURE_CALL, &[arch::GET_FEATURES, features]);
    let barriers = calls.may(libc::SYS_membarrier, &[GET_BARRIERS]);
    let heap_end = calls.must("read the heap's end", libc::SYS_brk, &[0]);
    let [dumpable, huge_pages, secure_bits] =
        [libc::PR_GET_DUMPABLE, libc::PR_GET_THP_DISABLE, libc::PR_GET_SECUREBITS]
            .map(|option| calls.must("read a process attribute", libc::SYS_prctl, &[option as u64]));
    // Ask the process for close-on-exec, because `fdinfo` is wrong about it for some terminals.
    let flags = |number: u32| [number.into(), libc::F_GETFD as u64];
    let queries: Vec<usize> = image
        .descriptors
        .iter()
        .map(|open| calls.must("read descriptor flags", libc::SYS_fcntl, &flags(open.number)))
        .collect();
    let clocks = ClockQuery::of_process(&mut calls);
    let results = tracee.run(tracee.leader(), &calls)?;
    times.extend(clocks.read_times(tracee, &results)?);
    image
        .descriptors
        .iter_mut()
        .zip(queries)
        .for_each(|(open, query)| open.close_on_exec = results[query] != 0);
    if results[secure_bits] & !SECURE_KEEP_CAPS != 0 {
        return Err(Error::refused("it has set securebits"));
    }
    image.actions = tracee.read(actions, 64 * ACTION_BYTES)?;
    if tracee.ignores_trap {
        image.actions[TRAP_HANDLER..][..IGNORING_HANDLER.len()].copy_from_slice(&IGNORING_HANDLER);
    }
    (image.subreaper, image.features) = (tracee.read_word(subreaper)? != 0, tracee.read_word(features)?);
    (image.dumpable, image.huge_pages_disabled) = (results[dumpable] == 1, results[huge_pages] != 0);
    image.keeps_capabilities = results[secure_bits] != 0;
    image.barriers = u32::try_from(results[barriers]).unwrap_or(0);
    // The fields of `stat` for code, data and the start of the heap; then for the stack, arguments and environment.
    image.layout =
        tracee.process.stat([26, 27, 45, 46, 47, 28, 48, 49, 50, 51])?.map(i64::cast_unsigned).into();
    image.layout.insert(5, results[heap_end]);
    Ok(())
}

/// The queued signals of the process, then of each thread.
pub fn pending(image: &Image) -> Result<Vec<Vec<Vec<u8>>>, Error> {
    let queues = image.threads.iter().take(1).map(|leader| (leader.id, true));
    let queues = queues.chain(image.threads.iter().map(|thread| (thread.id, false)));
    queues
        .map(|(tid, shared)| ptrace::pending(tid, shared))
        .collect::<Result<_, _>>()
        .context("read pending signals")
}

/// Repeats until no signal arrived meanwhile, so that a timer is captured either armed or with its signal pending.
fn read_signals_and_timers(tracee: &mut Tracee, image: &mut Image) -> Result<(), Error> {
    let mut calls = tracee.calls();
    let settings = calls.buffer((3 + image.timers.len()) * TIMER_BYTES);
    let place = |index: u64| settings + index * TIMER_BYTES as u64;
    for which in 0..3 {
        calls.must("read an interval timer", libc::SYS_getitimer, &[which, place(which)]);
    }
    for (index, timer) in (3..).zip(&image.timers) {
        calls.must("read a timer", libc::SYS_timer_gettime, &[timer.id.into(), place(index)]);
    }
    for _ in 0..16 {
        let before = pending(image)?;
        tracee.run(tracee.leader(), &calls)?;
        if pending(image)? != before {
            continue;
        }
        image.interval_timers = tracee.read(settings, 3 * TIMER_BYTES)?;
        for (index, timer) in (3..).zip(&mut image.timers) {
            timer.setting = tracee.read(place(index), TIMER_BYTES)?;
        }
        let mut queues = before.into_iter();
        image.pending = queues.next().unwrap_or_default();
        image.threads.iter_mut().zip(queues).for_each(|(thread, queue)| thread.pending = queue);
        return Ok(());
    }
    Err(Error::refused("it receives signals too often"))
}

/// The POSIX timers, without their settings.
pub fn timers(process: Process) -> Result<Vec<Timer>, Error> {
    let text = process.text("timers")?;
    let entries = text.split("ID: ").collect::<Vec<_>>();
    // "ID: " also ends "ClockID: ", so each timer takes two entries.
    let parse = |pair: &[&str; 2]| parse_timer(&StatusFile(format!("ID: {}ID: {}", pair[0], pair[1])));
    let timers: Option<Vec<Timer>> = entries[1..].as_chunks().0.iter().map(parse).collect();
    let mut timers = timers
        .ok_or_else(|| Error::refused("it has a timer on another process's or a thread's CPU clock"))?;
    timers.sort_by_key(|timer| timer.id);
    Ok(timers)
}

fn parse_timer(entry: &StatusFile) -> Option<Timer> {
    /// CLOCK_PROCESS_CPUTIME_ID, as the kernel stores it.
    const OWN_CPU_CLOCK: i32 = -6;
    let (signal, value) = entry.field("signal").split_once('/')?;
    let (how, whom) = entry.field("notify").split_once('/')?;
    let thread: u32 = whom.strip_prefix("tid.").map_or(Some(0), |tid| tid.parse().ok())?;
    let notify = match how {
        _ if thread != 0 => libc::SIGEV_THREAD_ID,
        "none" => libc::SIGEV_NONE,
        _ => libc::SIGEV_SIGNAL,
    };
    let mut event = u64::from_str_radix(value, 16).ok()?.to_ne_bytes().to_vec();
    event.extend([signal.parse().ok()?, notify as u32, thread].map(u32::to_ne_bytes).as_flattened());
    event.resize(size_of::<libc::sigevent>(), 0);
    let clock = entry.field("ClockID").parse().ok().filter(|clock| *clock >= 0 || *clock == OWN_CPU_CLOCK)?;
    Some(Timer { id: entry.field("ID").parse().ok()?, clock, event, setting: Vec::new() })
}
