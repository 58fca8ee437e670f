//! Continues a blocking read or write that our stop has cut short.
//!
//! The kernel repeats an interrupted call only if it has transferred nothing. Many programs take a short count for the whole, because
//! they never see one. So the thread is sent through a page of code that transfers the rest and returns the sum. That page and its
//! stack frame are ordinary memory, which a move or a checkpoint carries.

use super::{SavedThread, Tracee, open_memory, registers, set_registers, traced};
use crate::image::arch::{AFTER_TRANSFER, FINISH_TRANSFER, PAGE, Remainder};
use crate::image::process::Process;
use crate::image::{Error, memory};
use crate::sys::{native, ptrace};
use rustix::fs::{FileType, OFlags, major};
use rustix::net::{SocketType, sockopt};
use std::os::unix::fs::{FileExt, MetadataExt};

/// Where the code goes if there is room, so that later stops find it. The kernel places nothing near it.
const CODE_ADDRESS: u64 = 0x5353_4900_0000;
/// The major number of /dev/zero and /dev/urandom, which fill any buffer.
const MEMORY_DEVICES: u32 = 1;
const IOVEC_BYTES: u64 = 16;

/// Changes the registers of a thread that has just been interrupted, if it was in such a call.
pub fn resume(tid: u32) -> Result<(), Error> {
    let mut registers = registers(tid)?;
    let Some((number, arguments)) = registers.successful_call() else { return Ok(()) };
    let Some(rest) = remainder(Process(tid), number, arguments, registers.result()) else { return Ok(()) };
    let process = Process(Process(tid).status()?.number("Tgid", 10) as u32);
    if waits_for_all(process, arguments[0] as u32, rest) != Some(true) {
        return Ok(());
    }
    let saved = SavedThread { registers, blocked: traced("read a signal mask", ptrace::mask(tid))? };
    // The other threads may be running, so this one acts as the leader.
    let mut thread = Tracee {
        process: Process(tid),
        pidfd: traced("open the process", native::pidfd_open(process.0))?,
        threads: [(tid, saved)].into(),
        is_stopped: false,
        deferred: Vec::new(),
        ignores_trap: false,
        memory: open_memory(process)?,
        instruction: 0,
        scratch: 0,
        aliases: Vec::new(),
    };
    if !has_code(&thread, registers.instruction().wrapping_sub(AFTER_TRANSFER)) {
        let (address, frame) = registers.enter_transfer(place_code(&mut thread)?, rest);
        thread.write(address, &frame)?;
    }
    registers.continue_transfer(rest);
    set_registers(tid, &registers)
}

/// What is left of a call that has transferred `done` bytes.
fn remainder(thread: Process, number: libc::c_long, arguments: [u64; 6], mut done: u64) -> Option<Remainder> {
    let [_, second, third, fourth, ..] = arguments;
    let read_pair = |address: u64| {
        let mut words = [[0; 8]; 2];
        open_memory(thread).ok()?.read_exact_at(words.as_flattened_mut(), address).ok()?;
        Some(words.map(u64::from_ne_bytes))
    };
    let plain = Remainder { call: number, buffer: second, length: third, ..Remainder::default() };
    let gathered = |call, flags, [vectors, vector_count]: [u64; 2]| Remainder {
        call,
        flags,
        vectors,
        vector_count,
        ..Remainder::default()
    };
    let mut rest = match number {
        libc::SYS_read | libc::SYS_write => plain,
        libc::SYS_sendto | libc::SYS_recvfrom => Remainder { flags: fourth, ..plain },
        libc::SYS_writev => gathered(libc::SYS_write, 0, [second, third]),
        libc::SYS_sendmsg => {
            let vectors = read_pair(second + std::mem::offset_of!(libc::msghdr, msg_iov) as u64)?;
            gathered(libc::SYS_sendto, third, vectors)
        }
        _ => return None,
    };
    while done >= rest.length {
        done -= rest.length;
        rest.vector_count = rest.vector_count.checked_sub(1)?;
        [rest.buffer, rest.length] = read_pair(rest.vectors)?;
        rest.vectors += IOVEC_BYTES;
    }
    Some(Remainder { buffer: rest.buffer.wrapping_add(done), length: rest.length - done, ..rest })
}

/// True if the call would have gone on without the stop.
fn waits_for_all(process: Process, descriptor: u32, rest: Remainder) -> Option<bool> {
    let found = process.path(&format!("fd/{descriptor}")).metadata().ok().filter(|found| !found.is_file())?;
    let (file, kind) = (process.descriptor(descriptor).ok()?, FileType::from_raw_mode(found.mode()));
    let is_stream = sockopt::socket_type(&file) == Ok(SocketType::STREAM);
    let flags = rest.flags as i32 & !(libc::MSG_NOSIGNAL | libc::MSG_MORE);
    let is_whole = match rest.call {
        libc::SYS_read => kind == FileType::CharacterDevice && major(found.rdev()) == MEMORY_DEVICES,
        libc::SYS_recvfrom => is_stream && flags == libc::MSG_WAITALL,
        _ => flags == 0 && (is_stream || kind == FileType::Fifo || rustix::termios::isatty(&file)),
    };
    Some(is_whole && !rustix::fs::fcntl_getfl(&file).ok()?.contains(OFlags::NONBLOCK))
}

fn has_code(thread: &Tracee, address: u64) -> bool {
    thread.read(address, FINISH_TRANSFER.len()).is_ok_and(|found| found == FINISH_TRANSFER)
}

fn place_code(thread: &mut Tracee) -> Result<u64, Error> {
    if has_code(thread, CODE_ADDRESS) {
        return Ok(CODE_ADDRESS);
    }
    thread.take_control(memory::vdso(&memory::special(thread.process)?)?)?;
    let (protection, flags) = (libc::PROT_READ | libc::PROT_EXEC, libc::MAP_PRIVATE | libc::MAP_ANONYMOUS);
    let arguments = [CODE_ADDRESS, PAGE, protection as u64, flags as u64, u64::MAX, 0];
    let mapped = thread.call("map the code that finishes a transfer", libc::SYS_mmap, arguments);
    thread.restore_threads()?;
    thread.kill_on_exit(false)?;
    thread.send_deferred();
    mapped.and_then(|address| thread.write(address, &FINISH_TRANSFER).map(|()| address))
}
