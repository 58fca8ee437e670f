//! Statistics and debug output of a simulation.

use super::World;
use crate::Key;
use base::Time;

impl World {
    /// The numbers of grants and value reads that the oracle has checked.
    pub fn counted(&self) -> (u64, u64) {
        (self.oracle.grants, self.oracle.values_read)
    }

    pub fn now(&self) -> Time {
        self.now
    }

    /// The recent event log, and each user's held and requested locks.
    pub fn history(&self) -> String {
        let users =
            self.machines.values().flat_map(|machine| machine.users.iter().map(move |user| (machine, user)));
        let users = users.map(|(machine, user)| {
            let held: Vec<_> = user.held.iter().map(|held| (held.key, held.mode)).collect();
            let wants = (user.state, user.key.map(|key| key.name), user.wanted, user.since);
            format!("{} runs {}: {held:?} {wants:?}\n", user.owner.node, machine.runs)
        });
        self.history.iter().flatten().map(|line| format!("{line}\n")).chain(users).collect()
    }

    pub(super) fn describe(&self, key: &Key) -> String {
        let running = self.machines.iter().filter(|(_, machine)| machine.runs);
        running.map(|(id, machine)| format!("node {id}: {}\n", machine.node.describe(key))).collect()
    }
}
