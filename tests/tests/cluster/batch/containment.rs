//! A job keeps to the cores, the memory and the nodes that it was given.

use super::{assert_contains, contains_jobs, output_of, read, show, submit, wait_for};
use crate::launch::TIMEOUT;
use ssi_tests::{cluster, wait_until};

const CPUS: &str = "sed -n 's/^Cpus_allowed_list:.//p' /proc/self/status";
/// Holds 200 MB.
const HOG: &str = "dd if=/dev/zero of=/dev/null bs=200M count=1 status=none";

#[test]
fn a_job_keeps_to_its_cores_and_its_memory_on_every_node() {
    if !contains_jobs() || std::thread::available_parallelism().unwrap().get() < 2 {
        return println!("skipped: needs root, two cores, and the cpuset and memory cgroups");
    }
    let cluster = cluster!(2, "--cpus", "2");
    let script = format!("taskset -pc 0-1023 $$ >/dev/null; {CPUS}; onnode 2 {CPUS}; echo; sleep 1000");
    let ids = ["a", "b"].map(|name| submit(&cluster, &format!("-l nodes=node1+node2 -o {name}"), &script));
    wait_until("both jobs have written", TIMEOUT, || {
        ["a", "b"].iter().all(|name| read(&cluster, name).ends_with("\n\n"))
    });
    let [a, b] = ["a", "b"].map(|name| {
        read(&cluster, name).split_whitespace().map(|list| list.parse().unwrap()).collect::<Vec<u32>>()
    });
    assert!(a.len() == 2 && a[0] != b[0] && a[1] != b[1], "{a:?} {b:?}");
    cluster.ok(1, &format!("ssi job kill {}", ids.join(" ")));

    let moved = format!(
        "sh -c 'migrate $$ 2 2>/dev/null; localview hostname; grep -c /job- /proc/self/cgroup; {HOG}'; echo $?"
    );
    let seen = output_of(
        &cluster,
        "-l select=host=node1:mem=300mb+host=node2:mem=50mb",
        &format!("{HOG}; echo $?; {moved}"),
    );
    assert!(
        seen.starts_with("0\nnode2\n") && seen.contains("\n137\n=>> PBS: the job exceeded its memory"),
        "{seen}"
    );

    assert_eq!(output_of(&cluster, "", &format!("{HOG}; echo $?")), "0");
    cluster.ok(1, "ssi job config --memory-per-core 40M");
    let id = submit(&cluster, "-l nodes=1:ppn=2", HOG);
    assert_eq!(wait_for(&cluster, &id, "completed")["exit_code"], 137);
    assert_eq!(show(&cluster, &id)["cause"], "memory-limit");
    let resized = submit(&cluster, "-h", HOG);
    cluster.ok(1, &format!("ssi pbs qalter -l nodes=1:ppn=2 {resized} && ssi pbs qrls {resized}"));
    assert_eq!(wait_for(&cluster, &resized, "completed")["cause"], "memory-limit");
    let ignored = wait_for(&cluster, &submit(&cluster, "-e err", &format!("{HOG}; true")), "completed");
    assert_eq!(ignored["exit_code"], 0);
    assert_contains(&read(&cluster, "err"), &["=>> PBS: the job exceeded its memory limit"]);
    assert_contains(&cluster.ok(1, "ssi usage --jobs | tail -n 1 | xargs"), &[" 0 memory-limit "]);
    assert_eq!(
        ignored["message"],
        "the job exceeded its memory limit, and the kernel killed 1 of its processes"
    );
    let sbatch = format!("cd /; ssi slurm sbatch -QW -o /dev/null --wrap '{HOG}; true'; echo $?");
    assert_eq!(cluster.ok(1, &sbatch), "137");
    // The file has no name, so its memory is freed with the job.
    let fill = "exec 3> /dev/shm/$PBS_JOBID.$$; rm /dev/shm/$PBS_JOBID.$$; head -c 200M /dev/zero >&3";
    let filled = wait_for(&cluster, &submit(&cluster, "", fill), "completed");
    assert_eq!((&filled["exit_code"], &filled["cause"]), (&137.into(), &"memory-limit".into()));

    let doctor = "ssi doctor | grep -w jobs";
    assert_contains(&cluster.ok(1, doctor), &["batch jobs are held"]);
    // A daemon removes this file if an older release has started its node.
    std::fs::remove_file(cluster.node_dir(1).join("run/job-cgroups")).unwrap();
    assert_contains(&cluster.ok(1, doctor), &["WARNING", "an older release started this node"]);
}

#[test]
fn the_operator_confines_jobs_to_their_nodes() {
    if !rustix::process::geteuid().is_root() {
        return println!("skipped: needs root");
    }
    let cluster = cluster!(3);
    let script = "onnode 2 hostname; onnode 3 hostname || echo refused; migrate $$ 3 || echo stays";
    cluster.ok(1, "ssi job config --confine on");
    assert_contains(&output_of(&cluster, "-l nodes=node1+node2", script), &["node2\n", "refused\n", "stays"]);
    assert_eq!(cluster.ok(1, "onnode 3 hostname"), "node3");
    cluster.ok(1, "ssi job config --confine off");
    assert_eq!(output_of(&cluster, "-l nodes=node1", "onnode 3 hostname"), "node3");
}
