//! Mapped files: a page that two nodes store into by turns, and a large library that a second process maps.

use super::client::ClientMount;
use super::copies::replicated;
use crate::Error;
use crate::areas::print;
use ssi_benches::{BLOCKS_MIN, BenchmarkResult, PerformanceGoal, Unit, alternate};
use ssi_tests::Cluster;

/// Two processes take turns to increment a counter in a shared page. Prints the median time of a turn, in microseconds.
const TURNS: &str = r#"
import mmap, os, statistics, sys, time
mapping, times = mmap.mmap(os.open("/ssi/page", os.O_RDWR), 4096), []
for turn in range(int(sys.argv[1]), 250, 2):
    while mapping[0] != turn:
        os.sched_yield()
    mapping[0] = turn + 1
    times.append(time.monotonic())
print(statistics.median(later - earlier for earlier, later in zip(times, times[1:])) / 2 * 1e6)
"#;

/// Prints the microseconds that a second process takes to map and read a file that a first one has mapped and read.
const SECOND: &str = r#"
import mmap, os, sys, time
def read():
    mapping = mmap.mmap(os.open(sys.argv[1], os.O_RDONLY), 0, mmap.MAP_PRIVATE, mmap.PROT_READ)
    mapping[::4096]
    return mapping
first = read()
if os.fork() == 0:
    start = time.monotonic()
    read()
    print((time.monotonic() - start) * 1e6)
else:
    os.wait()
"#;

fn python(cluster: &Cluster, node: u32, program: &str, argument: &str) -> Result<f64, String> {
    let ran = cluster.on(node, &["python3", "-c", program, argument]);
    ran.out.trim().parse().map_err(|_| ran.err)
}

pub fn run() -> Result<(), Error> {
    let cluster = replicated(&["--failure-timeout", "15s"])?;
    let mut medians = Vec::new();
    for _ in 0..BLOCKS_MIN {
        cluster.ok(1, "rm -f /ssi/page; truncate -s 4096 /ssi/page");
        medians.push(std::thread::scope(|scope| {
            scope.spawn(|| python(&cluster, 3, TURNS, "1"));
            python(&cluster, 2, TURNS, "0")
        })?);
    }
    let handover =
        BenchmarkResult::alone("fs.mapped.handover.p50", &medians, Unit::Micros).ok_or("no result")?;
    println!("{}", handover.with_target(PerformanceGoal::Limit(5_000.0)));

    let local = tempfile::NamedTempFile::new_in("/var/tmp")?;
    let local = local.path().to_str().ok_or("a path is not UTF-8")?;
    ClientMount::in_view(cluster.node_dir(1))
        .shell(&format!("head -c 48M /dev/urandom | tee {local} > library; sync library {local}"))?;
    let blocks =
        alternate(21, || python(&cluster, 2, SECOND, "/ssi/library"), || python(&cluster, 2, SECOND, local))?;
    print("fs.mapped.library", &blocks, "disk", Unit::Micros, PerformanceGoal::AtMost(2.0));
    Ok(())
}
