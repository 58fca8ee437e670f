//! Options, placement and binding.

use super::{NODES, fails, file, finish, jobs, start};
use ssi_tests::cluster;
use ssi_tests::running::wait_count;

#[test]
fn options_of_hydra_open_mpi_and_srun() {
    let cluster = cluster!(3);
    let hosts = file(&cluster, "hostfile", "\u{feff}# mine\r\nNODE3.example.org\tslots=2\r\n\r\nnode1\r\n");
    for (options, nodes) in [
        (&format!("-hostfile {hosts}")[..], "331"),
        (&format!("-f {hosts} -n 5"), "33133"),
        ("-H node2:2,node1:2 --map-by node", "2121"),
        ("-w 'node[2-3]' --ntasks-per-node=2", "2233"),
        ("-hosts node3,node1", "31"),
        ("--map-by ppr:2:node", "112233"),
        ("--nodes 3", "123"),
    ] {
        assert_eq!(cluster.ok(1, &format!("ssirun {options} {NODES}")), nodes, "{options}");
    }
    let (show, dir) = (file(&cluster, "show", "echo $PMI_RANK:$A:$B:$C"), cluster.dir.display());
    for (script, wanted) in [
        (
            format!("ssirun -genv A 1 -x B=2 -env C 3 {show} : -np 2 -x B=4 {show} | sort"),
            "0:1:2:3\n1:1:4:\n2:1:4:",
        ),
        (format!("A=1 B=2 C=3 ssirun -envlist A -x C {show}"), "0:1::3"),
        (format!("cd {dir}; A=1 ssirun --export=NONE show"), "0:::"),
        (format!("cd {dir}; ssirun -n 2 -o out/%t sh -c 'echo a; echo $PMI_RANK >&2'; cat out/1"), "a\n1"),
        ("echo x | ssirun -n 3 -l --stdin 2 cat".into(), "[2] x"),
        ("seq 200000 | ssirun -ppn 2 --stdin all wc -l | uniq -c | xargs".into(), "6 200000"),
        ("echo x | { ssirun --stdin none wc -l; cat; }".into(), "0\nx"),
        ("ssirun -- echo a : b".into(), "a : b"),
        ("ssirun --version | cut -d' ' -f1".into(), "ssirun"),
        ("bash -lc 'onnode 2 getent hosts node3' | tail -1 | xargs".into(), "10.77.0.3 node3"),
    ] {
        assert_eq!(cluster.ok(1, &script), wanted, "{script}");
    }
    fails(&cluster, "ssirun -n 65537 true", 1, &["65536"]);
    fails(&cluster, "ssirun -bind-too core true", 2, &["--bind-to'"]);
    fails(&cluster, "ssirun -o /dev/null/x true", 1, &["cannot write /dev/null/x"]);
    let mut from_host = cluster.ssi();
    from_host.args(["ssirun", "-host", "node2", "onnode", "3", "hostname"]);
    assert_eq!(ssi_tests::run(from_host).out, "node3\n");
}

#[test]
fn binding_follows_the_topology_and_avoids_other_jobs() {
    let cluster = cluster!(3, "--cpus", "4");
    let ssirun = "HWLOC_SYNTHETIC='pack:2 numa:1 l3:1 core:2 pu:2' ssirun";
    for (options, second) in [
        ("", "not bound"),
        ("--bind-to core", "socket 0 core 1 cpu 2-3"),
        ("--bind-to hwthread", "socket 0 core 0 cpu 1"),
        ("--map-by socket --bind-to core", "socket 1 core 2 cpu 4-5"),
        ("--map-by numa", "socket 1 core 2-3 cpu 4-7"),
        ("--bind-to l3cache", "socket 1 core 2-3 cpu 4-7"),
        ("--cpus-per-task 2", "socket 1 core 2-3 cpu 4-7"),
    ] {
        let plan = cluster.ok(1, &format!("{ssirun} -H node2:2 --dry-run {options} false"));
        assert_eq!(plan.lines().nth(1), Some(&format!("rank 1 on node2: {second}")[..]), "{options}");
    }
    fails(&cluster, &format!("{ssirun} -H node2 --cpus-per-task 5 true"), 255, &["node2", "only 4"]);
    let real =
        cluster.sh(1, "ssirun --bind-to hwthread --report-bindings grep Cpus_allowed_list /proc/self/status");
    assert_eq!(real.out.split_whitespace().last().unwrap(), real.err.split_whitespace().last().unwrap());

    let script = format!("{ssirun} -n 2 --bind-to core --report-bindings sleep 1201");
    let running = [1, 2, 3, 1, 2, 3].map(|k| start(&cluster, k, &script));
    wait_count(&cluster, "sleep 1201", 12);
    for job in jobs(&cluster, 1) {
        cluster.ok(1, &format!("ssi job kill {}", job["id"]));
    }
    let reports = running.map(|job| finish(job).err).concat();
    let cores: std::collections::BTreeSet<_> =
        reports.lines().filter_map(|line| Some(line.split_once(" on ")?.1)).collect();
    assert_eq!(cores.len(), 12, "{reports}");
}

#[test]
#[ignore = "long"]
fn the_largest_job_runs() {
    let cluster = cluster!(3);
    let ran =
        finish(start(&cluster, 1, "set -o pipefail; ssirun -n 65536 printenv PMI_RANK | sort -u | wc -l"));
    assert_eq!((ran.code, ran.out.trim()), (0, "65536"), "{}", ran.err);
}

#[test]
fn a_program_is_chosen_by_architecture() {
    let cluster = cluster!(2);
    let (arch, other) = match std::env::consts::ARCH {
        "aarch64" => ("aarch64", "x86_64"),
        arch => (arch, "aarch64"),
    };
    // Make a program of another architecture, by changing its ELF machine number to that of s390x.
    let foreign =
        "cp /bin/echo foreign; printf '\\26\\0' | dd of=foreign bs=1 seek=18 conv=notrunc status=none";
    cluster.ok(
        1,
        &format!("cd /ssi; {foreign}; cp foreign both; cp /bin/echo both.{arch}; cp /bin/echo bare.{arch}"),
    );
    for runner in [
        "ssirun -H 2",
        &format!("ssirun --arch {arch}"),
        "onnode 1",
        "onnode 2",
        "fast",
        &format!("fast --arch {arch}"),
    ] {
        assert_eq!(
            cluster.ok(1, &format!("cd /ssi; {runner} ./both a; {runner} /ssi/bare b")),
            "a\nb",
            "{runner}"
        );
    }
    fails(&cluster, "ssirun /ssi/foreign", 126, &["Exec format error"]);
    fails(&cluster, &format!("ssirun --arch {other} true"), 1, &["no node has the architecture"]);
    fails(&cluster, &format!("fast --arch {other} true"), 255, &["no node has the architecture"]);
}

#[test]
fn ranks_find_rank_0_and_end_with_a_failed_rank() {
    let cluster = cluster!(3);
    let show = "echo $RANK $WORLD_SIZE $LOCAL_RANK $LOCAL_WORLD_SIZE $MASTER_ADDR $SSI_RANK0_HOST";
    assert_eq!(
        cluster.ok(1, &format!("ssirun --torch -H node3:1,node2:2 sh -c '{show}' | sort")),
        "0 3 0 1 node3 node3\n1 3 0 2 node3 node3\n2 3 1 2 node3 node3"
    );
    let show =
        "echo $ROLE_RANK $GROUP_RANK/$GROUP_WORLD_SIZE ${TORCHELASTIC_RUN_ID:+id} ${OMP_NUM_THREADS-all}";
    assert_eq!(
        cluster.ok(
            1,
            &format!("unset OMP_NUM_THREADS; ssirun --torch -H node3:1,node2:2 sh -c '{show}' | sort")
        ),
        "0 0/2 id all\n1 1/2 id 1\n2 1/2 id 1"
    );
    assert_eq!(cluster.ok(1, "ssirun --torch -n 3 printenv MASTER_PORT | sort -u | wc -l"), "1");
    assert_eq!(cluster.ok(1, "ssirun -n 1 sh -c 'echo $RANK$MASTER_ADDR'"), "");
    fails(&cluster, "ssirun -K -n 3 sh -c '[ $PMI_RANK = 1 ] && exit 9; exec sleep 1261'", 9, &["rank 1"]);
    wait_count(&cluster, "sleep 1261", 0);
}

#[test]
fn commands_that_start_together_go_to_different_nodes() {
    let cluster = cluster!(3, "--cpus", "2");
    for (prefix, nodes) in [("", "1 2 3"), ("SLURM_JOB_NODELIST=node[2-3]", "2 3")] {
        let burst = format!("for _ in $(seq 24); do {prefix} fastnode & done | sort -u | xargs");
        ssi_tests::wait_until("a burst uses all nodes", super::TIMEOUT, || cluster.ok(1, &burst) == nodes);
    }
}
