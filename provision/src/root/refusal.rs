//! Why an operation on a shared root is refused.

use super::Name;
use std::path::PathBuf;

/// Why an operation on a shared root is refused.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs, reason = "each variant has its message")]
pub enum Refusal {
    #[error(
        "a name has 1 to 63 letters, digits, '.', '_' or '-', starts with a letter or digit, and is not \"host\""
    )]
    BadName,
    #[error(
        "give an absolute path of at most 255 printable bytes, without \"..\", and outside /dev, /proc, /run, /sys and /cluster"
    )]
    BadPath,
    #[error("there is no root {0}; see `ssi root list`")]
    Unknown(Name),
    #[error("the root {0} exists; choose another name, or `ssi root remove {0}` first")]
    Exists(Name),
    #[error(
        ".roots/{0} exists on the cluster's filesystem, but is not a known root; choose another name, or move it away"
    )]
    Stray(Name),
    #[error("the copy of {1} to the root {0} is unfinished; repeat that command, or `ssi root remove {0}`")]
    Unfinished(Name, String),
    #[error("another command is working on the root {0}")]
    Busy(Name),
    #[error("the root {0} is in use or chosen for {1}; choose another one with `ssi root use`, and restart")]
    InUse(Name, String),
    #[error("there can be at most {0} {1}")]
    TooMany(usize, &'static str),
    #[error("the tree has no executable /bin/sh; it needs a whole system, with bin, etc and usr at its top")]
    NoShell,
    #[error("the tree is for {0}, but {1}")]
    Architecture(String, String),
    #[error("{0} does not run in the tree: {1}; the tree needs libgcc_s, and a glibc as new as SSI's")]
    DoesNotRun(&'static str, String),
    #[error(
        "the tree needs {0} MiB, but the filesystem has room for {1} MiB with their copies; add storage, or use --exclude"
    )]
    NoSpace(u64, u64),
    #[error(
        "{0} leads through a symbolic link, or a directory that other users can change; name its real place"
    )]
    Indirect(PathBuf),
    #[error("the source has no {0} to exclude; give a path from its top, without wildcards")]
    NothingToExclude(String),
    #[error("{0} overlaps {1}, which is not shared either")]
    Overlap(String, String),
    #[error("{0} is a directory in only one of the tree and the node; make them alike")]
    KindsDiffer(String),
    #[error("the node view does not show the host's own root; give this command on the host")]
    HostInView,
    #[error("{0} is neither a directory nor a tar archive")]
    NotSource(PathBuf),
    #[error("the host's files have left the view already; restart the node")]
    NeedsRestart,
}
