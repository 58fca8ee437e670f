//! The ioctls that are forwarded. Their numbers and layouts are the same on x86-64 and aarch64.

/// No argument is longer.
pub const BYTES_MAX: usize = 64;
/// The kernel's `termios` and `termios2`, which are shorter than the C library's.
const TERMIOS: usize = 36;
const TERMIOS2: usize = 44;
const BLKROGET: libc::Ioctl = 0x125e;
const BLKGETSIZE: libc::Ioctl = 0x1260;
const BLKFLSBUF: libc::Ioctl = 0x1261;
const BLKALIGNOFF: libc::Ioctl = 0x127a;
const BLKBSZGET: libc::Ioctl = 0x8008_1270;
const BLKGETSIZE64: libc::Ioctl = 0x8008_1272;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Argument {
    Value,
    /// The address of this many bytes, which the driver reads.
    In(usize),
    /// The address of this many bytes, which the driver writes.
    Out(usize),
}

#[derive(Clone, Copy, Debug)]
pub struct Ioctl {
    command: u32,
    argument: Argument,
}

impl Ioctl {
    /// `None` if the command is refused.
    pub fn find(command: u32) -> Option<Ioctl> {
        let argument = match command as libc::Ioctl {
            libc::TCGETS => Argument::Out(TERMIOS),
            libc::TCSETS | libc::TCSETSW | libc::TCSETSF => Argument::In(TERMIOS),
            libc::TCGETS2 => Argument::Out(TERMIOS2),
            libc::TCSETS2 | libc::TCSETSW2 | libc::TCSETSF2 => Argument::In(TERMIOS2),
            libc::TCSBRK | libc::TCSBRKP | libc::TCXONC | libc::TCFLSH => Argument::Value,
            libc::TIOCSBRK | libc::TIOCCBRK | libc::TIOCMIWAIT => Argument::Value,
            libc::TIOCGWINSZ => Argument::Out(8),
            libc::TIOCSWINSZ => Argument::In(8),
            libc::TIOCMGET | libc::TIOCOUTQ => Argument::Out(4),
            libc::TIOCMSET | libc::TIOCMBIS | libc::TIOCMBIC => Argument::In(4),
            BLKGETSIZE | BLKGETSIZE64 => Argument::Out(8),
            libc::BLKSSZGET | libc::BLKPBSZGET | libc::BLKIOMIN | libc::BLKIOOPT => Argument::Out(4),
            BLKBSZGET | BLKALIGNOFF | BLKROGET => Argument::Out(4),
            BLKFLSBUF => Argument::Value,
            _ => return None,
        };
        Some(Ioctl { command, argument })
    }

    pub fn command(self) -> u32 {
        self.command
    }

    pub fn argument(self) -> Argument {
        self.argument
    }

    /// False for a terminal's command.
    pub fn is_for_disks(self) -> bool {
        (self.command >> 8) & 0xff == 0x12
    }
}
