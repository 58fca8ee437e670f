//! A simulated machine: its disk and clock and, while it runs, its core and state machine.

use super::state::AppliedState;
use super::store::SimStore;
use crate::{Core, DiskId, Index, Member, Voters};
use base::{NodeId, Time};

pub struct Machine {
    pub me: Member,
    pub store: SimStore,
    pub core: Option<Core>,
    pub state: AppliedState,
    pub run: u64,
    /// The clock's drift, in parts per million.
    pub drift_ppm: i64,
    /// The machine is paused until this time.
    pub paused: Time,
    /// The time of the next scheduled tick.
    pub next_tick: Option<Time>,
    pub commit: Index,
    pub disk_us_min: u64,
    pub disk_us_max: u64,
    pub disk_hangs_until: Time,
}

impl Machine {
    pub fn new(node: u32, disk: u128, first: Option<Voters>) -> Machine {
        Machine {
            me: Member { node: NodeId(node), disk: DiskId(disk) },
            store: SimStore::new(DiskId(disk), first),
            core: None,
            state: AppliedState::default(),
            run: 0,
            drift_ppm: 0,
            paused: Time(0),
            next_tick: None,
            commit: Index(0),
            disk_us_min: 20,
            disk_us_max: 500,
            disk_hangs_until: Time(0),
        }
    }

    /// The local clock's reading at `now`. Each machine has its own offset.
    pub fn clock(&self, now: Time) -> Time {
        let own = i128::from(now.0) + i128::from(now.0) * i128::from(self.drift_ppm) / 1_000_000;
        Time(own.max(0) as u64 + u64::from(self.me.node.0) * 1_000_000_000)
    }

    /// The simulation time at, or just after, which the local clock reads `own`.
    pub fn when(&self, own: Time) -> Time {
        let own = i128::from(own.0) - i128::from(self.me.node.0) * 1_000_000_000;
        Time((own * 1_000_000 / (1_000_000 + i128::from(self.drift_ppm))).max(0) as u64 + 1)
    }
}
