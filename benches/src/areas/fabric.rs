//! The fabric over RDMA devices, compared with perftest, on real hardware or on Soft-RoCE in a virtual machine.
//!
//! Invariant: both sides of a result use the same two devices and run alternately. Nothing is pinned: Soft-RoCE works on
//! whichever core a packet reaches, and would compete with a process pinned there.

mod pair;
pub mod peers;
pub mod worker;

use super::print;
use crate::Error;
use peers::perftest::{PerftestProgram, RdmaDevice, devices};
use ssi_benches::PerformanceGoal::{self, AtLeast, AtMost};
use ssi_benches::{Unit, alternate};

const BLOCKS: usize = 5;

/// One of our workloads and the perftest program that does the same.
struct PerftestComparison {
    /// The result's name when polling, and when sleeping.
    names: [&'static str; 2],
    unit: Unit,
    target: PerformanceGoal,
    /// The client's operation and count, as `fabric-worker` takes them.
    workload: &'static str,
    /// The server's CPU takes no part, so it always sleeps, as perftest's does.
    one_sided: bool,
    peer: PerftestProgram,
}

const COMPARISONS: [PerftestComparison; 3] = [
    PerftestComparison {
        names: ["fabric.verbs.call64.p50", "fabric.verbs.call64.sleeping.p50"],
        unit: Unit::Micros,
        target: AtMost(1.4),
        workload: "call64 1000",
        one_sided: false,
        // ib_send_lat reports half a round trip.
        peer: PerftestProgram {
            name: "ib_send_lat",
            words: "-s 64 -n 1000",
            column: "t_typical",
            times: 2.0,
        },
    },
    PerftestComparison {
        names: ["fabric.verbs.read8.p50", "fabric.verbs.read8.sleeping.p50"],
        unit: Unit::Micros,
        target: AtMost(1.3),
        workload: "read8 1000",
        one_sided: true,
        peer: PerftestProgram { name: "ib_read_lat", words: "-s 8 -n 1000", column: "t_typical", times: 1.0 },
    },
    PerftestComparison {
        names: ["fabric.verbs.write1m", "fabric.verbs.write1m.sleeping"],
        unit: Unit::MibPerSecond,
        target: AtLeast(0.9),
        workload: "write1m 100",
        one_sided: true,
        peer: PerftestProgram {
            name: "ib_write_bw",
            words: "-s 1048576 -n 100",
            column: "average",
            times: 1.0,
        },
    },
];

/// Runs `fabric-verbs poll|sleep [DEVICE [DEVICE [PART]]]`, between two devices or from one to itself.
pub fn run(args: &[&str]) -> Result<(), Error> {
    let [wait @ ("poll" | "sleep"), names @ ..] = args else {
        return Err("usage: ssi-benches fabric-verbs poll|sleep [DEVICE [DEVICE [PART]]]".into());
    };
    let all = devices();
    let named = |name: &str| {
        let found = all.iter().find(|device| device.name == name);
        found.cloned().ok_or_else(|| format!("no device {name} with an IP address"))
    };
    let first = || all.first().cloned().ok_or("this machine has no RDMA device with an IP address");
    let (ends, part) = match names {
        [] => ([first()?, first()?], ""),
        [one] => ([named(one)?, named(one)?], ""),
        [one, other] => ([named(one)?, named(other)?], ""),
        [one, other, part] => ([named(one)?, named(other)?], *part),
        _ => return Err("too many arguments".into()),
    };
    let mut chosen = COMPARISONS.iter().filter(|comparison| comparison.names[0].contains(part));
    chosen.try_for_each(|comparison| comparison.run(wait, &ends))
}

/// The median time in microseconds of an encrypted 64-byte RPC over `tcp` or `shm`. Both ends sleep, as the daemons do.
#[cfg(feature = "cluster")]
pub fn rpc_latency(provider: &str) -> Result<f64, Error> {
    let settings = format!("{provider} encrypted sleep");
    pair::measure(&settings, &format!("{settings} call64 20000"))
}

impl PerftestComparison {
    fn run(&self, wait: &str, ends: &[RdmaDevice; 2]) -> Result<(), Error> {
        let sleeps = wait == "sleep";
        let settings = |device: &RdmaDevice, wait| format!("verbs@{} authenticated {wait}", device.address);
        let server = settings(&ends[0], if self.one_sided { "sleep" } else { wait });
        let client = format!("{} {}", settings(&ends[1], wait), self.workload);
        println!("# ours: server {server}; client {client}");
        println!("# peer: {}; {} x {}", self.peer.shown(sleeps, ends), self.peer.times, self.peer.column);
        let blocks = alternate(BLOCKS, || pair::measure(&server, &client), || self.peer.once(sleeps, ends))?;
        print(self.names[usize::from(sleeps)], &blocks, self.peer.name, self.unit, self.target);
        Ok(())
    }
}
