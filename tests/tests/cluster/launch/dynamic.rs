//! MPI's dynamic processes: spawn, connect and accept, and published names.

use super::{TIMEOUT, fails, file, finish, jobs, start};
use ssi_tests::running::wait_count;
use ssi_tests::{Cluster, cluster, scaled, wait_until};

/// A rank that spawns bash scripts through PMI-1. A child prints the value that its parent has put, and the size of its MPI world.
const PMI_PARENT: &str = r#"#!/bin/bash
ask() { echo "cmd=$*" >&$PMI_FD; read -r reply <&$PMI_FD; }
spawn() {
    printf '%s\n' mcmd=spawn nprocs=$1 "execname=${4:-$0}" totspawns=1 spawnssofar=1 argcnt=1 "arg1=$2" preput_num=1 \
        preput_key_0=port preput_val_0=p info_num=$((${#3} > 0)) ${3:+"info_key_0=${3%%=*}" "info_val_0=${3#*=}"} endcmd >&$PMI_FD
    read -r _ reply _ <&$PMI_FD; [ $reply = rc=0 ]
}
report() { ask barrier_in; ask get_my_kvsname; ask get kvsname=${reply##*=} key=port; echo $(hostname)/${reply##*=}/$PMI_SIZE; }
ask init; eval "$1"; ask finalize
"#;

/// Writes an mpi4py program with this body, in which `names(comm)` gathers the node names of an intercommunicator's remote group.
fn python(cluster: &Cluster, body: &str) -> String {
    let head = "#!/usr/bin/python3
import os, sys
from mpi4py import MPI
world, parent, node = MPI.COMM_WORLD, MPI.Comm.Get_parent(), MPI.Get_processor_name()
names = lambda comm: ','.join(comm.allgather(node))
";
    file(cluster, "program.py", &format!("{head}{body}"))
}

#[test]
fn spawned_ranks_take_free_slots_within_the_allocation() {
    let cluster = cluster!(3);
    let parent = file(&cluster, "parent", PMI_PARENT);
    let batch = format!("PBS_JOBID=7 PBS_NODEFILE={}", file(&cluster, "nodes", "node2\nnode2\nnode3\n"));
    let run = |launcher: &str, script: &str| format!("{launcher} -n 1 {parent} '{script}'");
    for (launcher, script, expected) in [
        ("ssirun -l -H node1:2,node3", "spawn 2 report", "[1] node1/p/2 [2] node3/p/2"),
        ("ssirun", "spawn 1 report host=node3", "node3/p/1"),
        ("ssirun -H node1", "spawn 1 pwd wdir=/usr", "/usr"),
        ("ssirun -H node1", "spawn 1 \"echo a\n\nb=c; echo \\$b\"", "a c"),
        ("ssirun -H 1:1,2,3", r#"spawn 1 "spawn 1 report host=localhost""#, "node2/p/1"),
        ("ssirun -H 1:2,2:3", "ask get_universe_size; echo ${reply##*=}", "5"),
        ("ssirun -usize 9", "ask get_universe_size; echo ${reply##*=}", "9"),
        // The second spawn needs the slots of the first. On a starved machine it may have to wait more than once.
        (
            &format!("{batch} ssirun"),
            scaled("spawn 2 report; until spawn 2 report; do :; done", "spawn 2 report; spawn 2 report"),
            "node2/p/2 node2/p/2 node3/p/2 node3/p/2",
        ),
    ] {
        assert_eq!(cluster.ok(1, &format!("{} | sort | xargs", run(launcher, script))), expected, "{script}");
    }
    // A second ssirun in the same allocation starts once the spawning rank has its slot.
    let batch_of_three =
        format!("PBS_JOBID=8 PBS_NODEFILE={}", file(&cluster, "three", "node1\nnode2\nnode3\n"));
    let script = "ssirun -n 1 sleep 1213 & until pgrep -xf \"sleep 1213\" >/dev/null; do sleep 0.05; done; spawn 1 report; kill $!; wait";
    assert_eq!(cluster.ok(1, &run(&format!("{batch_of_three} ssirun"), script)), "node3/p/1");
    for (arguments, reason) in [
        ("3 :", "not enough free slots"),
        ("1 : host=node1", "node1 is not in the allocation"),
        ("1 : host=far", "no node \"far\""),
        ("70000 :", "at most 65536"),
    ] {
        let script = format!("spawn {arguments} || {{ ask finalize; exit 9; }}");
        fails(&cluster, &run(&format!("{batch} ssirun"), &script), 9, &["rank 0 cannot spawn", reason]);
    }
}

#[test]
fn spawned_ranks_share_the_fate_of_their_job() {
    let cluster = cluster!(2);
    let parent = file(&cluster, "parent", PMI_PARENT);
    let run = |script: &str| format!("ssirun -n 1 -H node1:1,node2 {parent} '{script}'");
    fails(&cluster, &run(r#"spawn 1 "exit 5"; sleep 100"#), 5, &["rank 1 on node2", "without MPI_Finalize"]);
    fails(&cluster, &run(r#"spawn 1 : "" absent; sleep 100"#), 127, &["rank 1: node2: exec absent"]);

    // The spawning rank exits first. The ranks of its first spawn have ended too, and no longer count among the job's ranks.
    let job = start(&cluster, 1, &run(r#"spawn 1 :; spawn 2 "sleep 1212""#));
    wait_count(&cluster, "sleep 1212", 2);
    wait_until("the job lists the running worlds", TIMEOUT, || {
        jobs(&cluster, 2).first().is_some_and(|job| job["ranks"] == 3)
    });
    cluster.ok(2, &format!("ssi job kill {}", jobs(&cluster, 2)[0]["id"]));
    assert_eq!(finish(job).code, 143);
    wait_count(&cluster, "sleep 1212", 0);
}

#[test]
fn open_mpi_spawns_across_nodes() {
    let cluster = cluster!(3);
    let program = python(
        &cluster,
        "
other = parent or world.Spawn(sys.argv[0], ['an argument'], 2)
seen, merged = names(other), other.Merge(bool(parent))
total = merged.allreduce(merged.rank)
if world.rank == 0:
    print(seen, total, world.Get_attr(MPI.UNIVERSE_SIZE), sys.argv[1:])
merged.Free()
other.Disconnect()
",
    );
    assert_eq!(
        cluster.ok(1, &format!("ssirun -n 2 -H node1,node2:2,node3 {program} | sort")),
        "node1,node2 6 4 ['an argument']\nnode2,node3 6 4 []"
    );
    assert_eq!(cluster.ok(1, "onall ls /dev/shm"), "");
}

#[test]
fn open_mpi_connects_by_a_published_name() {
    let cluster = cluster!(2);
    let program = python(
        &cluster,
        "
if world.rank == 0:
    port = MPI.Open_port()
    MPI.Publish_name('service', port)
world.Barrier()
other = MPI.COMM_SELF.Connect(MPI.Lookup_name('service')) if world.rank else MPI.COMM_SELF.Accept(port)
seen = names(other)
other.Disconnect()
if world.rank == 0:
    MPI.Unpublish_name('service', port)
    for call in (lambda: MPI.Lookup_name('service'), lambda: MPI.COMM_SELF.Connect('12345.0:678')):
        try:
            call()
        except MPI.Exception:
            seen += ' refused'
    print(seen)
",
    );
    let ran = cluster.sh(1, &format!("ssirun -ppn 1 {program}"));
    assert_eq!((ran.code, ran.out.trim()), (0, "node2 refused refused"), "{ran:?}");
    assert!(ran.err.contains("no rank of this job has opened the port \"12345.0:678\""), "{ran:?}");
}

#[test]
#[ignore = "long"]
fn mpi_pool_executor_uses_three_nodes() {
    let cluster = cluster!(3);
    let source = "import socket, time
from mpi4py.futures import MPIPoolExecutor
def work(n):
    time.sleep(0.05)
    return socket.gethostname(), n * n
if __name__ == '__main__':
    with MPIPoolExecutor() as pool:
        nodes, squares = zip(*pool.map(work, range(100)))
    print(*sorted(set(nodes)), sum(squares))
";
    let program = file(&cluster, "pool.py", source);
    assert_eq!(
        cluster.ok(1, &format!("ssirun -n 1 -H node1:2,node2,node3 /usr/bin/python3 {program}")),
        "node1 node2 node3 328350"
    );
}
