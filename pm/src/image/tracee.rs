//! A process stopped by ptrace(2), and system calls injected into it.
//!
//! Invariant: between two methods every thread is stopped. A caller that injects system calls puts the registers and signal masks back with
//! [`Tracee::restore_threads`]; until then the process is killed if the mover dies, so that it never continues in a corrupted state.

mod aliases;
mod following;
mod transfers;

use super::arch::{self, PAGE, Registers};
use super::process::Process;
use super::{Error, ErrorContext};
use crate::filter::NATIVE;
use crate::sys::ptrace::PtraceStop;
use crate::sys::ptrace::registers::call_outcome;
use crate::sys::{inject, native, ptrace, signal, wait};
use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::fs::File;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::FileExt;
use std::time::{Duration, Instant};

/// How long a thread may take to stop: it may be waiting for the filesystem.
const STOP_WITHIN: Duration = Duration::from_secs(5);
/// How long injected calls may take. They only wait for the processor, the memory manager and the filesystem.
const CALLS_WITHIN: Duration = Duration::from_secs(600);
const OPTIONS: i32 = libc::PTRACE_O_TRACESYSGOOD | libc::PTRACE_O_TRACEEXEC;
/// The signal mask during injected calls. A call list ends with a trap, and the kernel would reset the handler of a blocked SIGTRAP.
const ALL_BUT_TRAP: u64 = !signal::bit(libc::SIGTRAP);
/// `SIG_IGN`, as the first word of a `struct sigaction`.
pub const IGNORING_HANDLER: [u8; 8] = (libc::SIG_IGN as u64).to_ne_bytes();

const ENTRY_BYTES: u64 = 64;
const LIST_ENTRIES: usize = 1_024;
const DATA_OFFSET: u64 = PAGE + LIST_ENTRIES as u64 * ENTRY_BYTES;
/// Scratch memory in the tracee: code, a list of calls, and their data.
pub const SCRATCH_BYTES: u64 = 1 << 20;

thread_local! {
    /// Wait statuses by thread. They are collected from all tracees, since a leader's exit is reported only after its threads'.
    static STATUSES: RefCell<BTreeMap<u32, VecDeque<u32>>> = RefCell::default();
}

fn next_stop(tid: u32, limit: Duration) -> Result<PtraceStop, Error> {
    let until = Instant::now() + limit;
    let status = loop {
        let status = STATUSES.with_borrow_mut(|statuses| {
            while let Some(waited) = wait::next() {
                statuses.entry(waited.pid).or_default().push_back(waited.status);
            }
            statuses.get_mut(&tid)?.pop_front()
        });
        match (status, until.checked_duration_since(Instant::now())) {
            (Some(status), _) => break status,
            (None, Some(left)) => inject::await_child(left),
            (None, None) => {
                return Err(Error::refused(format!(
                    "thread {tid} did not stop within {} s",
                    limit.as_secs()
                )));
            }
        }
    };
    PtraceStop::of(status).ok_or(Error::Ended)
}

fn traced<T>(what: &str, result: std::io::Result<T>) -> Result<T, Error> {
    match result {
        Err(error) if error.raw_os_error() == Some(libc::ESRCH) => Err(Error::Ended),
        result => result.context(what),
    }
}

/// System calls to run in a tracee, with the data that they point to.
#[derive(Debug)]
pub struct SyscallBatch {
    base: u64,
    entries: Vec<([u64; 8], &'static str)>,
    data: Vec<u8>,
}

impl SyscallBatch {
    /// Adds a call that must succeed; `what` names it in the error. Returns its index in the results.
    pub fn must(&mut self, what: &'static str, number: libc::c_long, arguments: &[u64]) -> usize {
        // The sixth argument defaults to `NATIVE`, so that a call with fewer arguments bypasses the node view's seccomp filter.
        let mut entry = [number as u64, 0, 0, 0, 0, 0, NATIVE.into(), u64::from(!what.is_empty())];
        entry[1..=arguments.len()].copy_from_slice(arguments);
        self.entries.push((entry, what));
        self.entries.len() - 1
    }

    /// Adds a call that may fail.
    pub fn may(&mut self, number: libc::c_long, arguments: &[u64]) -> usize {
        self.must("", number, arguments)
    }

    /// Adds data for the calls, and returns its address in the tracee. At least two zero words follow it.
    pub fn bytes(&mut self, bytes: &[u8]) -> u64 {
        let address = self.base + self.data.len() as u64;
        self.data.extend_from_slice(bytes);
        self.data.resize((self.data.len() + 16).next_multiple_of(8), 0);
        address
    }

    pub fn words(&mut self, words: &[u64]) -> u64 {
        self.bytes(&words.iter().flat_map(|word| word.to_ne_bytes()).collect::<Vec<u8>>())
    }

    /// Reserves an output buffer, and returns its address in the tracee.
    pub fn buffer(&mut self, length: usize) -> u64 {
        self.bytes(&vec![0; length])
    }
}

/// A thread's state when it was stopped.
#[derive(Clone, Copy, Debug)]
pub struct SavedThread {
    pub registers: Registers,
    pub blocked: u64,
}

#[derive(Debug)]
pub struct Tracee {
    pub process: Process,
    pub pidfd: OwnedFd,
    pub threads: BTreeMap<u32, SavedThread>,
    /// Job control has stopped the process.
    pub is_stopped: bool,
    /// Signals that cannot be blocked and arrived during injected calls. They are sent again on release.
    pub deferred: Vec<i32>,
    /// The process ignores SIGTRAP. Each call list resets that, so [`Tracee::restore_threads`] sets it again.
    pub ignores_trap: bool,
    memory: File,
    /// The address of a system call instruction.
    instruction: u64,
    scratch: u64,
    aliases: Vec<crate::wire::ranges::Range>,
}

impl Tracee {
    /// Stops the leader of `process`, or all of its threads.
    pub fn stop(process: Process, all_threads: bool) -> Result<Tracee, Error> {
        let pidfd = traced("open the process", native::pidfd_open(process.0))?;
        let (mut threads, mut is_stopped) = (BTreeMap::new(), false);
        loop {
            let listed = if all_threads { process.threads()? } else { vec![process.0] };
            let mut new: Vec<u32> = listed.into_iter().filter(|tid| !threads.contains_key(tid)).collect();
            if new.is_empty() {
                break;
            }
            let mut outcomes = Vec::new();
            for tid in &new {
                let seized = ptrace::seize_with(*tid, OPTIONS);
                outcomes.push(traced("trace the process", seized.and_then(|()| ptrace::interrupt(*tid))));
            }
            for (tid, outcome) in new.drain(..).zip(outcomes) {
                let stopped = outcome.and_then(|()| await_interrupt(tid)).and_then(|stop| {
                    is_stopped |= stop == PtraceStop::Group;
                    let blocked = traced("read a signal mask", ptrace::mask(tid))?;
                    Ok(SavedThread { registers: registers(tid)?, blocked })
                });
                match stopped {
                    Ok(saved) => drop(threads.insert(tid, saved)),
                    // A thread that is exiting cannot be traced.
                    Err(_) if tid != process.0 && is_exiting(tid) => {}
                    Err(_) if is_exiting(tid) => return Err(Error::Ended),
                    Err(error) => return Err(error),
                }
            }
        }
        let memory = open_memory(process)?;
        let mut tracee = Tracee {
            process,
            pidfd,
            threads,
            is_stopped,
            deferred: Vec::new(),
            ignores_trap: false,
            memory,
            instruction: 0,
            scratch: 0,
            aliases: Vec::new(),
        };
        for (tid, mut saved) in tracee.threads.clone() {
            let next = || tracee.read(saved.registers.instruction(), arch::SYSCALL.len());
            if saved.registers.may_be_restarting() && next().is_ok_and(|code| code == arch::SYSCALL) {
                saved.registers.undo_restart();
                tracee.threads.insert(tid, saved);
            }
            tracee.abort_sequence(tid)?;
        }
        Ok(tracee)
    }

    /// Moves a thread that was stopped inside a restartable sequence (rseq) to its abort handler; after injected calls the kernel would no longer do
    /// so.
    fn abort_sequence(&mut self, tid: u32) -> Result<(), Error> {
        let [area, ..] = traced("read a restartable sequence", ptrace::rseq(tid))?;
        let section = if area == 0 { 0 } else { self.read_word(area + 8)? };
        if section == 0 {
            return Ok(());
        }
        let [start, length, abort] = [8, 16, 24].map(|field| self.read_word(section.wrapping_add(field)));
        let (start, length, abort) = (start?, length?, abort?);
        let is_inside = |saved: &&mut SavedThread| saved.registers.instruction().wrapping_sub(start) < length;
        self.threads
            .get_mut(&tid)
            .filter(is_inside)
            .into_iter()
            .for_each(|saved| saved.registers.set_instruction(abort));
        Ok(())
    }

    /// Steps the threads out of the vDSO, whose code cannot go on under another kernel. Returns false if one stays:
    /// where steps are slow, the kernel's ticks overtake its reading of the clock again and again.
    pub fn leave_vdso(&mut self) -> Result<bool, Error> {
        const STEPS_MAX: usize = 400;
        let (special, status) = (super::memory::special(self.process)?, self.process.status()?);
        // A step would reset an ignored SIGTRAP, and swallow a pending one.
        let has_trap = ["SigIgn", "ShdPnd"].iter().any(|set| status.number(set, 16) & !ALL_BUT_TRAP != 0);
        let is_inside = |registers: &Registers| {
            special.iter().any(|mapping| (mapping.start..mapping.end).contains(&registers.instruction()))
        };
        let inside = self.threads.iter_mut().filter(|(_, saved)| is_inside(&saved.registers));
        for (&tid, saved) in inside.filter(|_| !has_trap && !self.is_stopped) {
            traced("block signals", ptrace::set_mask(tid, ALL_BUT_TRAP))?;
            for _ in 0..STEPS_MAX {
                traced("step the process", ptrace::step(tid))?;
                if next_stop(tid, STOP_WITHIN)? == PtraceStop::Signal(libc::SIGSTOP) {
                    self.deferred.push(libc::SIGSTOP);
                    continue;
                }
                saved.registers = registers(tid)?;
                if !is_inside(&saved.registers) {
                    break;
                }
            }
            traced("restore a signal mask", ptrace::set_mask(tid, saved.blocked))?;
        }
        Ok(self.is_stopped || !self.threads.values().any(|saved| is_inside(&saved.registers)))
    }

    pub fn leader(&self) -> u32 {
        self.process.0
    }

    pub fn read(&self, address: u64, length: usize) -> Result<Vec<u8>, Error> {
        let mut bytes = vec![0; length];
        self.memory.read_exact_at(&mut bytes, address).context("read the process's memory")?;
        Ok(bytes)
    }

    pub fn read_word(&self, address: u64) -> Result<u64, Error> {
        Ok(self.read(address, 8)?.first_chunk().copied().map_or(0, u64::from_ne_bytes))
    }

    pub fn write(&self, address: u64, bytes: &[u8]) -> Result<(), Error> {
        self.memory.write_all_at(bytes, address).context("write the process's memory")
    }

    /// Duplicates one of the tracee's descriptors into this process.
    pub fn descriptor(&self, number: u32) -> Result<OwnedFd, Error> {
        let flags = rustix::process::PidfdGetfdFlags::empty();
        rustix::process::pidfd_getfd(&self.pidfd, number.cast_signed(), flags).context("copy a descriptor")
    }

    /// Whether the process is killed if this mover dies.
    pub fn kill_on_exit(&self, kills: bool) -> Result<(), Error> {
        let extra = if kills { libc::PTRACE_O_EXITKILL | libc::PTRACE_O_TRACECLONE } else { 0 };
        let set = ptrace::set_options(self.leader(), OPTIONS | extra);
        traced("set trace options", set)
    }

    /// Has the kernel kill the process if this tracer dies, before it lets any of the threads run.
    pub fn kill_all_on_exit(&self) -> Result<(), Error> {
        let set = |tid: &u32| ptrace::set_options(*tid, OPTIONS | libc::PTRACE_O_EXITKILL);
        traced("set trace options", self.threads.keys().try_for_each(set))
    }

    /// Prepares for injected calls, with an instruction of the vDSO at `vdso`. Blocks the process's signals.
    pub fn take_control(&mut self, vdso: crate::wire::ranges::Range) -> Result<(), Error> {
        let code = self.read(vdso.start, vdso.len() as usize)?;
        let offset = code.windows(arch::SYSCALL.len()).position(|bytes| bytes == arch::SYSCALL);
        self.instruction = vdso.start + offset.ok_or_else(|| Error::refused("its vDSO is unusable"))? as u64;
        self.block_signals()
    }

    fn block_signals(&self) -> Result<(), Error> {
        self.kill_on_exit(true)?;
        self.threads.keys().try_for_each(|tid| traced("block signals", ptrace::set_mask(*tid, ALL_BUT_TRAP)))
    }

    /// Updates the address of the `syscall` instruction after the vDSO has moved by `distance` bytes.
    pub fn vdso_moved(&mut self, distance: u64) {
        self.instruction = self.instruction.wrapping_add(distance);
    }

    /// Maps the scratch memory that [`Tracee::run`] needs, at `address` unless that is 0.
    pub fn map_scratch(&mut self, address: u64) -> Result<(), Error> {
        let fixed = if address == 0 { 0 } else { libc::MAP_FIXED };
        let flags = (libc::MAP_PRIVATE | libc::MAP_ANONYMOUS | fixed) as u64;
        let protection = (libc::PROT_READ | libc::PROT_WRITE | libc::PROT_EXEC) as u64;
        let arguments = [address, SCRATCH_BYTES, protection, flags, u64::MAX, 0];
        self.scratch = self.call("map scratch memory", libc::SYS_mmap, arguments)?;
        self.write(self.scratch, &arch::RUN_LIST)
    }

    pub fn unmap_scratch(&mut self) -> Result<(), Error> {
        match std::mem::take(&mut self.scratch) {
            0 => Ok(()),
            address => self
                .call("unmap scratch memory", libc::SYS_munmap, [address, SCRATCH_BYTES, 0, 0, 0, 0])
                .map(drop),
        }
    }

    /// Makes one system call in the leader.
    pub fn call(&mut self, what: &str, number: libc::c_long, arguments: [u64; 6]) -> Result<u64, Error> {
        let tid = self.leader();
        self.enter_call(tid, number, arguments)?;
        self.run_until(tid, PtraceStop::Syscall)?;
        check(what, registers(tid)?.result())
    }

    fn enter_call(&mut self, tid: u32, number: libc::c_long, arguments: [u64; 6]) -> Result<(), Error> {
        set_registers(tid, &registers(tid)?.calling(self.instruction, number, &arguments))?;
        self.run_until(tid, PtraceStop::Syscall)
    }

    /// Starts a sleep and interrupts it at once, which leaves the thread with a restart block. False if the sleep is already over.
    pub fn begin_sleep(&mut self, tid: u32, sleep: arch::InterruptedSleep) -> Result<bool, Error> {
        self.enter_call(
            tid,
            libc::SYS_clock_nanosleep,
            [sleep.clock, 0, sleep.remaining, sleep.remaining, 0, 0],
        )?;
        self.interrupt(tid)?;
        Ok(registers(tid)?.result() != 0)
    }

    /// Has a thread execute an AMX instruction. Until its first one, the kernel has no room for its tiles and refuses to set them.
    pub fn use_tiles(&mut self, tid: u32) -> Result<(), Error> {
        let (code, configuration) = (self.scratch + PAGE / 2, self.scratch + DATA_OFFSET);
        self.write(code, &arch::USE_TILES)?;
        self.write(configuration, arch::TILE_CONFIGURATION.map(u64::to_le_bytes).as_flattened())?;
        set_registers(tid, &registers(tid)?.running(code, configuration, 0))?;
        self.run_to_trap(tid, code + arch::USE_TILES.len() as u64).map(drop)
    }

    /// Continues a thread until the trap instruction that ends at `end`.
    fn run_to_trap(&mut self, tid: u32, end: u64) -> Result<Registers, Error> {
        loop {
            self.run_until(tid, PtraceStop::Signal(libc::SIGTRAP))?;
            let registers = registers(tid)?;
            if registers.instruction() == end {
                return Ok(registers);
            }
            self.deferred.push(libc::SIGTRAP);
        }
    }

    pub fn calls(&self) -> SyscallBatch {
        SyscallBatch { base: self.scratch + DATA_OFFSET, entries: Vec::new(), data: Vec::new() }
    }

    /// Runs `calls` in thread `tid` and returns their results.
    pub fn run(&mut self, tid: u32, calls: &SyscallBatch) -> Result<Vec<u64>, Error> {
        if calls.data.len() as u64 > SCRATCH_BYTES - DATA_OFFSET {
            return Err(Error::refused("it has too many pending signals, timers or groups"));
        }
        self.write(calls.base, &calls.data)?;
        let (first, mut results) = (self.scratch + PAGE, Vec::new());
        for entries in calls.entries.chunks(LIST_ENTRIES) {
            let list: Vec<u8> =
                entries.iter().flat_map(|(entry, _)| entry.map(u64::to_ne_bytes)).flatten().collect();
            self.write(first, &list)?;
            set_registers(tid, &registers(tid)?.running(self.scratch, first, first + list.len() as u64))?;
            let position = self.run_to_trap(tid, self.scratch + arch::RUN_LIST.len() as u64)?.list_position();
            let done = self.read(first, position.saturating_sub(first).min(list.len() as u64) as usize)?;
            for (entry, (_, what)) in done.as_chunks::<8>().0.as_chunks::<8>().0.iter().zip(entries) {
                let result = u64::from_ne_bytes(entry[7]);
                results.push(if what.is_empty() { result } else { check(what, result)? });
            }
        }
        Ok(results)
    }

    fn run_until(&mut self, tid: u32, wanted: PtraceStop) -> Result<(), Error> {
        let proceed = if wanted == PtraceStop::Syscall { ptrace::proceed_to_call } else { ptrace::proceed };
        loop {
            traced("continue the process", proceed(tid, 0))?;
            match next_stop(tid, CALLS_WITHIN)? {
                stop if stop == wanted => return Ok(()),
                PtraceStop::Group if wanted == PtraceStop::Interrupted => return Ok(()),
                PtraceStop::Signal(number @ (libc::SIGSTOP | libc::SIGTRAP)) => self.deferred.push(number),
                PtraceStop::Signal(number) => {
                    return Err(Error::refused(format!("an injected call raised signal {number}")));
                }
                PtraceStop::Event(event) if event == libc::PTRACE_EVENT_EXEC as u32 => {
                    self.memory = open_memory(self.process)?;
                    self.threads.retain(|other, _| *other == tid);
                    self.scratch = 0;
                    self.aliases.clear();
                }
                _ => {}
            }
            if wanted == PtraceStop::Interrupted {
                // Any other stop consumes the pending PTRACE_INTERRUPT, so request it again.
                traced("stop the process", ptrace::interrupt(tid))?;
            }
        }
    }

    fn interrupt(&mut self, tid: u32) -> Result<(), Error> {
        traced("stop the process", ptrace::interrupt(tid))?;
        self.run_until(tid, PtraceStop::Interrupted)
    }

    /// Starts a child with this pid, which runs `calls` and then executes `command` with all signals blocked.
    pub fn start_child(&mut self, pid: u32, mut calls: SyscallBatch, command: &[&str]) -> Result<(), Error> {
        let mut clone = self.calls();
        let (flags, wanted) = ((libc::CLONE_VM | libc::CLONE_PTRACE) as u64, clone.words(&[pid.into()]));
        let arguments = clone.words(&[flags, 0, 0, 0, libc::SIGCHLD as u64, 0, 0, 0, wanted, 1]);
        clone.must("create a child with its pid", libc::SYS_clone3, &[arguments, 80]);
        self.run(self.leader(), &clone)?;
        next_stop(pid, CALLS_WITHIN)?;
        let words: Vec<u64> = command.iter().map(|word| calls.bytes(word.as_bytes())).collect();
        let arguments = [words[0], calls.words(&words), calls.buffer(8), 0, 0, 0];
        self.run(pid, &calls)?;
        self.enter_call(pid, libc::SYS_execve, arguments)?;
        traced("continue a child", ptrace::proceed_to_call(pid, 0))?;
        if next_stop(pid, CALLS_WITHIN)? == PtraceStop::Syscall {
            check("execute a child", registers(pid)?.result())?;
        }
        traced("release a child", ptrace::set_mask(pid, u64::MAX).and_then(|()| ptrace::detach(pid, 0)))
    }

    /// Runs `calls` in a thread that `creator` starts, and that ends afterwards.
    pub(crate) fn run_in_new_thread(
        &mut self,
        creator: u32,
        calls: &SyscallBatch,
    ) -> Result<Vec<u64>, Error> {
        let shared = libc::CLONE_VM | libc::CLONE_SIGHAND | libc::CLONE_FS | libc::CLONE_FILES;
        let (mut clone, flags) = (self.calls(), shared | libc::CLONE_THREAD | libc::CLONE_PTRACE);
        let created = clone.must("start a thread in the process", libc::SYS_clone, &[flags as u64]);
        let tid = self.run(creator, &clone)?[created] as u32;
        next_stop(tid, CALLS_WITHIN)?;
        let results = self.run(tid, calls);
        self.enter_call(tid, libc::SYS_exit, [0; 6])?;
        traced("end a thread", ptrace::proceed(tid, 0))?;
        while next_stop(tid, CALLS_WITHIN).is_ok() {}
        results
    }

    /// Takes over a thread that an injected call has created.
    pub fn adopt(&mut self, tid: u32) -> Result<(), Error> {
        next_stop(tid, CALLS_WITHIN)?;
        self.threads.insert(tid, SavedThread { registers: registers(tid)?, blocked: ALL_BUT_TRAP });
        Ok(())
    }

    /// Gives every thread the registers and signal mask in [`Tracee::threads`].
    pub fn restore_threads(&mut self) -> Result<(), Error> {
        if self.ignores_trap && self.scratch != 0 {
            let (trap, action) = (libc::SIGTRAP as u64, self.scratch + DATA_OFFSET);
            self.call("read a signal handler", libc::SYS_rt_sigaction, [trap, 0, action, 8, 0, 0])?;
            self.write(action, &IGNORING_HANDLER)?;
            self.call("restore a signal handler", libc::SYS_rt_sigaction, [trap, action, 0, 8, 0, 0])?;
        }
        self.unmap_scratch()?;
        // After a system call stop the kernel would not restart an interrupted call.
        self.interrupt(self.leader())?;
        self.apply_registers()?;
        for (tid, saved) in &self.threads {
            traced("restore a signal mask", ptrace::set_mask(*tid, saved.blocked))?;
        }
        Ok(())
    }

    pub fn apply_registers(&self) -> Result<(), Error> {
        self.threads.iter().try_for_each(|(tid, saved)| set_registers(*tid, &saved.registers))
    }

    fn send_deferred(&mut self) {
        for number in self.deferred.drain(..) {
            let _ = signal::send(
                self.pidfd.as_fd(),
                signal::SignalInfo { number, code: 0, pid: 1, uid: 0, value: 0 },
            );
        }
    }

    /// Lets the process run.
    pub fn release(mut self) {
        if self.remove_aliases().is_err() {
            // Its registers may be those of an injected call.
            self.send_kill();
        }
        self.send_deferred();
        for tid in self.threads.keys() {
            // Detaching fails only for a thread that was killed.
            let _ = ptrace::detach(*tid, 0);
        }
    }

    /// Kills the process and waits for its end.
    pub fn kill(self) {
        self.send_kill();
        while next_stop(self.leader(), CALLS_WITHIN).is_ok() {}
    }

    fn send_kill(&self) {
        signal::kill(self.pidfd.as_fd());
    }
}

/// Waits until a running thread has left its current system call, if any, by stopping it briefly.
pub fn await_call_end(tid: u32) -> Result<(), Error> {
    let stop_briefly = || {
        let seized = ptrace::seize(tid);
        traced("trace the process", seized.and_then(|()| ptrace::interrupt(tid)))?;
        await_interrupt(tid)?;
        let mut registers = registers(tid)?;
        registers.repeat_signal_wait();
        set_registers(tid, &registers)?;
        traced("continue the process", ptrace::detach(tid, 0))
    };
    stop_briefly().or_else(|error| if is_exiting(tid) { Ok(()) } else { Err(error) })
}

/// Waits for the stop that was requested, letting signals through that come first.
fn await_interrupt(tid: u32) -> Result<PtraceStop, Error> {
    loop {
        let number = match next_stop(tid, STOP_WITHIN)? {
            stop @ PtraceStop::Interrupted => return transfers::resume(tid).map(|()| stop),
            stop @ PtraceStop::Group => return Ok(stop),
            PtraceStop::Signal(number) => number,
            PtraceStop::Syscall | PtraceStop::Event(_) => 0,
        };
        traced("stop the process", ptrace::interrupt(tid).and_then(|()| ptrace::proceed(tid, number)))?;
    }
}

fn is_exiting(tid: u32) -> bool {
    !Process(tid).status().is_ok_and(|status| !status.field("State").starts_with(['Z', 'X']))
}

fn open_memory(process: Process) -> Result<File, Error> {
    File::options().read(true).write(true).open(process.path("mem")).context("open the process's memory")
}

fn check(what: &str, result: u64) -> Result<u64, Error> {
    call_outcome(result).context(what)
}

pub fn registers(tid: u32) -> Result<Registers, Error> {
    traced("read registers", ptrace::registers(tid))
}

fn set_registers(tid: u32, registers: &Registers) -> Result<(), Error> {
    traced("set registers", ptrace::set_registers(tid, registers))
}
