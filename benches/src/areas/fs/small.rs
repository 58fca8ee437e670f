//! Workloads of metadata and small files. A phase that changes something ends with an fsync of its directory.

use super::client::{ClientMount, per_second, run_workers};
use super::{peak_rss_kib, tcp_cluster};
use crate::Error;
use ssi_benches::{BenchmarkResult, PerformanceGoal, Unit};
use ssi_tests::Cluster;
use std::ops::RangeFrom;

/// The size of a small file, as in IO500's mdtest-hard.
pub const SMALL_BYTES: u64 = 3_901;
/// The source tree: the kernel's user headers.
const TREE: &str = "-C /usr/include linux asm-generic";

/// Two processes on one node, each in its own directory.
pub fn metadata([client, _]: &[ClientMount; 2]) -> Result<Vec<f64>, Error> {
    const FILES: u64 = 2_000;
    let dirs = [client.scratch()?, client.scratch()?];
    let rate = |verb| {
        per_second(2 * FILES, &dirs.each_ref().map(|dir| (client, format!("{verb} {dir}/ {FILES} 0"))))
    };
    ["create", "stat", "unlink"].into_iter().map(rate).collect()
}

/// Two processes fill one directory, then read each other's files: on one node, and on two.
pub fn small_files([one, other]: &[ClientMount; 2]) -> Result<Vec<f64>, Error> {
    const FILES: u64 = 500;
    let mut rates = Vec::new();
    for clients in [[one, one], [one, other]] {
        let dir = one.scratch()?;
        for (verb, shift) in [("create", 0), ("verify", 1)] {
            let task = |rank: usize| {
                (clients[rank], format!("{verb} {dir}/{}- {FILES} {SMALL_BYTES}", (rank + shift) % 2))
            };
            rates.push(per_second(2 * FILES, &[0, 1].map(task))?);
        }
    }
    Ok(rates)
}

/// Microseconds to unpack a tree, to search it for the second time, and on another node to list it and to size a copy.
pub fn tree([one, other]: &[ClientMount; 2]) -> Result<Vec<f64>, Error> {
    let (dir, archive) = (one.scratch()?, tempfile::NamedTempFile::new_in("/tmp")?);
    let archive = archive.path().display();
    one.shell(&format!("tar cf {archive} {TREE}"))?;
    let time = |client, script: String| {
        let times = run_workers(&[(client, format!("shell {script}"))])?.concat();
        Ok::<_, Error>((times[1] - times[0]) * 1e6)
    };
    let unpack = time(one, format!("tar xf {archive} -C {dir} && sync {dir}"))?;
    let search = format!("test $(grep -r -c define {dir} | wc -l) -gt 100");
    one.shell(&search)?;
    let mut times =
        vec![unpack, time(one, search)?, time(other, format!("test $(ls -lR {dir} | wc -l) -gt 100"))?];
    let copy = one.scratch()?;
    one.shell(&format!("tar xf {archive} -C {copy} && sync {copy}"))?;
    times.push(time(other, format!("test $(du {copy} | wc -l) -gt 10"))?);
    Ok(times)
}

/// Compares the create rate of an empty filesystem with that at a million files, 100,000 of them in the same directory.
/// The two take turns, because a machine's speed drifts while the files are made. Also prints the daemons' memory.
pub fn million() -> Result<(), Error> {
    const TIMED: u64 = 4_000;
    const BLOCKS: usize = 9;
    let cluster = tcp_cluster(3, "authenticated")?;
    let [client, _] = &super::clients(&cluster);
    let create = |prefixes: &[String], files: u64| {
        let tasks: Vec<_> =
            prefixes.iter().map(|prefix| (client, format!("create {prefix} {files} 0"))).collect();
        per_second(files * prefixes.len() as u64, &tasks)
    };
    client.shell("mkdir large $(seq 18)")?;
    create(&["first".into()], 1_000)?;
    let status_of_few = status_times(&cluster);
    create(&["large/".into()], 100_000)?;
    for pair in 0..9 {
        create(&[1, 2].map(|dir| format!("{}/", 2 * pair + dir)), 50_000)?;
        eprintln!("ssi-benches: {} files", (pair + 2) * 100_000);
    }
    let (fresh, mut full_block, mut empty_block) = (tcp_cluster(3, "authenticated")?, 0.., 0..);
    let [fresh_client, _] = &super::clients(&fresh);
    let block = |client, name: &str, numbers: &mut RangeFrom<u32>| {
        per_second(TIMED, &[(client, format!("create {name}{}- {TIMED} 0", numbers.next().unwrap_or(0)))])
    };
    let rates = ssi_benches::alternate(
        BLOCKS,
        || block(client, "large/", &mut full_block),
        || block(fresh_client, "", &mut empty_block),
    )?;
    crate::areas::print("fs.million.create", &rates, "empty", Unit::PerSecond, PerformanceGoal::AtLeast(0.8));
    let times = ssi_benches::BlockMeasurements { ours: status_times(&cluster), peer: status_of_few };
    crate::areas::print("fs.million.status", &times, "thousand", Unit::Micros, PerformanceGoal::AtMost(2.0));
    let peak = BenchmarkResult::alone("fs.million.daemon_peak_rss", &[peak_rss_kib(&cluster)?], Unit::Kib)
        .ok_or("no result")?;
    println!("{}", peak.with_target(PerformanceGoal::Limit(1024.0 * 1024.0)));
    snapshot(&cluster, client)
}

/// The run times of `ssi fs status`, in microseconds.
fn status_times(cluster: &Cluster) -> Vec<f64> {
    let time = |_| {
        let (mut status, started) = (cluster.ssi_on(2), std::time::Instant::now());
        status.args(["fs", "status"]);
        assert_eq!(ssi_tests::run(status).code, 0);
        started.elapsed().as_secs_f64() * 1e6
    };
    cluster.ok(2, "ssi fs sync");
    (0..21).map(time).collect()
}

/// Two other nodes stream the metadata from the server while it serves a client.
fn snapshot(cluster: &Cluster, client: &ClientMount) -> Result<(), Error> {
    let server_peak =
        || cluster.process(1, "ssid-data").into_iter().find_map(super::peak_kib).ok_or("no ssid-data");
    let before = server_peak()?;
    client.shell("mkdir stall")?;
    let copy = "shell sleep 1; ssi fs config --metadata-copies 3 >/dev/null; \
        until [ $(ssi fs status | grep -c follower) = 2 ]; do sleep 1; done";
    let results = run_workers(&[(client, "stall stall 1 40".into()), (client, copy.into())])?;
    let figure = |name, value, unit| BenchmarkResult::alone(name, &[value], unit).ok_or("no result");
    println!(
        "{}",
        figure("fs.million.snapshot.time", (results[1][1] - results[1][0] - 1.0) * 1e6, Unit::Micros)?
    );
    println!(
        "{}",
        figure("fs.million.snapshot.stall", results[0][0] * 1e6, Unit::Micros)?
            .with_target(PerformanceGoal::Limit(2e5))
    );
    let peaks =
        ssi_benches::BlockMeasurements { ours: vec![server_peak()? as f64], peer: vec![before as f64] };
    crate::areas::print(
        "fs.million.snapshot.peak_rss",
        &peaks,
        "before",
        Unit::Kib,
        PerformanceGoal::AtMost(2.0),
    );
    Ok(())
}
