//! Makes a container: its namespaces, its private directories and its pid 1.

use super::{ContainerError, Network};
use crate::image::{Error, ErrorContext};
use crate::procfs::LOCAL_PROC;
use crate::sys::clone::{exit_at_once, fork_whole};
use crate::sys::{inject, native, objects, seccomp, signal};
use rustix::event::{PollFd, PollFlags, poll};
use rustix::mount::{MountFlags, UnmountFlags, mount, mount_bind, unmount};
use rustix::process::{Pid, Signal, WaitOptions};
use rustix::thread::{self, CapabilitySet, CapabilitySets};
use std::fs::File;
use std::io;
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

/// The directories that each container has for itself, and that its image holds.
pub const PRIVATE_DIRECTORIES: [&str; 2] = ["/tmp", "/dev/shm"];
/// Lower pids are kept for the keeper and the restorer. The kernel does not return to them.
const FIRST_PID: u32 = 300;
const FAILED: i32 = 255;

/// In the keeper, the root of a detached mount that lists the container's POSIX message queues.
static MESSAGE_QUEUES: OnceLock<File> = OnceLock::new();

/// Keeps this process's capabilities from the programs that it starts.
///
/// # Errors
/// capset(2).
pub fn drop_inheritance() -> io::Result<()> {
    let sets = thread::capabilities(None)?;
    Ok(thread::set_capabilities(None, CapabilitySets { inheritable: CapabilitySet::empty(), ..sets })?)
}

/// Root keeps its capabilities, since its job has them too.
pub fn keep_only(kept: CapabilitySet) -> Result<(), Error> {
    if rustix::process::geteuid().is_root() {
        return Ok(());
    }
    let sets = CapabilitySets { effective: kept, permitted: kept, inheritable: CapabilitySet::empty() };
    thread::set_capabilities(None, sets).context("drop capabilities")
}

pub fn has_message_queues() -> bool {
    let entries = MESSAGE_QUEUES.get().and_then(|root| rustix::fs::Dir::read_from(root).ok());
    entries.into_iter().flatten().flatten().any(|entry| entry.file_type().is_file())
}

fn last_pid_file() -> String {
    format!("{LOCAL_PROC}/sys/kernel/ns_last_pid")
}

pub fn last_pid() -> u32 {
    std::fs::read_to_string(last_pid_file()).ok().and_then(|text| text.trim().parse().ok()).unwrap_or(0)
}

pub fn set_last_pid(pid: u32) -> Result<(), Error> {
    std::fs::write(last_pid_file(), pid.max(FIRST_PID - 1).to_string()).context("choose the job's pids")
}

/// Makes the container `own` of `network`, and returns in its pid 1, with all signals blocked. The caller's own process
/// waits outside, ends the container at SIGHUP, and exits as pid 1 does. It must have one thread.
///
/// # Errors
/// The kernel lacks a feature, or this is no task with [`crate::wire::TaskSpec::keeps_container`].
pub fn enter(network: &Network, own: usize) -> Result<(), ContainerError> {
    enter_confined(network, own, None)
}

/// As [`enter`]. With `kept`, other filesystems than the cluster's are read-only outside these paths.
#[doc(hidden)]
pub fn enter_confined(network: &Network, own: usize, kept: Option<&[PathBuf]>) -> Result<(), ContainerError> {
    signal::block_all();
    // The user chooses the names, and owns the private directories. No set-user-id program may rely on those.
    thread::set_no_new_privs(true).context("give up new privileges")?;
    // No image holds a ring. libuv makes one wherever it can, and like other runtimes does without it otherwise.
    seccomp::hide_call(libc::SYS_io_uring_setup).context("switch io_uring off")?;
    network.join(own, objects::enter_container_namespaces)?;
    if let Some(keeper) = fork_whole().context("start the job's first process")? {
        exit_at_once(await_keeper(keeper).unwrap_or(FAILED));
    }
    rustix::process::set_parent_process_death_signal(Some(Signal::KILL)).context("watch the task")?;
    rustix::system::sethostname(network.members[own].name.as_bytes()).context("set the host name")?;
    mount_private(network).context("mount the job's /proc, /sys, /tmp and /dev/shm")?;
    kept.map_or(Ok(()), |kept| super::read_only::confine(&PRIVATE_DIRECTORIES, kept))?;
    set_last_pid(0)?;
    super::super::own_files::register_job();
    Ok(keep_only(CapabilitySet::NET_ADMIN | CapabilitySet::CHECKPOINT_RESTORE)?)
}

/// Returns the exit code. The kernel reports the end of a pid 1 only when its namespace is empty.
fn await_keeper(keeper: Pid) -> Option<i32> {
    keep_only(CapabilitySet::empty()).ok()?;
    inject::close_from(0);
    let (pidfd, signals) = (native::pidfd_open(keeper.as_raw_pid() as u32).ok()?, signal::listen().ok()?);
    loop {
        if let Some((_, status)) = rustix::process::waitpid(Some(keeper), WaitOptions::NOHANG).ok()? {
            return status.exit_status();
        }
        let _ = poll(&mut [PollFd::new(&signals, PollFlags::IN)], None);
        if signal::next(signals.as_fd()).is_some_and(|(number, _)| number == libc::SIGHUP) {
            signal::kill(pidfd.as_fd());
        }
    }
}

fn mount_private(network: &Network) -> io::Result<()> {
    let plain = MountFlags::NOSUID | MountFlags::NODEV;
    mount("proc", LOCAL_PROC, "proc", plain | MountFlags::NOEXEC, None)?;
    mount_bind(LOCAL_PROC, "/proc")?;
    for directory in PRIVATE_DIRECTORIES {
        mount("ssi-job", directory, "tmpfs", plain, Some(c"mode=1777"))?;
    }
    // UCX finds the interfaces in sysfs, which shows those of the namespace in which it was mounted.
    let staged = Path::new("/tmp/staged");
    std::fs::create_dir(staged)?;
    mount("sysfs", staged, "sysfs", plain | MountFlags::NOEXEC | MountFlags::RDONLY, None)?;
    for directory in ["devices/virtual/net", "class/net"] {
        mount_bind(staged.join(directory), Path::new("/sys").join(directory))?;
    }
    unmount(staged, UnmountFlags::DETACH)?;
    // This fails in a kernel without such queues.
    if mount("mqueue", staged, "mqueue", plain | MountFlags::NOEXEC, None).is_ok() {
        let _ = MESSAGE_QUEUES.set(File::open(staged)?);
        unmount(staged, UnmountFlags::DETACH)?;
    }
    std::fs::remove_dir(staged)?;
    if let Ok(others) = std::fs::read("/etc/hosts") {
        std::fs::write(staged, [network.hosts().as_bytes(), &others].concat())?;
        mount_bind(staged, "/etc/hosts")?;
        std::fs::remove_file(staged)?;
    }
    Ok(())
}
