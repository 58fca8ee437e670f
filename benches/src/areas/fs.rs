//! The filesystem through its mount, beside its peers on the same nodes and network. The rows `programs` and `io500`
//! measure it as shipped. The others isolate one cost each: on tmpfs, with one copy of data and metadata unless a row
//! says otherwise.

mod ceph;
mod client;
mod copies;
pub mod crowd;
mod faults;
mod glusterfs;
mod io500;
mod mappings;
mod moosefs;
mod passthrough;
mod programs;
mod quotas;
mod root;
mod scaling;
mod shuffled;
mod site;
mod small;
mod snapshots;
mod threads;
pub mod worker;

use super::cluster::cluster;
use super::fabric::peers::perftest::{PerftestProgram, devices};
use super::print;
use crate::Error;
use client::{ClientMount, mib_per_second, run_workers};
use ssi_benches::PerformanceGoal::{self, AtLeast, AtMost};
use ssi_benches::{BLOCKS_MIN, BenchmarkResult, BlockMeasurements, Unit, alternate};
use ssi_tests::Cluster;
use std::path::Path;

const MIB: u64 = 1 << 20;
/// The size of each process's file in the streaming rows.
const FILE_MIB: u64 = 128;
/// The size of a record in a shared file, as in IO500's ior-hard.
const RECORD_BYTES: u64 = 47_008;
/// Node 1 runs the metadata server; the clients are elsewhere.
const CLIENT_NODES: [u32; 2] = [2, 3];

/// One run of a workload with the two clients of a filesystem: a value for each of its results.
type Workload = fn(&[ClientMount; 2]) -> Result<Vec<f64>, Error>;

/// A workload that also runs on MooseFS.
struct ComparedWorkload {
    name: &'static str,
    workload: Workload,
    unit: Unit,
    results: &'static [(&'static str, PerformanceGoal)],
}

const ROWS: [ComparedWorkload; 6] = [
    ComparedWorkload {
        name: "stream",
        workload: |clients| stream(clients, FILE_MIB),
        unit: Unit::MibPerSecond,
        results: &[("write1m", AtLeast(2.0)), ("read1m", AtLeast(1.3))],
    },
    ComparedWorkload {
        name: "interleaved",
        workload: |[one, other]| Ok(vec![interleaved([one, one])?, interleaved([one, other])?]),
        unit: Unit::MibPerSecond,
        results: &[("write47k.one_node", AtLeast(1.2)), ("write47k.two_nodes", AtLeast(1.2))],
    },
    ComparedWorkload {
        name: "read4k",
        workload: random_read,
        unit: Unit::Micros,
        results: &[("read4k.p50", AtMost(0.7))],
    },
    ComparedWorkload {
        name: "metadata",
        workload: small::metadata,
        unit: Unit::PerSecond,
        results: &[("create", AtLeast(1.5)), ("stat", AtLeast(10.0)), ("unlink", AtLeast(1.5))],
    },
    ComparedWorkload {
        name: "small",
        workload: small::small_files,
        unit: Unit::PerSecond,
        results: &[
            ("small.create.one_node", AtLeast(3.0)),
            ("small.read.one_node", AtLeast(3.0)),
            ("small.create.two_nodes", AtLeast(1.0)),
            ("small.read.two_nodes", AtLeast(1.0)),
        ],
    },
    ComparedWorkload {
        name: "tree",
        workload: small::tree,
        unit: Unit::Micros,
        results: &[
            ("untar", AtMost(0.5)),
            ("grep.warm", AtMost(0.4)),
            ("ls.cold", AtMost(1.0)),
            ("du.cold", AtMost(1.0)),
        ],
    },
];
/// The benchmarks besides the compared workloads. `encrypted` repeats the chosen workloads on an encrypted cluster,
/// and `passthrough` on a bare FUSE mount.
const OTHER_ROWS: [&str; 23] = [
    "programs",
    "io500",
    "ceph",
    "profile",
    "root",
    "import",
    "encrypted",
    "passthrough",
    "copies",
    "failover",
    "hang",
    "repair",
    "mapped",
    "quota",
    "scaling",
    "links",
    "memory",
    "million",
    "placement",
    "rebuild",
    "missed",
    "growth",
    "cold",
];

const LEADER_ROWS: [&str; 5] = ["rebuild.small", "crowd", "crowd.load", "crowd.failover", "shuffled"];

/// Measures and prints the named rows, or all.
pub fn run(names: &[&str]) -> Result<(), Error> {
    let known: Vec<&str> = ROWS
        .iter()
        .map(|row| row.name)
        .chain(OTHER_ROWS)
        .chain(["threads"])
        .chain(snapshots::ROWS)
        .chain(LEADER_ROWS)
        .chain(programs::rows())
        .collect();
    if let Some(name) = names.iter().find(|name| !known.contains(name)) {
        return Err(format!("no row {name}; there are {}", known.join(", ")).into());
    }
    let chosen = |name| names.is_empty() || names.contains(&name);
    programs::run(|group| chosen("programs") || names.contains(&group))?;
    if chosen("io500") || chosen("ceph") {
        io500::compare(names.contains(&"ceph"))?;
    }
    if names.contains(&"profile") {
        io500::profile()?;
    }
    if chosen("root") {
        root::programs()?;
    }
    if chosen("threads") {
        threads::run()?;
    }
    if chosen("import") {
        root::import()?;
    }
    if chosen("placement") {
        site::placement()?;
    }
    if chosen("rebuild") {
        site::rebuild()?;
    }
    if chosen("rebuild") || chosen("rebuild.small") {
        site::small_objects()?;
    }
    if chosen("missed") {
        site::missed()?;
    }
    if chosen("growth") {
        site::growth()?;
    }
    if chosen("cold") {
        site::cold()?;
    }
    if chosen("crowd") || chosen("crowd.load") {
        crowd::load()?;
    }
    if chosen("crowd") || chosen("crowd.failover") {
        crowd::failover()?;
    }
    if chosen("shuffled") {
        shuffled::run()?;
    }
    if chosen("trash") {
        snapshots::trash()?;
    }
    if chosen("overwrite") {
        snapshots::overwrite()?;
    }
    if chosen("snapshots") {
        snapshots::growth()?;
    }
    let is_on_disk = |name: &&str| {
        name.starts_with("programs")
            || site::ROWS.contains(name)
            || snapshots::ROWS.contains(name)
            || LEADER_ROWS.contains(name)
            || ["io500", "ceph", "profile", "root", "import", "threads"].contains(name)
    };
    if !names.is_empty() && names.iter().all(is_on_disk) {
        return Ok(());
    }
    tempfile::env::override_temp_dir(Path::new("/dev/shm")).map_err(|_| "cannot put the stores on tmpfs")?;
    println!(
        "# TCP, stores on tmpfs, one copy except in fs.copies, .failover, .hang, .repair, .mapped and .quota; ours is authenticated unless a line says encrypted"
    );
    let rows: Vec<&ComparedWorkload> = ROWS
        .iter()
        .filter(|row| chosen(row.name) || names == ["encrypted"] || names == ["passthrough"])
        .collect();
    if !rows.is_empty() {
        compare(&rows, chosen("encrypted"), chosen("passthrough"))?;
    }
    if chosen("copies") {
        copies::run()?;
    }
    if chosen("failover") {
        copies::failover()?;
    }
    if chosen("hang") {
        faults::hangs()?;
    }
    if chosen("repair") {
        faults::repair()?;
    }
    if chosen("mapped") {
        mappings::run()?;
    }
    if chosen("quota") {
        quotas::run()?;
    }
    if chosen("scaling") {
        scaling::run()?;
    }
    if chosen("links") {
        scaling::delayed()?;
    }
    if chosen("million") {
        small::million()?;
    }
    if chosen("memory") { memory() } else { Ok(()) }
}

/// The number of rounds of `programs`, `io500` and `links`.
fn rounds() -> Result<usize, Error> {
    let Ok(text) = std::env::var("SSI_BENCH_ROUNDS") else { return Ok(BLOCKS_MIN) };
    let rounds = text.parse().ok().filter(|rounds| *rounds > 0);
    Ok(rounds.ok_or_else(|| format!("SSI_BENCH_ROUNDS is {text:?}: set it to a number above 0"))?)
}

fn tcp_cluster(nodes: u32, security: &str) -> Result<Cluster, Error> {
    let cluster = cluster(nodes, &["--no-shm", "--security", security, "--failure-timeout", "15s"])?;
    cluster.ok(1, "ssi fs config --copies 1 --metadata-copies 1; ssi fs status --wait");
    Ok(cluster)
}

fn clients(cluster: &Cluster) -> [ClientMount<'static>; 2] {
    CLIENT_NODES.map(|node| ClientMount::in_view(cluster.node_dir(node)))
}

fn compare(rows: &[&ComparedWorkload], with_encryption: bool, with_passthrough: bool) -> Result<(), Error> {
    let plain = tcp_cluster(3, "authenticated")?;
    let (ours, peer) = (clients(&plain), moosefs::start(&plain, 1)?);
    let bare = with_passthrough.then(|| passthrough::start(&plain)).transpose()?;
    compare_on(rows, &ours, &peer, with_encryption, bare.as_ref())
}

fn compare_on(
    rows: &[&ComparedWorkload],
    ours: &[ClientMount; 2],
    peer: &[ClientMount; 2],
    with_encryption: bool,
    bare: Option<&[ClientMount; 2]>,
) -> Result<(), Error> {
    for row in rows {
        let runs = alternate(BLOCKS_MIN, || (row.workload)(ours), || (row.workload)(peer))?;
        let mut encrypted = Vec::new();
        if with_encryption {
            let cluster = tcp_cluster(3, "encrypted")?;
            encrypted =
                (0..BLOCKS_MIN).map(|_| (row.workload)(&clients(&cluster))).collect::<Result<_, _>>()?;
        }
        let bare_runs = bare.iter().flat_map(|bare| (0..BLOCKS_MIN).map(|_| (row.workload)(bare)));
        let bare_runs: Vec<_> = bare_runs.collect::<Result<_, _>>()?;
        for (at, (name, target)) in row.results.iter().enumerate() {
            let column = |runs: &[Vec<f64>]| runs.iter().map(|run| run[at]).collect();
            let beside = |ours| BlockMeasurements { ours: column(ours), peer: column(&runs.peer) };
            print(&format!("fs.{name}"), &beside(&runs.ours), "moosefs", row.unit, *target);
            print(
                &format!("fs.{name}.encrypted"),
                &beside(&encrypted),
                "moosefs",
                row.unit,
                PerformanceGoal::None,
            );
            print(
                &format!("fs.{name}.passthrough"),
                &beside(&bare_runs),
                "moosefs",
                row.unit,
                PerformanceGoal::None,
            );
        }
    }
    Ok(())
}

/// Two processes write a file each; two on the other node, whose cache is cold, read them.
fn stream([writer, reader]: &[ClientMount; 2], file_mib: u64) -> Result<Vec<f64>, Error> {
    let dir = writer.scratch()?;
    let rate = |(client, verb)| {
        let tasks = [0, 1].map(|file| (client, format!("{verb} {dir}/{file} {MIB} {file_mib} 0 1")));
        mib_per_second(2 * file_mib * MIB, &tasks)
    };
    [(writer, "write"), (reader, "read")].into_iter().map(rate).collect()
}

/// Two processes write alternate records of one file, as in IO500's ior-hard. The file is verified afterwards.
fn interleaved(clients: [&ClientMount; 2]) -> Result<f64, Error> {
    const COUNT: u64 = 500;
    let dir = clients[0].scratch()?;
    // MooseFS may fail with EEXIST when two nodes create a file at once.
    clients[0].shell(&format!("touch {dir}/shared"))?;
    let tasks = |verb| {
        [0, 1].map(|rank| (clients[rank], format!("{verb} {dir}/shared {RECORD_BYTES} {COUNT} {rank} 2")))
    };
    let rate = mib_per_second(2 * COUNT * RECORD_BYTES, &tasks("write"))?;
    run_workers(&tasks("read"))?;
    Ok(rate)
}

fn random_read([writer, reader]: &[ClientMount; 2]) -> Result<Vec<f64>, Error> {
    let dir = writer.scratch()?;
    run_workers(&[(writer, format!("write {dir}/file {MIB} {FILE_MIB} 0 1"))])?;
    Ok(run_workers(&[(reader, format!("random {dir}/file 2000"))])?.concat())
}

/// The largest peak resident size of a data daemon, code and metadata included, after streaming small and large files,
/// and a thousand files at once.
fn memory() -> Result<(), Error> {
    /// The defaults of `buffer_mib` and `cache_mib`, and 64 MiB for everything else.
    const LIMIT: PerformanceGoal = PerformanceGoal::Limit((256.0 + 192.0 + 64.0) * 1024.0);
    let cluster = tcp_cluster(3, "authenticated")?;
    let print_peak = |name: &str| {
        let name = format!("fs.daemon_peak_rss.{name}");
        let figure =
            BenchmarkResult::alone(&name, &[peak_rss_kib(&cluster)?], Unit::Kib).ok_or("no result")?;
        println!("{}", figure.with_target(LIMIT));
        Ok::<(), Error>(())
    };
    let clients = clients(&cluster);
    for factor in [1, 10] {
        stream(&clients, factor * FILE_MIB)?;
        print_peak(&format!("files_of_{}m", factor * FILE_MIB))?;
    }
    let dir = clients[0].scratch()?;
    for (client, verb) in clients.iter().zip(["write-open", "read-open"]) {
        run_workers(&[(client, format!("{verb} {dir}/ 1000 {}", 2 * MIB))])?;
    }
    print_peak("1000_open_files")
}

/// The largest peak resident size among the data daemons of nodes 1 to 3.
fn peak_rss_kib(cluster: &Cluster) -> Result<f64, Error> {
    let peaks = (1..=3).flat_map(|node| cluster.process(node, "ssid-data")).filter_map(peak_kib);
    Ok(peaks.max().ok_or("no ssid-data is running")? as f64)
}

fn peak_kib(pid: i32) -> Option<u64> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    status.split_once("VmHWM:")?.1.split_whitespace().next()?.parse().ok()
}

/// Writes from the running node in `state_dir` to files stored on node 2, beside `ib_write_bw` between their devices.
pub fn run_rdma(state_dir: &str, client_device: &str, server_device: &str) -> Result<(), Error> {
    const FILE_MIB: u64 = 16;
    let device =
        |name| devices().into_iter().find(|found| found.name == name).ok_or(format!("no device {name}"));
    let ends = [device(server_device)?, device(client_device)?];
    let peer =
        PerftestProgram { name: "ib_write_bw", words: "-s 1048576 -n 32", column: "average", times: 1.0 };
    let client = ClientMount::in_view(state_dir.into());
    let ours = || {
        let dir = client.scratch()?;
        client.shell(&format!("ssi fs setstripe -c 1 -i 2 {dir}"))?;
        let tasks = [0, 1].map(|file| (&client, format!("write {dir}/{file} {MIB} {FILE_MIB} 0 1")));
        mib_per_second(2 * FILE_MIB * MIB, &tasks)
    };
    let blocks = alternate(BLOCKS_MIN, ours, || peer.once(false, &ends))?;
    print("fs.rdma.write1m", &blocks, peer.name, Unit::MibPerSecond, PerformanceGoal::None);
    Ok(())
}
