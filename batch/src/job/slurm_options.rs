//! The part of a submission that only Slurm's commands have. It is stored in the queue's log, so its tags never change.

use prost::Message;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// The limits that a script inherits. Those of time and memory are often meant only for the node of the submission.
const INHERITED_LIMITS: [Resource; 3] = [Resource::Stack, Resource::Core, Resource::Nofile];

/// A job that has these options gets Slurm's variables, and its output paths are Slurm's patterns.
///
/// The released [`crate::JobPayload`] cannot gain a field. So they are an entry of its environment that begins with a
/// zero byte, as no variable can.
#[derive(Clone, PartialEq, Message)]
pub struct SlurmOptions {
    /// The script's arguments.
    #[prost(bytes = "vec", repeated, tag = "1")]
    pub arguments: Vec<Vec<u8>>,
    /// The output files are not emptied.
    #[prost(bool, tag = "2")]
    pub appends: bool,
    /// The pattern of the script's standard input; empty for none.
    #[prost(bytes = "vec", tag = "3")]
    pub stdin: Vec<u8>,
    /// The job waits for its owner's earlier jobs of the same name.
    #[prost(bool, tag = "4")]
    pub is_singleton: bool,
    /// The path of the script at its submission; empty if it had none.
    #[prost(string, tag = "5")]
    pub command: String,
    /// The text of `--comment`.
    #[prost(string, tag = "6")]
    pub comment: String,
    /// The submitter's name, for `%u`.
    #[prost(string, tag = "7")]
    pub user: String,
    /// The name of the job's first node, for `%N`. That node fills it in.
    #[prost(string, tag = "8")]
    pub first_node: String,
    /// The submitter's [`SlurmOptions::own_limits`].
    #[prost(uint64, repeated, tag = "9")]
    pub limits: Vec<u64>,
}

impl SlurmOptions {
    /// The options in a payload's environment, if it has any.
    pub fn of(env: &[Vec<u8>]) -> Option<SlurmOptions> {
        SlurmOptions::decode(env.iter().find_map(|entry| entry.strip_prefix(b"\0"))?).ok()
    }

    /// This process's soft limits of the stack, of core files and of open files.
    pub fn own_limits() -> Vec<u64> {
        INHERITED_LIMITS.map(|resource| getrlimit(resource).current.unwrap_or(u64::MAX)).into()
    }

    /// Gives this process the submitter's limits, as far as its hard limits allow.
    pub(crate) fn set_limits(&self) -> rustix::io::Result<()> {
        INHERITED_LIMITS.into_iter().zip(&self.limits).try_for_each(|(resource, wanted)| {
            let maximum = getrlimit(resource).maximum;
            let current = Some(maximum.unwrap_or(u64::MAX).min(*wanted)).filter(|limit| *limit < u64::MAX);
            setrlimit(resource, Rlimit { current, maximum })
        })
    }

    pub(crate) fn is_entry(entry: &[u8]) -> bool {
        entry.starts_with(b"\0")
    }

    pub(crate) fn store_in(&self, env: &mut Vec<Vec<u8>>) {
        env.retain(|entry| !SlurmOptions::is_entry(entry));
        env.insert(0, [&b"\0"[..], &self.encode_to_vec()].concat());
    }
}
