//! The architectures that a virtual machine can have.

use crate::apt::AptIndex;
use crate::error::Error;

/// A guest's architecture. The host is an x86-64.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Arch {
    /// The host's architecture.
    X86_64,
    /// 64-bit Arm, which is always emulated.
    Aarch64,
}

impl Arch {
    /// The architecture's name, as `uname -m` prints it.
    pub fn name(self) -> &'static str {
        match self {
            Self::X86_64 => "x86_64",
            Self::Aarch64 => "aarch64",
        }
    }

    /// The apt index for this architecture.
    pub(super) fn index(self) -> Result<AptIndex, Error> {
        match self {
            Self::X86_64 => Ok(AptIndex::Host),
            Self::Aarch64 => AptIndex::arm64(),
        }
    }

    /// The metapackage that depends on the newest kernel.
    pub(super) fn kernel_package(self) -> &'static str {
        match self {
            Self::X86_64 => "linux-image-amd64",
            Self::Aarch64 => "linux-image-arm64",
        }
    }

    /// QEMU's arguments for the board and the processor.
    pub(super) fn board(self) -> [&'static str; 4] {
        match self {
            Self::X86_64 => ["-machine", "q35", "-cpu", "max"],
            // `max` has pointer authentication, which is very slow to emulate.
            Self::Aarch64 => ["-machine", "virt", "-cpu", "neoverse-n1"],
        }
    }

    /// The architecture's kernel arguments. An emulated TSC is stable, but the kernel distrusts it, and every read of a board
    /// timer costs a system call and QEMU's global lock.
    pub(super) fn kernel_arguments(self) -> &'static str {
        match self {
            Self::X86_64 => "console=ttyS0 tsc=reliable clocksource=tsc",
            Self::Aarch64 => "console=ttyAMA0",
        }
    }
}
