//! Makes System V calls in the calling thread's IPC namespace.
#![allow(unsafe_code)]

use super::arguments::{self, MSG_TYPE_BYTES, SEM_STAT_ANY, SEMAPHORES_MAX, TIMEOUT_BYTES};
use super::wire::{Function, Get, Kind, SystemCall};
use crate::sys::checked;
use crate::wire::Reply;
use forwarder::NodeView;
use rustix::io::{Errno, Result};
use std::os::fd::AsFd;

/// Moves the calling thread into the view's IPC namespace. It gets a SEM_UNDO list of its own, which the threads that it starts share.
pub fn enter(view: NodeView) -> Result<()> {
    let namespace = std::fs::File::open(format!("/proc/{}/ns/ipc", view.0)).map_err(crate::sys::errno)?;
    // SAFETY: the flag concerns no memory and no descriptor.
    checked(unsafe { libc::unshare(libc::CLONE_SYSVSEM) })?;
    rustix::thread::move_into_link_name_space(namespace.as_fd(), None)
}

/// Makes [`execute_with_pids`] on this thread report the view's pids. The thread cannot start threads afterwards.
pub fn use_pids_of(view: NodeView) -> Result<()> {
    let namespace = std::fs::File::open(format!("/proc/{}/ns/pid", view.0)).map_err(crate::sys::errno)?;
    rustix::thread::move_into_link_name_space(namespace.as_fd(), None)
}

/// Runs `work` in a child that shares our memory. Only a new process can be in another pid namespace.
///
/// # Safety
/// `work` only makes a system call, because the child has a small stack and may be killed.
unsafe fn in_child(work: impl Fn() -> Result<u64>) -> Result<u64> {
    extern "C" fn run(job: *mut libc::c_void) -> libc::c_int {
        // SAFETY: it points to the parent's `job`, and the parent is suspended.
        unsafe { (*job.cast::<&mut dyn FnMut()>())() };
        0
    }
    let (mut stack, mut result) = (vec![0u128; 4_096], Err(Errno::INTR));
    let mut job: &mut dyn FnMut() = &mut || result = work();
    let flags = libc::CLONE_VM | libc::CLONE_VFORK | libc::CLONE_FILES;
    // SAFETY: the stack and the job outlive the child, which has exited when `clone` returns.
    let child =
        unsafe { libc::clone(run, stack.as_mut_ptr_range().end.cast(), flags, (&raw mut job).cast()) };
    checked(child).map_err(|_| Errno::NOMEM)?;
    rustix::io::retry_on_intr(|| {
        // SAFETY: no status is asked for.
        checked(unsafe { libc::waitpid(child, std::ptr::null_mut(), libc::__WALL) })
    })?;
    result
}

pub fn get(get: &Get) -> Result<i32> {
    // SAFETY: the calls take numbers.
    let id = unsafe {
        match get.kind() {
            Kind::Queue => libc::msgget(get.key, get.flags),
            Kind::Semaphores => libc::semget(get.key, get.count, get.flags),
            Kind::Memory => libc::shmget(get.key, get.bytes as usize, get.flags),
        }
    };
    checked(id).map(|_| id)
}

/// The reply's data is what the call has written.
pub fn execute(call: &SystemCall) -> Result<Reply> {
    execute_in(call, false)
}

/// With the pids that [`use_pids_of`] has chosen.
pub fn execute_with_pids(call: &SystemCall) -> Result<Reply> {
    execute_in(call, call.returns_pids())
}

fn execute_in(call: &SystemCall, needs_child: bool) -> Result<Reply> {
    let function = Function::try_from(call.function).map_err(|_| Errno::NOSYS)?;
    let (&SystemCall { id, count, selector, command, .. }, (input, output)) = (call, call.buffer_bytes()?);
    let mut buffer = call.input.clone().unwrap_or_default();
    buffer.resize(input.max(output), 0);
    if call.covers_all_semaphores() {
        if arguments::semaphores_in(&execute(&SystemCall::control(Kind::Semaphores, id, SEM_STAT_ANY))?.data)
            != count
        {
            return Err(Errno::INVAL);
        }
        buffer.resize(2 * SEMAPHORES_MAX as usize, 0);
    }
    // A null pointer makes the kernel report EFAULT in its own order of errors.
    let pointer = if call.input.is_some() { buffer.as_mut_ptr() } else { std::ptr::null_mut() };
    let timeout = if call.timeout.len() == TIMEOUT_BYTES { call.timeout.as_ptr() } else { std::ptr::null() };
    let make_call = || {
        // SAFETY: `buffer_bytes` has refused unknown commands, and the buffer has the room that the others need.
        checked(unsafe {
            match function {
                Function::Msgsnd => libc::syscall(libc::SYS_msgsnd, id, pointer, count, command),
                Function::Msgrcv => libc::syscall(libc::SYS_msgrcv, id, pointer, count, selector, command),
                Function::Msgctl => libc::syscall(libc::SYS_msgctl, id, command, pointer),
                Function::Semop => libc::syscall(libc::SYS_semtimedop, id, pointer, count, timeout),
                Function::Semctl if command == libc::SETVAL => {
                    libc::syscall(libc::SYS_semctl, id, selector, command, call.value)
                }
                Function::Semctl => libc::syscall(libc::SYS_semctl, id, selector, command, pointer),
                Function::Shmctl => libc::syscall(libc::SYS_shmctl, id, command, pointer),
                Function::Shmat | Function::Shmdt => return Err(Errno::NOSYS),
            }
        })
    };
    // SAFETY: it only makes a system call.
    let value = if needs_child { unsafe { in_child(make_call) } } else { make_call() }?;
    let written =
        &buffer[..if function == Function::Msgrcv { MSG_TYPE_BYTES + value as usize } else { output }];
    Ok(Reply { value, ..Reply::data(call.portable(written)) })
}

/// A segment that is attached to this process, and never read or written.
pub struct Attachment(u64);

impl Attachment {
    pub fn new(id: i32, flags: i32) -> Result<Attachment> {
        let flags = flags & (libc::SHM_RDONLY | libc::SHM_EXEC);
        // SAFETY: the kernel chooses a free address.
        checked(unsafe { libc::syscall(libc::SYS_shmat, id, 0u64, flags) }).map(Attachment)
    }
}

impl Drop for Attachment {
    fn drop(&mut self) {
        // SAFETY: nothing refers to the memory.
        unsafe { libc::syscall(libc::SYS_shmdt, self.0) };
    }
}
