//! IO500's twelve phases and its score, and four workloads of small I/O, on a disk and with the product's defaults.
//!
//! One process runs on each of two client nodes. They swap files for stats, reads and deletes.

use super::client::{ClientMount, mib_per_second, per_second, run_workers};
use super::small::SMALL_BYTES;
use super::{FILE_MIB, MIB, RECORD_BYTES, ceph, clients, glusterfs, moosefs, passthrough};
use crate::Error;
use crate::areas::cluster::{baseline, cluster};
use crate::areas::{print, print_alone};
use ssi_benches::PerformanceGoal::{self, AtLeast};
use ssi_benches::Unit::{self, MibPerSecond, PerSecond};
use ssi_benches::{BlockMeasurements, MedianAndRange};
use ssi_tests::Cluster;
use std::collections::HashMap;

/// How long a phase creates files. IO500 asks for 300 s.
const CREATE_MILLIS: u64 = 1_000;
/// Each process's records in the shared file.
const RECORDS: u64 = 1_000;
const FSYNC: &str = "fsync4k";
const FLAGS: [&str; 7] = ["--no-shm", "--security", "encrypted", "--lease", "3s", "--failure-timeout", "15s"];

/// A result's name and unit, and its required ratio to the best peer.
type Row = (&'static str, Unit, PerformanceGoal);

const PHASES: [Row; 12] = [
    ("ior-easy.write", MibPerSecond, AtLeast(1.2)),
    ("ior-easy.read", MibPerSecond, AtLeast(1.0)),
    ("ior-hard.write", MibPerSecond, AtLeast(1.2)),
    ("ior-hard.read", MibPerSecond, AtLeast(1.0)),
    ("mdtest-easy.create", PerSecond, AtLeast(1.0)),
    ("mdtest-easy.stat", PerSecond, AtLeast(1.0)),
    ("mdtest-easy.delete", PerSecond, AtLeast(1.0)),
    ("mdtest-hard.create", PerSecond, AtLeast(2.0)),
    ("mdtest-hard.stat", PerSecond, AtLeast(1.0)),
    ("mdtest-hard.read", PerSecond, AtLeast(1.0)),
    ("mdtest-hard.delete", PerSecond, AtLeast(1.0)),
    ("find", PerSecond, AtLeast(1.0 / 1.2)),
];
const OTHER_RESULTS: [Row; 5] = [
    ("score", Unit::Count, AtLeast(2.1)),
    ("read4k", PerSecond, AtLeast(1.5)),
    (FSYNC, PerSecond, AtLeast(1.3)),
    ("create64k", PerSecond, AtLeast(1.0 / 0.7)),
    ("create1m", PerSecond, AtLeast(1.0)),
];

/// One round's value of each result.
type Rates = HashMap<&'static str, f64>;

/// Starts three nodes as shipped, with their stores on a disk.
pub fn start() -> Result<Cluster, Error> {
    let stores = std::env::temp_dir();
    if rustix::fs::statfs(&stores)?.f_type == libc::TMPFS_MAGIC {
        return Err(format!("{} is in memory: set TMPDIR to a directory on a disk", stores.display()).into());
    }
    println!("# TCP, stores on a disk, two copies; ours is encrypted and has three copies of the metadata");
    let cluster = cluster(3, &FLAGS)?;
    cluster.ok(1, "ssi fs status --wait");
    Ok(cluster)
}

/// As [`start`], for the earlier build that takes the place of the peers.
pub fn start_baseline() -> Option<Cluster> {
    baseline(3, &FLAGS).inspect(|cluster| drop(cluster.ok(1, "ssi fs status --wait")))
}

fn compare_builds(builds: [&Cluster; 2]) -> Result<(), Error> {
    let (count, mut rounds) = (super::rounds()?, [Vec::new(), Vec::new()]);
    for number in 1..=count {
        eprintln!("ssi-benches: round {number} of {count}");
        for side in [number % 2, 1 - number % 2] {
            rounds[side].push(round(builds[side], &clients(builds[side]), u64::MAX)?);
        }
    }
    for (name, unit, _) in PHASES.into_iter().chain(OTHER_RESULTS) {
        let [ours, peer] = rounds.each_ref().map(|side| side.iter().map(|rates| rates[name]).collect());
        let blocks = BlockMeasurements { ours, peer };
        print(&format!("fs.io500.{name}"), &blocks, "baseline", unit, PerformanceGoal::None);
    }
    Ok(())
}

/// Measures all filesystems by turns, and prints ours beside the better peer.
pub fn compare(with_ceph: bool) -> Result<(), Error> {
    let cluster = start()?;
    if let Some(baseline) = start_baseline() {
        return compare_builds([&cluster, &baseline]);
    }
    let mut systems = [
        ("ours", clients(&cluster)),
        ("moosefs", moosefs::start(&cluster, 2)?),
        ("glusterfs", glusterfs::start(&cluster)?),
    ];
    let mut rounds: HashMap<&str, Vec<Rates>> = HashMap::new();
    let count = super::rounds()?;
    for number in 1..=count {
        eprintln!("ssi-benches: round {number} of {count}");
        for (system, clients) in &systems {
            rounds.entry(system).or_default().push(round(&cluster, clients, u64::MAX)?);
        }
        let bare = passthrough::start_pair(&cluster, number)?;
        rounds.entry("passthrough").or_default().push(round(&cluster, &bare, passthrough::FILES_MAX)?);
        systems.rotate_left(1);
    }
    // Last, and once: its daemons are busy even when idle, and a round takes minutes.
    let ceph = with_ceph.then(|| round(&cluster, &ceph::start(&cluster)?, u64::MAX)).transpose()?;
    for (name, unit, target) in PHASES.into_iter().chain(OTHER_RESULTS) {
        let values = |system: &str| Vec::from_iter(rounds[system].iter().map(|rates| rates[name]));
        let median = |system| MedianAndRange::of(&values(system)).map_or(0.0, |values| values.median);
        // MooseFS's fsync does not flush the disk.
        let [best, other] = match name == FSYNC || median("glusterfs") > median("moosefs") {
            true => ["glusterfs", "moosefs"],
            false => ["moosefs", "glusterfs"],
        };
        let blocks = BlockMeasurements { ours: values("ours"), peer: values(best) };
        print(&format!("fs.io500.{name}"), &blocks, best, unit, target);
        println!(
            "#   {other} {}, passthrough {}{}",
            unit.shown(median(other)),
            unit.shown(median("passthrough")),
            ceph.as_ref().map_or(String::new(), |rates| format!(", ceph-fuse {}", unit.shown(rates[name])))
        );
    }
    Ok(())
}

/// One round without peers, to run a profiler on.
pub fn profile() -> Result<(), Error> {
    let cluster = start()?;
    let rates = round(&cluster, &clients(&cluster), u64::MAX)?;
    for (name, unit, _) in PHASES.into_iter().chain(OTHER_RESULTS) {
        print_alone(&format!("fs.io500.{name}"), &[rates[name]], unit, PerformanceGoal::None);
    }
    Ok(())
}

/// The numbered files that each rank has created.
struct FileSet {
    prefixes: [String; 2],
    counts: [u64; 2],
    bytes: u64,
}

impl FileSet {
    /// Returns the files, and how many were created per second.
    fn create(
        clients: &[ClientMount; 2],
        prefixes: [String; 2],
        files_max: u64,
        bytes: u64,
    ) -> Result<(FileSet, f64), Error> {
        let task = |rank: usize| {
            (&clients[rank], format!("fill {} {files_max} {bytes} {CREATE_MILLIS}", prefixes[rank]))
        };
        let [count0, start0, end0, count1, start1, end1] = run_workers(&[0, 1].map(task))?.concat()[..]
        else {
            return Err("a worker did not count its files".into());
        };
        let files = FileSet { prefixes, counts: [count0 as u64, count1 as u64], bytes };
        Ok((files, (count0 + count1) / (end0.max(end1) - start0.min(start1))))
    }

    fn total(&self) -> u64 {
        self.counts.iter().sum()
    }

    /// Files per second, when each node does `verb` to the files of the other.
    fn swapped(&self, clients: &[ClientMount; 2], verb: &str) -> Result<f64, Error> {
        let FileSet { prefixes, counts, bytes } = self;
        let task =
            |rank: usize| (&clients[1 - rank], format!("{verb} {} {} {bytes}", prefixes[rank], counts[rank]));
        per_second(self.total(), &[0, 1].map(task))
    }
}

/// Runs the phases in IO500's order.
fn round(cluster: &Cluster, clients: &[ClientMount; 2], files_max: u64) -> Result<Rates, Error> {
    let dir = clients[0].scratch()?;
    clients[0].shell(&format!("cd {dir}; mkdir easy0 easy1 hard medium0 medium1; touch shared"))?;
    let ior_easy = |verb, shift: usize| {
        evict_stores(cluster);
        let task = |rank| (&clients[rank ^ shift], format!("{verb} {dir}/own{rank} {MIB} {FILE_MIB} 0 1"));
        mib_per_second(2 * FILE_MIB * MIB, &[0, 1].map(task))
    };
    let ior_hard = |verb, shift: usize| {
        evict_stores(cluster);
        let task =
            |rank| (&clients[rank ^ shift], format!("{verb} {dir}/shared {RECORD_BYTES} {RECORDS} {rank} 2"));
        mib_per_second(2 * RECORDS * RECORD_BYTES, &[0, 1].map(task))
    };
    let create = |prefixes: [&str; 2], bytes| {
        FileSet::create(clients, prefixes.map(|prefix| format!("{dir}/{prefix}")), files_max, bytes)
    };

    let mut rates = Rates::from([("ior-easy.write", ior_easy("write", 0)?)]);
    let (easy, easy_rate) = create(["easy0/file.", "easy1/file."], 0)?;
    rates.insert("ior-hard.write", ior_hard("write", 0)?);
    let (hard, hard_rate) = create(["hard/file.0.", "hard/file.1."], SMALL_BYTES)?;
    let find = format!("shell find {dir} -name '*01*' -size {SMALL_BYTES}c -newer {dir}/own0 >/dev/null");
    rates.extend([
        ("mdtest-easy.create", easy_rate),
        ("mdtest-hard.create", hard_rate),
        ("find", per_second(easy.total() + hard.total(), &[(&clients[0], find)])?),
        ("ior-easy.read", ior_easy("read", 1)?),
        ("mdtest-easy.stat", easy.swapped(clients, "stat")?),
        ("ior-hard.read", ior_hard("read", 1)?),
        ("mdtest-hard.stat", hard.swapped(clients, "stat")?),
        ("mdtest-easy.delete", easy.swapped(clients, "unlink")?),
        ("mdtest-hard.read", hard.swapped(clients, "verify")?),
        ("mdtest-hard.delete", hard.swapped(clients, "unlink")?),
    ]);
    evict_stores(cluster);
    rates.extend([
        ("score", score(&rates)),
        ("read4k", 1e6 / run_workers(&[(&clients[1], format!("random {dir}/own0 2000"))])?.concat()[0]),
        (FSYNC, per_second(500, &[(&clients[0], format!("commit {dir}/own0 500"))])?),
        ("create64k", create(["medium0/", "medium1/"], 64 << 10)?.1),
        ("create1m", create(["medium0/m", "medium1/m"], MIB)?.1),
    ]);
    Ok(rates)
}

/// Writes the stores' pages back, and drops those of large files from the page cache.
fn evict_stores(cluster: &Cluster) {
    let at = cluster.dir.display();
    // A store may remove a file meanwhile.
    let evict = "-exec dd if={} iflag=nocache count=0 status=none ';' 2>/dev/null";
    cluster.inside_ok(None, &format!("sync -f {at}; find {at} -xdev -type f -size +8M {evict} || true"));
}

/// The geometric mean of two geometric means: of the bandwidths in GiB/s, and of the other phases in thousands per second.
fn score(rates: &Rates) -> f64 {
    let mean = |unit| {
        let phases = PHASES.iter().filter(|phase| phase.1 == unit);
        (phases.clone().map(|(name, ..)| rates[name].ln()).sum::<f64>() / phases.count() as f64).exp()
    };
    (mean(MibPerSecond) / 1024.0 * mean(PerSecond) / 1000.0).sqrt()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bandwidth_weighs_twice_as_much_as_a_metadata_phase() {
        let one = |(name, unit, _): Row| (name, if unit == MibPerSecond { 1024.0 } else { 1000.0 });
        let mut rates = Rates::from(PHASES.map(one));
        rates.extend([("ior-hard.read", 1024.0 * 256.0), ("find", 1000.0 * 65_536.0)]);
        assert!((score(&rates) - 4.0).abs() < 1e-9, "{}", score(&rates));
    }
}
