//! What depends on the processor. Only x86-64 is implemented; elsewhere every move is refused.

mod x86_64;

pub use x86_64::*;

pub const SUPPORTED: bool = cfg!(target_arch = "x86_64");
