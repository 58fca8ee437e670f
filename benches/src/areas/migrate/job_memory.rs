//! The size of a saved job's image, and the memory that its save and its resume take beside the job's own.

use super::TCP;
use crate::Error;
use crate::areas::cluster::cluster;
use crate::areas::{print, print_alone};
use ssi_benches::{BlockMeasurements, PerformanceGoal, Unit};

const WORKLOADS: [(&str, &str); 2] = [
    ("forked", "table = os.urandom(100 << 20)\nfor _ in range(4): os.fork() or signal.pause()"),
    (
        "sparse",
        "grid = mmap.mmap(-1, 480 << 20, mmap.MAP_PRIVATE)\n\
         for _ in range(32): grid.write(os.urandom(1 << 20))\nsum(grid[::4096])",
    ),
];

/// Prints, in KiB: the proportional memory of the ranks, the image, and the peaks of the two runs beyond what the first
/// had before its save. The peaks are those of the batch jobs' cgroups, with their page cache.
const SCRIPT: &str = r#"set -e
cat >job <<'JOB'
counter() { cat $(sed -n "s,.*:memory:\(.*\),/sys/fs/cgroup/memory\1/../memory.$1,p; s,^0::\(.*\),/sys/fs/cgroup\1/../memory.$2,p" \
    /proc/self/cgroup) 2>/dev/null; }
ssirun --checkpoint saved /usr/bin/python3 job.py >>out 2>&1 &
if [ ! -e own ]; then
    until [ -e ready ]; do sleep 0.1; done
    for pid in $(pgrep -x python3); do cat /proc/$pid/smaps_rollup; done |
        awk '/^Pss_(Anon|Shmem)/ { sum += $2 } END { print sum }' >proportional
    counter usage_in_bytes current >own
    kill $!
fi
wait $!; echo $? >>codes
echo $((($(counter max_usage_in_bytes peak) - $(cat own)) >> 10)) >>peaks
JOB
run() { ssi pbs qsub -W block=true -r n -d . -l select=1:ncpus=1:mem=2gb:host=$1 job >/dev/null; }
run node1; image=$(stat -c %s saved/ssi-image-*); rm ready; run node2
[ "$(xargs <codes)" = "75 0" ]
echo $(cat proportional) $((image >> 10)) $(cat peaks)"#;

pub fn sizes() -> Result<(), Error> {
    if !ssi_tests::has_cgroups(&["memory"]) {
        println!("job.image, job.peak: skipped, because they need a memory cgroup");
        return Ok(());
    }
    let cluster = cluster(2, &TCP)?;
    for (name, workload) in WORKLOADS {
        let mut columns = [(); 4].map(|()| Vec::new());
        for _ in 0..3 {
            let command = format!(
                "cd $(mktemp -d -p /ssi); echo 'import mmap, os, signal, time\n{workload}\nopen(\"ready\", \"w\").close()\n\
                 while os.path.exists(\"ready\"): time.sleep(0.1)' >job.py\n{SCRIPT}"
            );
            for (column, number) in columns.iter_mut().zip(cluster.ok(1, &command).split(' ')) {
                column.push(number.parse::<f64>()?);
            }
        }
        let [peer, ours, saves, resumes] = columns;
        let (goal, sizes) =
            (PerformanceGoal::AtMost(1.3 + 16_384.0 / peer[0]), BlockMeasurements { ours, peer });
        print(&format!("job.image.{name}"), &sizes, "proportional memory", Unit::Kib, goal);
        for (step, peaks) in [("save", saves), ("resume", resumes)] {
            print_alone(
                &format!("job.peak.{step}.{name}"),
                &peaks,
                Unit::Kib,
                PerformanceGoal::Limit(65_536.0),
            );
        }
    }
    Ok(())
}
