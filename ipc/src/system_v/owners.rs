//! Translates the ids in an `ipc_perm` for a caller that has a user namespace of its own.

use super::caller::Caller;
use super::wire::{Function, SystemCall};
use bytes::Buf;
use rustix::io::{Errno, Result};

/// The owner's and then the creator's ids: their offsets, and their maps in /proc.
const FIELDS: [(usize, &str); 4] = [(4, "uid_map"), (8, "gid_map"), (12, "uid_map"), (16, "gid_map")];
const UNMAPPED: u32 = 65_534;
/// Columns of a map.
const INSIDE: usize = 0;
const OUTSIDE: usize = 1;

fn translate(caller: &Caller, map: &str, mut field: &[u8], from: usize, to: usize) -> Option<u32> {
    let (id, text) =
        (field.get_u32_le(), std::fs::read_to_string(format!("/proc/{}/{map}", caller.thread)).ok()?);
    let numbers: Vec<u32> = text.split_ascii_whitespace().filter_map(|word| word.parse().ok()).collect();
    numbers
        .as_chunks::<3>()
        .0
        .iter()
        .find_map(|row| id.checked_sub(row[from]).filter(|offset| *offset < row[2])?.checked_add(row[to]))
}

/// For the input of IPC_SET.
pub fn from_caller(caller: &Caller, call: &mut SystemCall) -> Result<()> {
    let applies = is_control(call) && call.command == libc::IPC_SET && caller.has_own_users();
    if let Some(input) = call.input.as_mut().filter(|_| applies) {
        for (at, map) in FIELDS.into_iter().take(2) {
            let id = translate(caller, map, &input[at..], INSIDE, OUTSIDE).ok_or(Errno::INVAL)?;
            input[at..][..4].copy_from_slice(&id.to_le_bytes());
        }
    }
    Ok(())
}

/// For the output of IPC_STAT and its relatives.
pub fn to_caller(caller: &Caller, call: &SystemCall, mut output: Vec<u8>) -> Vec<u8> {
    let is_status =
        is_control(call) && !call.covers_all_semaphores() && output.len() > size_of::<libc::ipc_perm>();
    if is_status && caller.has_own_users() {
        for (at, map) in FIELDS {
            let id = translate(caller, map, &output[at..], OUTSIDE, INSIDE).unwrap_or(UNMAPPED);
            output[at..][..4].copy_from_slice(&id.to_le_bytes());
        }
    }
    output
}

fn is_control(call: &SystemCall) -> bool {
    matches!(call.function(), Function::Msgctl | Function::Semctl | Function::Shmctl)
}
