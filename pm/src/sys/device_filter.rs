//! The device program of a cgroup v2, which has no device controller.
#![allow(unsafe_code)]

use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::path::Path;

/// The number of a character device.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DeviceNumber {
    /// The major number.
    pub major: u32,
    /// The minor number.
    pub minor: u32,
}

// The constants of linux/bpf.h.
const PROG_LOAD: libc::c_int = 5;
const PROG_ATTACH: libc::c_int = 8;
const PROG_TYPE_CGROUP_DEVICE: u32 = 15;
const ATTACH_CGROUP_DEVICE: u32 = 6;
const DEVICE_CHARACTER: u32 = 2;
const LOAD_WORD: u8 = 0x61;
const AND: u8 = 0x57;
const JUMP_IF_DIFFERENT: u8 = 0x55;
const MOVE: u8 = 0xb7;
const EXIT: u8 = 0x95;

/// `struct bpf_insn` of a little-endian machine.
#[repr(C)]
struct Instruction {
    code: u8,
    /// The source register in the upper half, the destination in the lower.
    registers: u8,
    offset: i16,
    value: u32,
}

/// The start of `union bpf_attr` for `BPF_PROG_LOAD`.
#[repr(C)]
struct LoadArguments {
    kind: u32,
    count: u32,
    instructions: u64,
    license: u64,
}

/// A program that returns 0 for the denied character devices, and 1 for all others.
fn program(denied: &[DeviceNumber]) -> Vec<Instruction> {
    let op = |code, registers, offset, value| Instruction { code, registers, offset, value };
    // Register 1 points to the request. Its device type goes into register 2, its major into 3 and its minor into 4.
    let mut program = vec![
        op(LOAD_WORD, 0x12, 0, 0),
        op(AND, 2, 0, 0xffff),
        op(LOAD_WORD, 0x13, 4, 0),
        op(LOAD_WORD, 0x14, 8, 0),
    ];
    for device in denied {
        program.extend([
            op(JUMP_IF_DIFFERENT, 2, 4, DEVICE_CHARACTER),
            op(JUMP_IF_DIFFERENT, 3, 3, device.major),
            op(JUMP_IF_DIFFERENT, 4, 2, device.minor),
            op(MOVE, 0, 0, 0),
            op(EXIT, 0, 0, 0),
        ]);
    }
    program.extend([op(MOVE, 0, 0, 1), op(EXIT, 0, 0, 0)]);
    program
}

/// Denies these character devices to the processes in `group` and below it, replacing an earlier call's list.
pub fn deny(group: &Path, denied: &[DeviceNumber]) -> io::Result<()> {
    let (group, program) = (File::open(group)?, program(denied));
    let load = LoadArguments {
        kind: PROG_TYPE_CGROUP_DEVICE,
        count: program.len() as u32,
        instructions: program.as_ptr() as u64,
        license: c"".as_ptr() as u64,
    };
    // SAFETY: the arguments, and the memory that they point to, are live during the call.
    let loaded = unsafe { libc::syscall(libc::SYS_bpf, PROG_LOAD, &raw const load, size_of_val(&load)) };
    if loaded < 0 {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: the call has returned a new descriptor, which nothing else owns.
    let loaded = unsafe { OwnedFd::from_raw_fd(loaded as libc::c_int) };
    let attach = [group.as_raw_fd() as u32, loaded.as_raw_fd() as u32, ATTACH_CGROUP_DEVICE, 0];
    // SAFETY: the array has the layout of `union bpf_attr` for this command, and is live during the call.
    match unsafe { libc::syscall(libc::SYS_bpf, PROG_ATTACH, attach.as_ptr(), size_of_val(&attach)) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}
