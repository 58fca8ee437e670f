//! The ioctl by which the launcher controls undo records. Its client `pm` is in the filesystem's layer, and so compiles
//! this file too.
//!
//! The buffer has fields that end in a zero byte, up to an empty one. The first is the number of a [`Command`].

pub const BUFFER_BYTES: usize = 16_000;
/// `_IOWR('S', 0xa1, [u8; BUFFER_BYTES])`.
pub const IOCTL: u32 = 3 << 30 | (BUFFER_BYTES as u32) << 16 | (b'S' as u32) << 8 | 0xa1;

/// The first four are followed by the run, and the next two by kept paths, each as `INODE[/REST]`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, prost::Enumeration)]
pub enum Command {
    /// On an anchor that is open for writing: the caller is the run's launcher, until it closes the anchor.
    JoinAsLauncher = 1,
    /// The same for the other processes of the pid namespace of which the caller is the first.
    JoinAsContainer = 2,
    /// On a file that is open only for writing: the launcher writes the ranks' output through this handle.
    AddOutput = 3,
    AddStream = 4,
    /// On an anchor, as is the next. The reply has the number of conflicts, and the paths and reasons that fit.
    ListConflicts = 5,
    /// Its result is an [`Outcome`].
    Recover = 6,
    /// Makes the file an anchor.
    Begin = 7,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, prost::Enumeration)]
pub enum Outcome {
    Done = 0,
    /// All but a standard stream of the launcher is undone.
    LeftStream = 1,
    /// Nothing has been changed.
    Refused = 2,
    /// Only some changes are undone.
    Overtaken = 3,
}
