//! What the trash and snapshots cost, with two copies on disk.

use super::client::{ClientMount, mib_per_second, per_second, run_workers};
use super::copies::replicated;
use super::site::{await_idle_leader, compare, fill};
use super::{FILE_MIB, MIB, clients};
use crate::Error;
use crate::areas::print;
use ssi_benches::PerformanceGoal::{AtLeast, AtMost, Limit};
use ssi_benches::{BenchmarkResult, Unit, alternate};
use ssi_tests::Cluster;

pub const ROWS: [&str; 3] = ["trash", "overwrite", "snapshots"];
const BLOCKS: usize = 9;

fn cluster() -> Result<Cluster, Error> {
    replicated(&["--failure-timeout", "15s"])
}

/// The time that a worker takes, in microseconds.
fn micros(client: &ClientMount, task: String) -> Result<f64, Error> {
    Ok(1e6 / per_second(1, &[(client, task)])?)
}

/// Deletes of files of 3,901 bytes, as in mdtest-hard, by the node that has made them and by another.
pub fn trash() -> Result<(), Error> {
    const FILES: u64 = 5_000;
    let (with, without) = (cluster()?, cluster()?);
    with.ok(1, "ssi fs config --trash 1d");
    for (name, remover) in [("fs.trash.unlink", 0), ("fs.trash.unlink.other_node", 1)] {
        let rate = |cluster| {
            let clients = clients(cluster);
            let dir = clients[0].scratch()?;
            run_workers(&[(&clients[0], format!("create {dir}/ {FILES} 3901"))])?;
            let rate = per_second(FILES, &[(&clients[remover], format!("unlink {dir}/ {FILES} 0"))])?;
            // Otherwise only one of the two databases would grow from round to round.
            clients[0].shell("ssi fs trash empty").map(|()| rate)
        };
        print(
            name,
            &alternate(BLOCKS, || rate(&with), || rate(&without))?,
            "without",
            Unit::PerSecond,
            AtLeast(0.9),
        );
    }
    Ok(())
}

/// The first overwrites after a snapshot, which have to keep the old data. All end with `fsync`.
pub fn overwrite() -> Result<(), Error> {
    let cluster = cluster()?;
    let [client, _] = &clients(&cluster);
    let after_snapshot = |task: String| {
        client.shell("ssi fs snapshot create . s")?;
        let time = micros(client, task)?;
        client.shell("ssi fs snapshot remove . s; sleep 1").map(|()| time)
    };
    let write = |name: &str, mib: u64| format!("write {name} {MIB} {mib} 0 1");
    for (name, mib) in [("stream", FILE_MIB), ("small", 4), ("large", 4_096)] {
        run_workers(&[(client, write(name, mib))])?;
    }
    let first = |name: &str| after_snapshot(format!("write {name} 4096 1 700 1"));
    print(
        "fs.overwrite.first4k",
        &alternate(BLOCKS, || first("large"), || first("small"))?,
        "4_mib",
        Unit::Micros,
        AtMost(2.0),
    );
    let kept = || Ok::<_, Error>(FILE_MIB as f64 * 1e6 / after_snapshot(write("stream", FILE_MIB))?);
    let plain = || mib_per_second(FILE_MIB * MIB, &[(client, write("stream", FILE_MIB))]);
    print(
        "fs.overwrite.write1m",
        &alternate(BLOCKS, kept, plain)?,
        "without",
        Unit::MibPerSecond,
        AtLeast(0.4),
    );
    Ok(())
}

/// Taking a snapshot and listing its changes, while the filesystem grows from a thousand files to a million.
pub fn growth() -> Result<(), Error> {
    let cluster = cluster()?;
    let ([client, other], mut directories) = (&clients(&cluster), 0);
    let repeat =
        |once: &dyn Fn() -> Result<f64, Error>| (0..BLOCKS).map(|_| once()).collect::<Result<Vec<_>, _>>();
    let create = || {
        let time = micros(client, "shell ssi fs snapshot create . s".into())?;
        client.shell("ssi fs snapshot remove . s; sleep 0.2").map(|()| time)
    };
    let changed = || {
        client.shell(
            "ssi fs snapshot create . a; for i in $(seq 100); do echo >> few/$i; done; \
            ssi fs snapshot create . b",
        )?;
        let time = micros(other, "shell test $(ssi fs changed . --since a --to b | wc -l) = 100".into())?;
        client.shell("ssi fs snapshot remove . a; ssi fs snapshot remove . b").map(|()| time)
    };
    let add = |prefix: &str, files: u64| run_workers(&[(client, format!("create few/{prefix} {files} 0"))]);
    client.shell("mkdir few stall")?;
    add("", 1_000)?;
    let create_few = repeat(&create)?;
    add("more", 9_000)?;
    await_idle_leader(&cluster);
    let changed_few = repeat(&changed)?;
    fill(&cluster, &mut directories, 1_000_000)?;
    await_idle_leader(&cluster);
    compare("fs.snapshots.create", repeat(&create)?, ("1000_files", create_few), Unit::Micros, AtMost(2.0));
    compare(
        "fs.snapshots.changed",
        repeat(&changed)?,
        ("10000_files", changed_few),
        Unit::Micros,
        AtMost(3.0),
    );
    let take = "shell for i in $(seq 8); do sleep 1; ssi fs snapshot create . $i || exit; done";
    for (name, script) in [("pause.without", "shell true"), ("pause", take)] {
        let rounds = run_workers(&[
            (client, "stall stall 1 10".into()),
            (other, "stall stall 2 10".into()),
            (client, script.into()),
        ])?;
        let longest = BenchmarkResult::alone(
            &format!("fs.snapshots.{name}"),
            &[rounds[0][0].max(rounds[1][0]) * 1e6],
            Unit::Micros,
        );
        println!("{}", longest.ok_or("no result")?.with_target(Limit(1e6)));
    }
    Ok(())
}
