//! What the operator can set. These messages are stored in the queue's log, so their tags never change.

use prost::Message;
use std::collections::BTreeMap;

const KILL_DELAY_SECONDS: u32 = 10;
const KILL_DELAY_SECONDS_MAX: u32 = 86_400;
const PATH_BYTES_MAX: usize = 1_024;

/// What one user may run at once. `None` takes the default of all users, and 0 is no limit.
#[derive(Clone, Copy, PartialEq, Message)]
pub struct UserLimits {
    /// The maximum number of running jobs and subjobs.
    #[prost(uint32, optional, tag = "1")]
    pub jobs: Option<u32>,
    /// The maximum number of cores of all those jobs together.
    #[prost(uint32, optional, tag = "2")]
    pub cores: Option<u32>,
}

impl UserLimits {
    fn or(self, other: UserLimits) -> UserLimits {
        UserLimits { jobs: self.jobs.or(other.jobs), cores: self.cores.or(other.cores) }
    }
}

/// A change of the [`Settings`]; what is `None` stays as it is.
#[derive(Clone, PartialEq, Message)]
pub struct SettingsChange {
    /// Seconds between SIGTERM and SIGKILL, at most a day.
    #[prost(uint32, optional, tag = "1")]
    pub kill_delay: Option<u32>,
    /// The absolute path of the directory in which each job's TMPDIR is created.
    #[prost(string, optional, tag = "2")]
    pub tmpdir: Option<String>,
    /// The user whose limits change; `None` for the default.
    #[prost(uint32, optional, tag = "3")]
    pub uid: Option<u32>,
    /// The new limits.
    #[prost(message, required, tag = "4")]
    pub limits: UserLimits,
    /// Clears the existing limits before `limits` is applied.
    #[prost(bool, tag = "5")]
    pub reset: bool,
    /// The bytes of memory for each core of a job that requests none; 0 for no default.
    #[prost(uint64, optional, tag = "6")]
    pub memory_per_core: Option<u64>,
    /// The absolute path of the program that runs on each node before a job; empty for none.
    #[prost(string, optional, tag = "7")]
    pub prologue: Option<String>,
    /// The same, after a job.
    #[prost(string, optional, tag = "8")]
    pub epilogue: Option<String>,
    /// Whether a job's remote commands are refused on other nodes than its own.
    #[prost(bool, optional, tag = "9")]
    pub confine: Option<bool>,
    /// Whether later jobs may start ahead of the first waiting one.
    #[prost(bool, optional, tag = "10")]
    pub backfill: Option<bool>,
}

impl SettingsChange {
    pub(crate) fn is_valid(&self) -> bool {
        let hooks = self.prologue.iter().chain(&self.epilogue).filter(|path| !path.is_empty());
        self.kill_delay.is_none_or(|seconds| seconds <= KILL_DELAY_SECONDS_MAX)
            && hooks.chain(&self.tmpdir).all(|path| path.starts_with('/') && path.len() <= PATH_BYTES_MAX)
    }

    /// The lowest version of the protocol that knows all of this change.
    pub(crate) fn required_version(&self) -> u32 {
        let has_hooks = self.prologue.is_some() || self.epilogue.is_some();
        1 + u32::from(has_hooks || self.memory_per_core.is_some() || self.confine.or(self.backfill).is_some())
    }
}

/// The queue's settings.
#[derive(Clone, PartialEq, Message)]
pub struct Settings {
    #[prost(uint32, optional, tag = "1")]
    kill_delay: Option<u32>,
    #[prost(string, optional, tag = "2")]
    tmpdir: Option<String>,
    /// The limits of users who have no entry in `user_limits`.
    #[prost(message, required, tag = "3")]
    pub default_limits: UserLimits,
    /// The limits of individual users, by uid.
    #[prost(btree_map = "uint32, message", tag = "4")]
    pub user_limits: BTreeMap<u32, UserLimits>,
    #[prost(uint64, tag = "5")]
    memory_per_core: u64,
    #[prost(string, tag = "6")]
    prologue: String,
    #[prost(string, tag = "7")]
    epilogue: String,
    #[prost(bool, tag = "8")]
    confine: bool,
    #[prost(bool, tag = "9")]
    strict_order: bool,
}

impl Settings {
    /// The seconds between SIGTERM and SIGKILL when a job is killed.
    pub fn kill_delay_seconds(&self) -> u32 {
        self.kill_delay.unwrap_or(KILL_DELAY_SECONDS)
    }

    /// Where each job's TMPDIR is created.
    pub fn tmpdir_root(&self) -> &str {
        self.tmpdir.as_deref().unwrap_or("/tmp")
    }

    /// The bytes of memory for each core of a job that requests none.
    pub fn default_memory(&self) -> Option<u64> {
        Some(self.memory_per_core).filter(|bytes| *bytes > 0)
    }

    /// The program that runs on each node before a job.
    pub fn prologue_path(&self) -> Option<&str> {
        Some(&self.prologue[..]).filter(|path| !path.is_empty())
    }

    /// The program that runs on each node after a job.
    pub fn epilogue_path(&self) -> Option<&str> {
        Some(&self.epilogue[..]).filter(|path| !path.is_empty())
    }

    /// True if a job's remote commands are refused on other nodes than its own.
    pub fn confines(&self) -> bool {
        self.confine
    }

    /// True if later jobs may start ahead of the first waiting one.
    pub fn backfills(&self) -> bool {
        !self.strict_order
    }

    /// The limits in force for a user, or the default; `None` is no limit.
    pub fn limits(&self, uid: Option<u32>) -> UserLimits {
        let own = uid.and_then(|uid| self.user_limits.get(&uid)).copied().unwrap_or_default();
        let UserLimits { jobs, cores } = own.or(self.default_limits);
        UserLimits { jobs: jobs.filter(|most| *most > 0), cores: cores.filter(|most| *most > 0) }
    }

    pub(crate) fn apply(&mut self, change: SettingsChange) {
        let SettingsChange { kill_delay, tmpdir, uid, limits, reset, .. } = change;
        self.memory_per_core = change.memory_per_core.unwrap_or(self.memory_per_core);
        self.prologue = change.prologue.unwrap_or_else(|| self.prologue.clone());
        self.epilogue = change.epilogue.unwrap_or_else(|| self.epilogue.clone());
        self.confine = change.confine.unwrap_or(self.confine);
        self.strict_order = change.backfill.map_or(self.strict_order, |backfill| !backfill);
        self.kill_delay = kill_delay.or(self.kill_delay);
        self.tmpdir = tmpdir.or(self.tmpdir.take());
        let changed = uid.map_or(&mut self.default_limits, |uid| self.user_limits.entry(uid).or_default());
        *changed = if reset { limits } else { limits.or(*changed) };
        self.user_limits.retain(|_, limits| *limits != UserLimits::default());
    }
}
