//! Counts the messages that each node sends and receives per second.

use base::{NodeId, Time};

#[derive(Clone, Copy, Debug)]
pub enum MessageKind {
    Heartbeat,
    Tree,
    Alert,
}

/// Messages of one node, by kind.
type Counts = [u32; 3];

/// The traffic of one second.
#[derive(Clone, Copy, Debug, Default)]
pub struct TrafficSample {
    /// The messages of the busiest member: heartbeats, tree messages and alerts.
    pub busiest: Counts,
    /// The mean number of messages per member.
    pub mean: f64,
    /// The master's messages.
    pub master: u32,
}

/// The message counts of all nodes, sampled once per simulated second.
pub struct Traffic {
    counts: Vec<Counts>,
    master: NodeId,
    members: usize,
    ends: Time,
    seconds: Vec<TrafficSample>,
}

const SECOND: std::time::Duration = std::time::Duration::from_secs(1);

impl Traffic {
    pub(super) fn new(members: usize, master: NodeId, start: Time) -> Traffic {
        Traffic {
            counts: vec![Counts::default(); members + 2],
            master,
            members,
            ends: start + SECOND,
            seconds: Vec::new(),
        }
    }

    /// Counts one sent or received message.
    pub(super) fn count(&mut self, node: NodeId, kind: MessageKind, now: Time) {
        while now >= self.ends {
            self.close();
        }
        self.counts[node.0 as usize][kind as usize] += 1;
    }

    fn close(&mut self) {
        let sum = |counts: &Counts| counts.iter().sum::<u32>();
        let master = sum(&std::mem::take(&mut self.counts[self.master.0 as usize]));
        let busiest = self.counts.iter().copied().max_by_key(sum).unwrap_or_default();
        let all: u64 = self.counts.iter().map(|counts| u64::from(sum(counts))).sum();
        self.seconds.push(TrafficSample { busiest, mean: all as f64 / self.members as f64, master });
        self.counts.fill(Counts::default());
        self.ends = self.ends + SECOND;
    }

    /// The peak values over all seconds from `from` on.
    pub fn worst(&self, from: usize) -> TrafficSample {
        self.seconds.iter().skip(from).fold(TrafficSample::default(), |worst, second| TrafficSample {
            busiest: if second.most() > worst.most() { second.busiest } else { worst.busiest },
            mean: worst.mean.max(second.mean),
            master: worst.master.max(second.master),
        })
    }
}

impl TrafficSample {
    /// The total number of messages of the busiest member.
    pub fn most(&self) -> u32 {
        self.busiest.iter().sum()
    }
}
