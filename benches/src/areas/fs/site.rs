//! How the cost of routine events grows with the number of stores and of files.

use super::client::{ClientMount, per_second};
use super::faults::restart;
use super::{peak_kib, tcp_cluster};
use crate::Error;
use crate::areas::cluster::cluster;
use crate::areas::print;
use serde_json::Value;
use ssi_benches::PerformanceGoal::{self, AtLeast, AtMost};
use ssi_benches::{BenchmarkResult, BlockMeasurements, Unit};
use ssi_tests::{Cluster, sleep_for, wait_until};
use std::time::{Duration, Instant};

pub const ROWS: [&str; 5] = ["placement", "rebuild", "missed", "growth", "cold"];
const TIMEOUT: Duration = Duration::from_secs(300);
const FILES_PER_DIRECTORY: u64 = 10_000;

pub fn compare(
    name: &str,
    ours: Vec<f64>,
    (label, peer): (&str, Vec<f64>),
    unit: Unit,
    goal: PerformanceGoal,
) {
    print(name, &BlockMeasurements { ours, peer }, label, unit, goal);
}

pub fn status(cluster: &Cluster) -> Value {
    serde_json::from_str(&cluster.sh(1, "ssi fs status --json").out).unwrap_or_default()
}

/// The fullest of 32 x 8 stores in two racks beside their mean, with a million objects of 1 MiB. It is calculated.
pub fn placement() -> Result<(), Error> {
    const OBJECTS: u64 = 1_000_000;
    let mean = (2 * OBJECTS * 1_024) as f64 / 256.0;
    let fullest = mean * lustre_like_fs::local::calculate_imbalance(32, 8, OBJECTS);
    compare("fs.placement.fullest", vec![fullest], ("mean", vec![mean]), Unit::Kib, AtMost(1.1));
    Ok(())
}

/// Six nodes lose one, with four disks each and with one. Every store is bound to 2 MiB/s. The objects are small,
/// because with few of them the store that chance gives the most would decide the time.
pub fn rebuild() -> Result<(), Error> {
    let rate = |disks: &str| {
        let cluster = cluster(6, &["--no-shm", "--disks", disks, "--failure-timeout", "5s"])?;
        let fill = "head -c 600M /dev/zero | tr '\\0' x | split -a3 -b256K; ssi fs sync";
        cluster.ok(1, &format!("cd /ssi; ssi fs config --store-rebuild-rate 2; ssi fs status --wait; ssi fs setstripe -c 1 .; {fill}"));
        wait_until("the sizes are recorded", TIMEOUT, || status(&cluster)["unconfirmed"] == 0);
        let all = status(&cluster)["disks"].as_array().cloned().ok_or("no disks")?;
        let bytes: f64 =
            all.iter().filter(|disk| disk["node"] == 6).filter_map(|disk| disk["bytes"].as_f64()).sum();
        cluster.kill_node(6);
        wait_until("the files lack a copy", TIMEOUT, || status(&cluster)["degraded"].as_u64() > Some(0));
        let started = Instant::now();
        cluster.ok(1, "ssi fs config --rebuild-delay 0");
        wait_until("they are rebuilt", TIMEOUT, || status(&cluster)["degraded"] == 0);
        Ok::<_, Error>(vec![bytes / super::MIB as f64 / started.elapsed().as_secs_f64()])
    };
    compare("fs.rebuild.24_stores", rate("4")?, ("6_stores", rate("1")?), Unit::MibPerSecond, AtLeast(3.0));
    Ok(())
}

/// What a copy of 64 KiB costs the leader, which has no object store here, when no rate holds the rebuild back.
pub fn small_objects() -> Result<(), Error> {
    let cluster = cluster(4, &["--no-shm", "--disks", "2", "--failure-timeout", "5s"])?;
    configure(&cluster, "storage = false")?;
    let fill = "head -c 640M /dev/zero | tr '\\0' x | split -a 4 -b 64K; ssi fs sync";
    cluster.ok(
        2,
        &format!(
            "cd /ssi; ssi fs config --metadata-copies 1 --metadata-nodes 1; ssi fs status --wait; {fill}"
        ),
    );
    wait_until("the sizes are recorded", TIMEOUT, || status(&cluster)["unconfirmed"] == 0);
    cluster.kill_node(4);
    wait_until("the files lack a copy", TIMEOUT, || status(&cluster)["degraded"].as_u64() > Some(0));
    let copies = status(&cluster)["degraded"].as_f64().ok_or("no status")?;
    let (started, before) = (Instant::now(), leader_micros(&cluster)?);
    cluster.ok(1, "ssi fs config --rebuild-delay 0; ssi fs status --wait");
    let cost = (leader_micros(&cluster)? - before) / copies;
    for (name, value, unit) in [
        ("rate", copies / started.elapsed().as_secs_f64(), Unit::PerSecond),
        ("leader_cpu", cost, Unit::Micros),
    ] {
        println!(
            "{}",
            BenchmarkResult::alone(&format!("fs.rebuild.small.{name}"), &[value], unit).ok_or("no result")?
        );
    }
    Ok(())
}

/// Restarts node 1 with another line in its `node.toml`.
fn configure(cluster: &Cluster, line: &str) -> Result<(), Error> {
    let config = cluster.node_dir(1).join("node.toml");
    std::fs::write(&config, format!("{line}\n{}", std::fs::read_to_string(&config)?))?;
    restart(cluster, 1, || ());
    Ok(())
}

/// The processor time that the data daemon of node 1 has used.
fn leader_micros(cluster: &Cluster) -> Result<f64, Error> {
    let leader = *cluster.process(1, "ssid-data").first().ok_or("no ssid-data")?;
    let stat = std::fs::read_to_string(format!("/proc/{leader}/stat"))?;
    let times = stat.rsplit(')').next().unwrap_or_default().split_whitespace().skip(11).take(2);
    Ok(times.map(str::parse::<f64>).sum::<Result<f64, _>>()? * 1e6
        / rustix::param::clock_ticks_per_second() as f64)
}

/// What a metadata member receives after it has missed 100 MiB of 300. Files of 16 KiB are stored with their inodes.
pub fn missed() -> Result<(), Error> {
    let cluster = cluster(3, &["--no-shm", "--failure-timeout", "5s"])?;
    let add = |mib: u32| {
        cluster.ok(
            1,
            &format!(
                "mkdir /ssi/{mib}; cd /ssi/{mib}; head -c {mib}M /dev/urandom | split -a 4 -b 16K; sync ."
            ),
        )
    };
    cluster.ok(1, "ssi fs status --wait");
    add(200);
    let (network, mut before) = (cluster.network(3), Ok(0.0));
    let received = || {
        cluster
            .inside_ok(Some(&network), "awk '$1 == \"eth0:\" { print $2 }' /proc/net/dev")
            .trim()
            .parse::<f64>()
    };
    restart(&cluster, 3, || {
        add(100);
        before = received();
    });
    compare(
        "fs.missed.bytes",
        vec![(received()? - before?) / 1_024.0],
        ("missed", vec![102_400.0]),
        Unit::Kib,
        AtMost(1.5),
    );
    Ok(())
}

/// Grows one filesystem to five million empty files, beside 1,000 that have objects. Node 1 has the metadata, with a
/// cache of 32 MiB.
pub fn growth() -> Result<(), Error> {
    let cluster = tcp_cluster(3, "authenticated")?;
    configure(&cluster, "metadata_cache_mib = 32")?;
    cluster.ok(
        2,
        "cd /ssi; ssi fs config --copies 2; head -c 100000K /dev/zero | tr '\\0' x | split -a 3 -b 100K",
    );
    let mut directories = 0;
    let mut grow_to = |files: u64| {
        fill(&cluster, &mut directories, files)?;
        eprintln!("ssi-benches: {files} files");
        let peak = cluster.process(1, "ssid-data").into_iter().find_map(peak_kib).ok_or("no ssid-data")?;
        Ok::<_, Error>(vec![peak as f64])
    };
    grow_to(20_000)?;
    let (few, half_a_million) = (restart_costs(&cluster)?, grow_to(500_000)?);
    grow_to(1_000_000)?;
    compare(
        "fs.growth.restart_cpu",
        restart_costs(&cluster)?,
        ("20000_files", few),
        Unit::Micros,
        AtMost(1.5),
    );
    compare(
        "fs.growth.peak_rss",
        grow_to(5_000_000)?,
        ("500000_files", half_a_million),
        Unit::Kib,
        AtMost(1.3),
    );
    let disk =
        cluster.inside_ok(None, &format!("du -sk {}/mdt/keyspaces | cut -f1", cluster.node_dir(1).display()));
    println!(
        "{}",
        BenchmarkResult::alone("fs.growth.tables", &[disk.trim().parse()?], Unit::Kib).ok_or("no result")?
    );
    Ok(())
}

/// Adds numbered directories of empty files until they hold so many.
pub fn fill(cluster: &Cluster, directories: &mut u64, files: u64) -> Result<(), Error> {
    let [client, _] = &super::clients(cluster);
    while *directories < files / FILES_PER_DIRECTORY {
        let pair = [*directories, *directories + 1];
        client.shell(&format!("mkdir {} {}", pair[0], pair[1]))?;
        per_second(1, &pair.map(|name| (client, format!("create {name}/ {FILES_PER_DIRECTORY} 0"))))?;
        *directories += 2;
    }
    Ok(())
}

/// Creates leave compactions behind, and locks that their client gives back.
pub fn await_idle_leader(cluster: &Cluster) {
    wait_until("the leader is idle", TIMEOUT, || {
        let before = leader_micros(cluster).unwrap_or(0.0);
        sleep_for(Duration::from_secs(3));
        leader_micros(cluster).is_ok_and(|now| now - before <= 50_000.0)
    });
}

/// The leader's processor time in microseconds, for each of three restarts of node 3.
fn restart_costs(cluster: &Cluster) -> Result<Vec<f64>, Error> {
    let used = || leader_micros(cluster);
    await_idle_leader(cluster);
    let once = |_| {
        let before = used()?;
        restart(cluster, 3, || _ = cluster.wait_state(1, 3, "DOWN", TIMEOUT));
        Ok(used()? - before)
    };
    (0..3).map(once).collect()
}

/// Restarts node 1 with a library from this C source preloaded.
pub fn restart_with_library(cluster: &Cluster, source: &str) -> Result<(), Error> {
    let (library, wrapper) = (cluster.dir.join("slow.so"), cluster.dir.join("slow-ssi"));
    std::fs::write(cluster.dir.join("slow.c"), source)?;
    let script = format!(
        "#!/bin/sh\nLD_PRELOAD='{}' exec '{}' \"$@\"\n",
        library.display(),
        ssi_tests::ssi_binary().display()
    );
    std::fs::write(&wrapper, script)?;
    cluster.inside_ok(
        None,
        &format!("cd {}; chmod +x slow-ssi; cc -shared -fPIC -o slow.so slow.c", cluster.dir.display()),
    );
    let network = cluster.network(1);
    cluster.kill_node(1);
    wait_until("the node has ended", TIMEOUT, || cluster.pids(1).is_empty());
    cluster.start_node_of(&network, &wrapper);
    wait_until("the node is back", TIMEOUT, || cluster.sh(1, "ssi fs status --wait").code == 0);
    Ok(())
}

/// Lookups of random files that no node has cached, while each read of the database takes a millisecond. Of
/// 400,000 files, only the older ones are asked for, which have left the database's write buffer.
pub fn cold() -> Result<(), Error> {
    /// With more in one directory, most would find their blocks cached.
    const LOOKUPS: u64 = 50;
    let cluster = &tcp_cluster(3, "authenticated")?;
    fill(cluster, &mut 0, 400_000)?;
    cluster.ok(2, "ssi fs sync");
    restart(cluster, 2, || ());
    restart_with_library(cluster, include_str!("slow_reads.c"))?;
    let (clients, mut directory): ([ClientMount; 2], u64) = (super::clients(cluster), 0);
    let mut rate = |processes: usize| {
        let mut task = |client| {
            directory += 1;
            (client, format!("probe {directory}/ {LOOKUPS} {FILES_PER_DIRECTORY} {directory}"))
        };
        per_second(
            LOOKUPS * processes as u64,
            &Vec::from_iter(clients.iter().cycle().take(processes).map(&mut task)),
        )
    };
    let rounds = (0..2).map(|_| Ok((rate(8)?, rate(1)?)));
    let (eight, one) = rounds.collect::<Result<(Vec<_>, Vec<_>), Error>>()?;
    compare("fs.cold.lookups", eight, ("one_client", one), Unit::PerSecond, AtLeast(4.0));
    Ok(())
}
