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
}

impl SettingsChange {
    pub(crate) fn is_valid(&self) -> bool {
        self.kill_delay.is_none_or(|seconds| seconds <= KILL_DELAY_SECONDS_MAX)
            && self.tmpdir.as_ref().is_none_or(|path| path.starts_with('/') && path.len() <= PATH_BYTES_MAX)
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

    /// The limits in force for a user, or the default; `None` is no limit.
    pub fn limits(&self, uid: Option<u32>) -> UserLimits {
        let own = uid.and_then(|uid| self.user_limits.get(&uid)).copied().unwrap_or_default();
        let UserLimits { jobs, cores } = own.or(self.default_limits);
        UserLimits { jobs: jobs.filter(|most| *most > 0), cores: cores.filter(|most| *most > 0) }
    }

    pub(crate) fn apply(
        &mut self,
        SettingsChange { kill_delay, tmpdir, uid, limits, reset }: SettingsChange,
    ) {
        self.kill_delay = kill_delay.or(self.kill_delay);
        self.tmpdir = tmpdir.or(self.tmpdir.take());
        let changed = uid.map_or(&mut self.default_limits, |uid| self.user_limits.entry(uid).or_default());
        *changed = if reset { limits } else { limits.or(*changed) };
        self.user_limits.retain(|_, limits| *limits != UserLimits::default());
    }
}
