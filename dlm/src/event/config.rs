//! Settings of a lock table.
//!
//! Invariant: a table is created only with settings that passed [`Config::check`].

use crate::error::Error;
use crate::slab::ENTRIES_MAX;
use std::time::Duration;

/// Limits and timeouts of a lock table.
#[derive(Clone, Copy, Debug)]
pub struct Config {
    /// Maximum number of locks.
    pub locks_max: u32,
    /// Maximum number of resources.
    pub resources_max: u32,
    /// Maximum number of locks per owner.
    pub locks_per_owner: u32,
    /// Maximum number of converting and waiting locks per resource.
    pub queue_max: u32,
    /// How long an empty resource remembers that a writer's death invalidated its value block.
    pub loss_kept: Duration,
    /// How long a wait lasts before it triggers a deadlock search.
    pub patience: Duration,
    /// How long a trylock (NOQUEUE) waits for other nodes' replies before it is refused.
    pub try_within: Duration,
    /// Seed of the name hashes. Keep it secret from clients that choose names. No effect depends on it.
    pub seed: u64,
}

impl Default for Config {
    fn default() -> Self {
        Config {
            locks_max: ENTRIES_MAX,
            resources_max: 8 << 20,
            locks_per_owner: 65_536,
            queue_max: 65_536,
            loss_kept: Duration::from_secs(60),
            patience: Duration::from_secs(1),
            try_within: Duration::from_millis(500),
            seed: 0,
        }
    }
}

impl Config {
    /// Checks that each limit is in range.
    ///
    /// # Errors
    /// [`Error::Limit`] names the first that is not.
    pub fn check(&self) -> Result<(), Error> {
        let limits = [
            ("locks_max", self.locks_max, ENTRIES_MAX),
            ("resources_max", self.resources_max, ENTRIES_MAX),
            ("locks_per_owner", self.locks_per_owner, ENTRIES_MAX),
            ("queue_max", self.queue_max, ENTRIES_MAX),
        ];
        match limits.into_iter().find(|(_, value, most)| *value == 0 || value > most) {
            Some((name, value, most)) => Err(Error::Limit { name, value, most }),
            None => Ok(()),
        }
    }
}
