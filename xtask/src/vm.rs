//! A QEMU virtual machine with Soft-RoCE. Its root is the host's filesystem, or a tree of another architecture, so nothing is
//! installed in it.
//!
//! Invariant: the guest sees the host's files read-only, and stops when its scripts end or time out. Everything that outlives a
//! run is in one directory under `target/`.
//!
//! `kernel` downloads the kernel once, `guest` builds the initramfs, and `machine` boots it and reads its report.

mod arch;
mod cable;
mod cpio;
mod guest;
mod kernel;
mod machine;
mod monitor;
mod qemu;
mod switch;

pub use arch::Arch;
pub use cable::VirtualCable;
pub use guest::{GuestScript, ScriptResult, quoted};
pub use kernel::{Kernel, depmod, downloaded as download_kernel};
pub use machine::{MachineConfig, RunningMachine};
pub use qemu::qemu;
pub use switch::VirtualSwitch;

use crate::error::Error;

/// The directory under `target/` for kernels and runs, created if necessary.
fn cache() -> Result<std::path::PathBuf, Error> {
    let cache = crate::paths::target()?.join("verbs-vm");
    std::fs::create_dir_all(&cache).map_err(Error::io(format!("make {}", cache.display())))?;
    Ok(cache)
}
