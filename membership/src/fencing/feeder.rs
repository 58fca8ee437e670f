//! Decides whether this node's watchdog device is fed.
//!
//! A watchdog device resets the machine if it is not fed within its timeout. It is the last resort: a node that has lost its
//! lease stops serving and kills its cluster processes itself. If it cannot (a hung disk, a stuck kernel, a stopped daemon), the
//! device does.
//!
//! ```text
//!             the first lease               no lease for longer than the gap         all processes have ended
//!   IDLE (fed) --------------> SERVING (fed) ---------------------------------> STARVED (not fed) --------> IDLE
//!     any state: orderly shutdown -> DISARMED (the device is disabled)
//! ```
//!
//! The gap covers harmless losses of the lease: a daemon restart or upgrade, a new master, a moment of overload. The node does
//! not serve meanwhile; only the reset is delayed.
//!
//! Invariant: once the lease has been expired for longer than the gap, the device is not fed until everything that this node
//! served has ended. So a node whose lease ended at t is harmless at t + gap + the device's timeout, whatever its software does.

use base::Time;
use std::time::Duration;

#[doc(hidden)]
pub use crate::compat::fencing_feeder::*;

/// The number of feeds within the device's timeout.
pub const FEEDS: u32 = 4;

/// An input to the feeder.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Event {
    /// A timer tick.
    Tick,
    /// The lease was renewed until this time.
    Lease(Time),
    /// Everything that this node served has ended: cluster processes, lock grants and mounts.
    Ended,
    /// The node has shut down in order.
    Stop,
}

/// An output of the feeder.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effect {
    /// Write to the device.
    Feed,
    /// The device is no longer fed; log an error.
    Starve,
    /// Write the magic close character, and close the device.
    Disarm,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum FeederState {
    Idle,
    Serving,
    Starved,
    Disarmed,
}

/// The state machine that feeds one watchdog device.
#[derive(Clone, Copy, Debug)]
pub struct WatchdogFeeder {
    state: FeederState,
    interval: Duration,
    gap: Duration,
    lease: Time,
    fed: Option<Time>,
}

impl WatchdogFeeder {
    /// For a device that resets the machine after `timeout`, on a node that may lack a lease for up to `gap`.
    pub fn new(timeout: Duration, gap: Duration) -> WatchdogFeeder {
        WatchdogFeeder { state: FeederState::Idle, interval: timeout / FEEDS, gap, lease: Time(0), fed: None }
    }

    /// How long a node with such a device may stay alive after its lease ends.
    pub fn harmless_after(timeout: Duration, gap: Duration) -> Duration {
        gap + timeout
    }

    /// The latest time for the next [`Event::Tick`].
    pub fn due(&self, now: Time) -> Option<Time> {
        let update = self.fed.map_or(now, |at| at + self.interval);
        match self.state {
            FeederState::Idle => Some(update),
            FeederState::Serving => Some(update.min(self.lease + self.gap)),
            FeederState::Starved | FeederState::Disarmed => None,
        }
    }

    /// True while the device is not fed.
    pub fn is_starving(&self) -> bool {
        self.state == FeederState::Starved
    }

    /// Handles one event and appends its effects to `effects`.
    pub fn handle(&mut self, now: Time, event: Event, effects: &mut Vec<Effect>) {
        self.starve(now, effects);
        match (event, self.state) {
            (_, FeederState::Disarmed) => return,
            (Event::Stop, _) => {
                self.state = FeederState::Disarmed;
                return effects.push(Effect::Disarm);
            }
            // A lease that arrives after the gap does not end starvation.
            (Event::Lease(until), FeederState::Idle | FeederState::Serving) => {
                (self.state, self.lease) = (FeederState::Serving, self.lease.max(until));
            }
            (Event::Ended, FeederState::Serving | FeederState::Starved) => self.state = FeederState::Idle,
            _ => {}
        }
        self.starve(now, effects);
        let due = self.fed.is_none_or(|at| now.since(at) >= self.interval);
        if due && self.state != FeederState::Starved {
            self.fed = Some(now);
            effects.push(Effect::Feed);
        }
    }

    fn starve(&mut self, now: Time, effects: &mut Vec<Effect>) {
        if self.state == FeederState::Serving && now >= self.lease + self.gap {
            self.state = FeederState::Starved;
            effects.push(Effect::Starve);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const MS: Duration = Duration::from_millis(1);

    fn at(ms: u32) -> Time {
        Time(0) + MS * ms
    }

    fn after(feeder: &mut WatchdogFeeder, now: Time, event: Event) -> Vec<Effect> {
        let mut effects = Vec::new();
        feeder.handle(now, event, &mut effects);
        effects
    }

    #[test]
    fn it_is_fed_while_the_lease_holds_and_starves_after_it() {
        let mut feeder = WatchdogFeeder::new(MS * 4_000, Duration::ZERO);
        assert_eq!(after(&mut feeder, at(1), Event::Tick), [Effect::Feed], "an idle node is no danger");
        assert_eq!(after(&mut feeder, at(500), Event::Lease(at(2_000))), []);
        assert_eq!(after(&mut feeder, at(1_001), Event::Tick), [Effect::Feed]);
        assert_eq!(after(&mut feeder, at(2_000), Event::Tick), [Effect::Starve]);
        assert_eq!(after(&mut feeder, at(9_000), Event::Tick), []);
        assert!(feeder.is_starving());
    }

    #[test]
    fn a_lease_that_comes_too_late_does_not_feed_it() {
        let mut feeder = WatchdogFeeder::new(MS * 4_000, Duration::ZERO);
        after(&mut feeder, at(1), Event::Lease(at(1_000)));
        assert_eq!(after(&mut feeder, at(1_001), Event::Lease(at(9_000))), [Effect::Starve]);
        assert_eq!(after(&mut feeder, at(3_000), Event::Tick), []);
        assert_eq!(after(&mut feeder, at(3_001), Event::Ended), [Effect::Feed], "all has ended: no danger");
        assert_eq!(after(&mut feeder, at(3_002), Event::Lease(at(9_000))), []);
        assert_eq!(after(&mut feeder, at(8_999), Event::Tick), [Effect::Feed]);
    }

    #[test]
    fn a_gap_in_the_lease_is_forgiven_and_a_longer_one_is_not() {
        let mut feeder = WatchdogFeeder::new(MS * 4_000, MS * 3_000);
        after(&mut feeder, at(1), Event::Lease(at(400)));
        assert_eq!(after(&mut feeder, at(1_500), Event::Tick), [Effect::Feed], "its ssid starts again");
        after(&mut feeder, at(3_399), Event::Lease(at(3_800)));
        assert!(!feeder.is_starving());
        assert_eq!(after(&mut feeder, at(6_799), Event::Tick), [Effect::Feed]);
        assert_eq!(after(&mut feeder, at(6_800), Event::Tick), [Effect::Starve]);
        assert_eq!(after(&mut feeder, at(6_801), Event::Lease(at(9_000))), []);
        let harmless = WatchdogFeeder::harmless_after(MS * 4_000, MS * 3_000);
        assert!(at(6_799) + MS * 4_000 <= at(3_800) + harmless, "reset by the last food at the latest");
    }

    #[test]
    fn a_node_that_is_stopped_in_order_disarms_it_once() {
        let mut feeder = WatchdogFeeder::new(MS * 4_000, Duration::ZERO);
        after(&mut feeder, at(1), Event::Lease(at(1_000)));
        assert_eq!(after(&mut feeder, at(2), Event::Stop), [Effect::Disarm]);
        assert_eq!(after(&mut feeder, at(5_000), Event::Tick), []);
        assert_eq!(after(&mut feeder, at(5_000), Event::Stop), []);
    }

    proptest! {
        #[test]
        fn after_a_lease_and_the_gap_nothing_feeds_it_before_all_has_ended(
            gap in 0u32..2_000,
            steps in prop::collection::vec((0u8..4, 1u32..900), 0..200),
        ) {
            let mut feeder = WatchdogFeeder::new(MS * 1_000, MS * gap);
            let (mut now, mut lease, mut serving) = (at(1), at(0), false);
            for (step, ms) in steps {
                now = now + MS * ms;
                let event = match step {
                    0 => Event::Lease(now + MS * 300),
                    1 => Event::Ended,
                    _ => Event::Tick,
                };
                let over = serving && now >= lease + MS * gap;
                let effects = after(&mut feeder, now, event);
                match event {
                    Event::Ended => serving = false,
                    Event::Lease(until) if !over => (serving, lease) = (true, until),
                    _ => {}
                }
                let fed = effects.contains(&Effect::Feed);
                prop_assert!(!(fed && serving && now >= lease + MS * gap));
                let due = feeder.due(now);
                prop_assert_eq!(due.is_none(), feeder.is_starving());
                prop_assert!(due.is_none_or(|due| due > now && due <= now + MS * 250), "{:?}", due);
            }
        }
    }
}
