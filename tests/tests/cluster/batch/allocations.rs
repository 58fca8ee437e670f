//! `ssirun` inside the jobs of a site's batch system. PBS is not packaged, so its commands are stand-ins.

use crate::launch::{NODES, TIMEOUT, fails, file, finish, jobs, start};
use ssi_tests::running::wait_count;
use ssi_tests::slurm::Slurm;
use ssi_tests::{cluster, wait_until};

#[test]
fn launches_that_share_a_slot_are_warned() {
    let cluster = cluster!(2);
    let nodes = file(&cluster, "nodes", "node1\nnode2\n");
    // Each launch ends when one of them has warned.
    let launch = "ssirun sh -c 'until [ -s /ssi/warnings ]; do sleep 0.1; done' 2>> /ssi/warnings";
    let script = format!(
        "export PBS_JOBID=7.server PBS_NODEFILE={nodes}; {launch} & {launch}; wait; cat /ssi/warnings"
    );
    assert!(cluster.ok(1, &script).contains("share cores with another ssirun"));
    let apart = format!(
        "export PBS_JOBID=7.server PBS_NODEFILE={nodes}; for n in 1 2; do ssirun -n 1 sleep 2 & done; wait"
    );
    assert_eq!(cluster.sh(1, &apart).err, "");
}

#[test]
fn commands_keep_to_the_allocation() {
    let cluster = cluster!(3);
    let pbs = format!(
        "export PBS_JOBID=7.server PBS_NODEFILE={};",
        file(&cluster, "nodes", "node2.site\nnode2.site\nnode3.site\n")
    );
    let slurm =
        "export SLURM_JOB_NODELIST=node[2-3] SLURM_TASKS_PER_NODE=2,1 SLURM_JOB_CPUS_PER_NODE='1(x2)';";
    for batch in [&pbs, slurm] {
        for (options, nodes) in
            [("", "223"), ("-n 2", "22"), ("-ppn 1", "23"), ("-n 4 --oversubscribe", "2232")]
        {
            assert_eq!(
                cluster.ok(1, &format!("{batch} ssirun {options} {NODES}")),
                nodes,
                "{batch} {options}"
            );
        }
        assert_eq!(cluster.ok(1, &format!("{batch} onall hostname | sort")), "node2\nnode3");
        assert!(!cluster.ok(1, &format!("{batch} fastnode; fast hostname")).contains('1'));
        fails(&cluster, &format!("{batch} ssirun -n 4 true"), 1, &["node2", "allocation"]);
        fails(&cluster, &format!("{batch} ssirun -H node1 true"), 1, &["node1 is not in the allocation"]);
    }
    // Each line of the PBS node file stands for NCPUS processors, unless the PBS server reports the real counts.
    assert_eq!(cluster.ok(1, &format!("{pbs} NCPUS=2 ssirun -n 6 {NODES}")), "223223");
    file(
        &cluster,
        "qstat",
        "#!/bin/sh\necho '    exec_vnode = (node2:ncpus=1)+(node2:ncpus=1)+(node3:ncpus=3)'",
    );
    let server =
        format!("{pbs} PATH={}:$PATH PBS_CONF_FILE=/dev/null PBS_JOBCOOKIE=1 NCPUS=1", cluster.dir.display());
    assert_eq!(cluster.ok(1, &format!("{server} ssirun -n 5 {NODES}")), "22333");
    fails(&cluster, "PBS_NODEFILE=<(echo node1; echo far) ssirun true", 1, &["line 2", "far"]);
    fails(
        &cluster,
        &format!("{pbs} PBS_JOBCOOKIE=1 PBS_CONF_FILE=/dev/null ssirun true"),
        0,
        &["warning", "pbs_attach"],
    );
    assert!(
        cluster
            .ok(1, "ssi pbs nodes")
            .starts_with("create node node1\nset node node1 resources_available.ncpus = ")
    );

    // PBS's node daemon (MoM) adopts the session of a host pid, and qdel kills that session.
    let dir = cluster.dir.display();
    let pbs = format!("{pbs} export PBS_CONF_FILE=/dev/null PATH={dir}:$PATH;");
    file(&cluster, "pbsdsh", "#!/bin/sh\ncase $1$2 in -hnode?.site) shift 2; exec \"$@\";; esac; exit 255");
    for (command, flag) in [("pbs_track", "-a"), ("pbs_attach", "-p")] {
        let adopt = format!(
            "#!/bin/sh\n[ \"$1 $2 $3\" = '-j 7.server {flag}' ] || {{ echo unknown job >&2; exit 1; }}; echo $4 >> $0.pids"
        );
        let pids = file(&cluster, command, &adopt) + ".pids";
        let job = start(&cluster, 1, &format!("{pbs} ssirun sleep 1210"));
        wait_count(&cluster, "sleep 1210", 3);
        assert_eq!(jobs(&cluster, 2)[0]["batch_job"], "7.server");
        wait_until("both nodes are attached", TIMEOUT, || {
            std::fs::read_to_string(&pids).is_ok_and(|text| text.lines().count() == 2)
        });
        let sessions = format!("-s $(paste -sd, {pids})");
        assert_eq!(cluster.inside_ok(None, &format!("pgrep -cx {sessions} sleep")).trim(), "3");
        cluster.inside_sh(None, &format!("kill $(pgrep {sessions})"));
        assert_eq!(finish(job).code, 143);
    }
    fails(&cluster, &format!("{pbs} PBS_JOBID=8 ssirun true"), 255, &["pbs_attach failed: unknown job"]);
}

#[test]
#[ignore = "long"]
fn slurm_runs_and_cancels_jobs() {
    let cluster = cluster!(3);
    let slurm = match Slurm::start(&cluster) {
        Ok(slurm) => slurm,
        Err(missing) => return println!("{missing}"),
    };
    let program = "from mpi4py import MPI; names = MPI.COMM_WORLD.gather(MPI.Get_processor_name()); names and print(*names)";
    let script = file(
        &cluster,
        "job",
        &format!(
            "#!/bin/sh\n#SBATCH -w node2,node3 -N 2 -n 4 -o out\nssirun /usr/bin/python3 -c '{program}'\n"
        ),
    );
    assert_eq!(slurm.ok(&format!("sbatch --quiet --wait {script}; cat out")), "node2 node2 node3 node3");

    // Two jobs share both nodes, with one CPU each.
    slurm.ok("sbatch -w node2,node3 -N 2 --wrap 'ssirun sleep 1211'");
    let mut interactive =
        slurm.command("salloc --quiet -w node2,node3 -N 2 ssirun sleep 1211").spawn().unwrap();
    wait_count(&cluster, "sleep 1211", 4);
    let masks = cluster.ok(2, "localview sh -c 'for p in $(pgrep -x sleep); do grep Cpus_allowed_list /proc/$p/status; done' | sort -u");
    assert!(!masks.contains(['-', ',']), "{masks}");
    assert_eq!(masks.lines().count(), std::thread::available_parallelism().unwrap().get().min(2));
    for (job, left) in jobs(&cluster, 1).iter().zip([2, 0]) {
        slurm.ok(&format!("scancel {}", job["batch_job"]));
        wait_count(&cluster, "sleep 1211", left);
    }
    assert!(!interactive.wait().unwrap().success());
}

#[test]
fn launches_that_start_together_on_several_nodes_take_different_slots() {
    let cluster = cluster!(3, "--cpus", "4");
    let rank = "hostname >> $PBS_O_WORKDIR/$PBS_JOBID.$0; until [ $(wc -l < $PBS_O_WORKDIR/$PBS_JOBID.$0) = 6 ]; do sleep 0.05; done";
    let script = format!(
        "for round in a b c; do\n\
         for node in 1 2 3 1 2 3; do onnode $node ssirun -n 1 sh -c '{rank}' $round & done; wait\n\
         sort $PBS_O_WORKDIR/$PBS_JOBID.$round | cut -c5 | tr -d '\\n'; echo\ndone"
    );
    let seen = super::output_of(&cluster, "-l select=3:ncpus=4:mpiprocs=2,place=scatter", &script);
    assert_eq!(seen, "112233\n112233\n112233");
}

#[test]
fn only_ranks_have_the_node_of_rank_0() {
    let cluster = cluster!(2);
    let script = "echo ${SSI_RANK0_HOST-unset}; ssirun printenv SSI_RANK0_HOST";
    assert_eq!(super::output_of(&cluster, "-l nodes=node2", script), "unset\nnode2");
}

#[test]
fn tmpdir_exists_before_a_rank_or_a_command_starts() {
    let cluster = cluster!(2);
    let (dir, nodes) = (cluster.dir.display(), file(&cluster, "nodes", "node2\n"));
    let pbs = format!("PBS_CONF_FILE=/dev/null PBS_JOBID=7.server PBS_NODEFILE={nodes}");
    let show = "sh -c 'rm $(mktemp) && [ -O $TMPDIR ] && stat -c %a $TMPDIR && rmdir $TMPDIR; env | grep SSI_JOIN; :'";
    for job in [&pbs, "SLURM_JOB_NODELIST=node2"] {
        for command in ["ssirun", "onnode 2", "onall", "fast"] {
            assert_eq!(cluster.ok(1, &format!("{job} TMPDIR={dir}/job.7 {command} {show} 2>&1")), "700");
            let ran = cluster.sh(1, &format!("{job} TMPDIR={nodes}/below {command} printenv TMPDIR"));
            assert!(ran.out.trim() == "/tmp" && ran.err.contains("cannot use TMPDIR"), "{command}: {ran:?}");
        }
        // The batch system would not remove a directory from a node outside the job.
        cluster.ok(2, &format!("{job} TMPDIR={dir}/job.7 onnode 1 test ! -e {dir}/job.7"));
    }
}

#[test]
fn pbs_adopts_remote_commands_and_nothing_else() {
    let cluster = cluster!(2);
    let (dir, nodes) = (cluster.dir.display(), file(&cluster, "nodes", "node2.site\n"));
    let pbs =
        format!("export PBS_CONF_FILE=/dev/null PATH={dir}:$PATH PBS_JOBID=7.server PBS_NODEFILE={nodes};");
    file(&cluster, "pbsdsh", "#!/bin/sh\n[ $(hostname)$1$2 = node1-hnode2.site ] && shift 2 && exec \"$@\"");
    cluster.ok(2, "sleep 1213 >/dev/null 2>&1 &");
    for (program, flag) in [("pbs_track", "-a"), ("pbs_attach", "-p")] {
        let adopt = format!("#!/bin/sh\n[ \"$1 $2 $3\" = '-j 7.server {flag}' ] && echo $4 > {dir}/adopted");
        file(&cluster, program, &adopt);
        for command in ["onnode 2", "onall", "fast", "setsid -w sh -c '\"$@\"; exit $?' - onnode 2"] {
            let job = start(&cluster, 1, &format!("{pbs} {command} sh -c 'sleep 1212; :'; exit $?"));
            wait_count(&cluster, "sleep 1212", 1);
            let members = format!("pgrep -s $(ps -o sid= -p $(cat {dir}/adopted)) -x 'sh|sleep|ssi-init'");
            assert_eq!(cluster.inside_ok(None, &format!("{members} -c")).trim(), "2", "{program} {command}");
            cluster.inside_sh(None, &format!("kill $({members})"));
            assert_eq!(finish(job).code, 143, "{program} {command}");
            wait_count(&cluster, "sleep 1212", 0);
        }
    }
    // A MoM that suspends and resumes the command sends its caller nothing afterwards.
    let suspended =
        "(until grep -q stopped /proc/$$/status; do sleep 0.1; done; kill -CONT $$) & kill -STOP $$";
    assert_eq!(
        cluster.ok(1, &format!("{pbs} ssi shell --node 2 -- sh -c '{suspended}; echo on'; exit $?")),
        "on"
    );
    fails(&cluster, &format!("{pbs} onnode 2 absent"), 127, &["absent"]);
    fails(
        &cluster,
        &format!("{pbs} PBS_JOBID=8 onnode 2 true"),
        0,
        &["pbs_attach failed", "neither account"],
    );
}
