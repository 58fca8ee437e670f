//! The launch parameters of a task, prepared before its fork.

use crate::wire::{InheritedAttributes, ResourceLimit};
use bytes::Bytes;
use std::ffi::CStr;
use std::os::fd::OwnedFd;

/// Everything that a task's child process needs between fork and exec.
#[derive(Debug)]
pub struct LaunchPlan {
    /// The serialisable part of the launch plan.
    pub recipe: ExecParams,
    /// Descriptors 0, 1, 2, ... of the task.
    pub streams: Vec<OwnedFd>,
    /// Session and process group.
    pub seat: SessionRole,
    /// The cgroup files to which the child writes `0` to join them.
    pub doors: Vec<OwnedFd>,
}

/// The part of a plan that a placeholder (a local holder of a remote pid) receives as a file. Strings are concatenated, each NUL-terminated
/// (`join`), and used in place, because a forked process pays for every page that it writes.
#[derive(Clone, PartialEq, prost::Message)]
pub struct ExecParams {
    /// Paths to try, in this order, as execvp(3) does.
    #[prost(bytes = "bytes", tag = "1")]
    pub candidates: Bytes,
    /// Arguments, the program's name first.
    #[prost(bytes = "bytes", tag = "2")]
    pub argv: Bytes,
    /// Environment.
    #[prost(bytes = "bytes", tag = "3")]
    pub env: Bytes,
    /// The working directory; empty: unchanged.
    #[prost(bytes = "bytes", tag = "4")]
    pub cwd: Bytes,
    /// umask(2).
    #[prost(uint32, tag = "5")]
    pub umask: u32,
    /// The program gets CAP_CHECKPOINT_RESTORE.
    #[prost(bool, tag = "200")]
    pub may_restore: bool,
    /// The program also gets CAP_SYS_ADMIN and CAP_NET_ADMIN, to make a job's container.
    #[prost(bool, tag = "201")]
    pub may_contain: bool,
    /// Limits to set.
    #[prost(message, repeated, tag = "6")]
    pub limits: Vec<ResourceLimit>,
    /// User id.
    #[prost(uint32, tag = "7")]
    pub uid: u32,
    /// Group id.
    #[prost(uint32, tag = "8")]
    pub gid: u32,
    /// Supplementary groups.
    #[prost(uint32, repeated, tag = "9")]
    pub groups: Vec<u32>,
    /// Mount the node's own procfs at /proc first.
    #[prost(bool, tag = "10")]
    pub local_view: bool,
    /// Mount the cluster's `stat`, `meminfo`, ... over the node's first.
    #[prost(bool, tag = "11")]
    pub cluster_resources: bool,
    /// Signals to ignore, bit n-1 for signal n.
    #[prost(fixed64, tag = "12")]
    pub ignored_signals: u64,
    /// Signals to block, bit n-1 for signal n.
    #[prost(fixed64, tag = "13")]
    pub blocked_signals: u64,
    /// Attributes inherited from the client.
    #[prost(message, optional, tag = "14")]
    pub standing: Option<InheritedAttributes>,
    /// The parent-death signal; 0: none.
    #[prost(uint32, tag = "15")]
    pub death_signal: u32,
    /// If not empty, a file that must exist and be executable; see [`TaskSpec::needs`](crate::wire::TaskSpec::needs).
    #[prost(bytes = "bytes", tag = "16")]
    pub needs: Bytes,
    /// personality(2).
    #[prost(uint32, tag = "17")]
    pub personality: u32,
    /// Clocks that continue in the task.
    #[prost(message, optional, tag = "18")]
    pub clocks: Option<crate::wire::ProcessClocks>,
}

/// Which session and process group a task is in.
#[derive(Debug)]
pub enum SessionRole {
    /// The task leads a new session.
    Leader {
        /// Descriptor 0 becomes its controlling terminal.
        terminal: bool,
    },
    /// The task stays in its parent's session.
    Member {
        /// A group of that session; 0: one of its own.
        group: u32,
        /// What to do with the session's terminal; `None` leaves it alone.
        terminal: Option<TerminalAction>,
    },
}

/// What a task does with its inherited controlling terminal.
#[derive(Debug)]
pub enum TerminalAction {
    /// The task's group goes to the foreground. SIGTTOU is blocked.
    Take(OwnedFd),
    /// The task gives up the terminal, so that opening /dev/tty fails.
    Leave(OwnedFd),
}

/// A string contains a NUL byte.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct InteriorNul;

/// Joins each string's parts, and concatenates the NUL-terminated results as in `ExecParams`.
///
/// # Errors
/// A string contains a NUL byte.
pub fn join<'a, const PARTS: usize>(
    strings: impl Iterator<Item = [&'a [u8]; PARTS]>,
) -> Result<Bytes, InteriorNul> {
    let mut joined = Vec::new();
    for parts in strings {
        for part in parts {
            if part.contains(&0) {
                return Err(InteriorNul);
            }
            joined.extend_from_slice(part);
        }
        joined.push(0);
    }
    Ok(joined.into())
}

/// Each of the strings that [`join`] has joined.
pub fn strings(mut joined: &[u8]) -> impl Iterator<Item = &CStr> + Clone {
    std::iter::from_fn(move || {
        let string = CStr::from_bytes_until_nul(joined).ok()?;
        joined = &joined[string.count_bytes() + 1..];
        Some(string)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn strings_lie_one_behind_another_and_each_ends() {
        let joined = join([[&b"/bin"[..], b"/", b"ls"], [b"", b"", b""], [b"x", b"", b""]].into_iter());
        assert_eq!(strings(&joined.unwrap()).collect::<Vec<_>>(), [c"/bin/ls", c"", c"x"]);
        assert_eq!(join([[&b"a\0b"[..]]].into_iter()), Err(InteriorNul));
        assert_eq!(strings(b"torn").next(), None);
    }
}
