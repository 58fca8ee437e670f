//! What quotas cost: a cluster with limits on the user, the group and the directory, beside one that has never had any.

use super::copies::replicated;
use super::{FILE_MIB, Workload, clients, small, stream};
use crate::Error;
use crate::areas::print;
use ssi_benches::{PerformanceGoal, Unit, alternate};

const BLOCKS: usize = 9;

pub fn run() -> Result<(), Error> {
    let (limited, free) =
        (replicated(&["--failure-timeout", "15s"])?, replicated(&["--failure-timeout", "15s"])?);
    limited.ok(1, "for whose in \"--user $(id -u)\" \"--group $(id -g)\" '--dir /ssi'; do ssi fs quota set $whose --bytes 10G --inodes 1M; done");
    let (limited, free) = (clients(&limited), clients(&free));
    let rows: [(&str, Workload, Unit); 2] = [
        ("fs.quota.create", small::metadata, Unit::PerSecond),
        ("fs.quota.write1m", |clients| stream(clients, FILE_MIB), Unit::MibPerSecond),
    ];
    for (name, workload, unit) in rows {
        let first = |clients| workload(clients).map(|results| results[0]);
        print(
            name,
            &alternate(BLOCKS, || first(&limited), || first(&free))?,
            "without",
            unit,
            PerformanceGoal::AtLeast(0.9),
        );
    }
    Ok(())
}
