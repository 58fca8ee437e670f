//! A virtual machine with Soft-RoCE, whose files are those of this machine, or of a tree of another architecture: nothing
//! is installed in it.
//!
//! Invariant: the machine sees this machine's files read-only, ends when its job or its time is over, and everything that
//! outlives a run stands in one directory under the build's.
//!
//! `kernel` (downloaded once) -> `guest` (what happens inside) -> `machine` (boots it, reads its report).

mod arch;
mod cable;
mod cpio;
mod guest;
mod kernel;
mod machine;
mod monitor;
mod qemu;

pub use arch::Arch;
pub use cable::Cable;
pub use guest::{Outcome, Part, quoted};
pub use machine::Machine;
pub use qemu::qemu;

use crate::error::Error;

/// The directory under `target/` for kernels and runs, created if necessary.
fn cache() -> Result<std::path::PathBuf, Error> {
    let cache = crate::place::target()?.join("verbs-vm");
    std::fs::create_dir_all(&cache).map_err(Error::io(format!("make {}", cache.display())))?;
    Ok(cache)
}
