//! What the ranks of a Slurm job get from Slurm: their node's GPUs, and signals.

use super::{TIMEOUT, fails, file};
use ssi_tests::slurm::Slurm;
use ssi_tests::{cluster, quoted, wait_until};

#[test]
fn ranks_see_the_gpus_of_their_own_node() {
    let cluster = cluster!(3);
    let shown = "JobId=7 JobName=a
   JobState=RUNNING
     Nodes=node1 CPU_IDs=0 Mem=0 GRES=gpu:a100:2(IDX:1,3)
     Nodes=node2 CPU_IDs=0 Mem=0 GRES=gpu:a100:1(IDX:2)
     Nodes=node3 CPU_IDs=0 Mem=0 GRES=";
    file(&cluster, "scontrol", &format!("#!/bin/sh\necho '{shown}'"));
    file(&cluster, "srun", "#!/bin/sh\nexit 1");
    let job =
        format!("export PATH={}:$PATH SLURM_JOB_ID=7 SLURM_JOB_NODELIST=node[1-3];", cluster.dir.display());
    let show = "-l sh -c 'echo ${CUDA_VISIBLE_DEVICES-unset}/${ROCR_VISIBLE_DEVICES-unset}' | sort | cut -c5- | xargs";
    for (command, expected) in [
        ("CUDA_VISIBLE_DEVICES=0,1 ssirun", "1,3/unset 2/unset /unset"),
        ("ssirun", "1,3/1,3 2/2 /"),
        ("CUDA_VISIBLE_DEVICES=0,1 ssirun -x CUDA_VISIBLE_DEVICES=3", "3/unset 3/unset 3/unset"),
        ("CUDA_VISIBLE_DEVICES=-1 ssirun", "-1/unset -1/unset -1/unset"),
    ] {
        assert_eq!(cluster.ok(1, &format!("{job} {command} {show}")), expected, "{command}");
    }
}

#[test]
fn ranks_do_not_escape_slurm_unnoticed() {
    let cluster = cluster!(2);
    let job = format!("export PATH={}:$PATH SLURM_JOB_ID=7 SLURM_JOB_NODELIST=node2;", cluster.dir.display());
    let configure = |plugin: &str| file(&cluster, "scontrol", &format!("#!/bin/sh\necho JobId=7 {plugin}"));
    configure("proctrack/cgroup");
    for (srun, reason) in [
        ("exit 1", "srun has failed"),
        ("echo task node1 $$; exec cat", "other nodes than node2"),
        ("echo task node2 1; exec cat", "in no job step"),
    ] {
        file(&cluster, "srun", &format!("#!/bin/sh\n{srun}"));
        let ran = cluster.sh(1, &format!("{job} ssirun hostname"));
        assert!(ran.err.contains(reason) && ran.err.contains("SSIRUN_SLURM_CGROUPS=require"), "{ran:?}");
        assert_eq!((ran.code, ran.out.trim(), ran.err.lines().count()), (0, "node2", 1), "{ran:?}");
        fails(&cluster, &format!("{job} SSIRUN_SLURM_CGROUPS=require ssirun true"), 255, &[reason]);
    }
    fails(&cluster, &format!("{job} SSIRUN_SLURM_CGROUPS=yes ssirun true"), 255, &["warn, require or off"]);
    assert_eq!(cluster.ok(1, &format!("{job} SSIRUN_SLURM_CGROUPS=off ssirun hostname 2>&1")), "node2");
    configure("jobacct_gather/linux");
    assert!(cluster.ok(1, &format!("{job} ssirun true 2>&1")).contains("sacct miss the ranks"));
    configure("proctrack/pgid");
    fails(
        &cluster,
        &format!("{job} SSIRUN_SLURM_CGROUPS=require ssirun true"),
        255,
        &["none of its cgroup plugins"],
    );
}

#[test]
#[ignore = "long"]
fn signals_for_job_steps_reach_the_ranks() {
    let cluster = cluster!(3);
    let slurm = match Slurm::start(&cluster) {
        Ok(slurm) => slurm,
        Err(missing) => return println!("{missing}"),
    };
    let rank = "#!/bin/sh\nfor s in USR1 TERM; do trap \"echo $s\" $s; done\nwhile [ ! -e stop ]; do sleep 0.1; done 2>/dev/null";
    let rank = file(&cluster, "rank", rank);
    let job = slurm.ok(&format!("sbatch --parsable -N 2 -o out --wrap 'ssirun {rank}; echo ended $?'"));
    wait_until("the step has set its traps", TIMEOUT, || cluster.inside_sh(None, "pgrep -x cat").code == 0);
    // Like the warning of `sbatch --signal`, scancel's signals go to the job steps and not to the batch script.
    for (signal, lines) in [("USR1", "USR1 USR1"), ("TERM", "USR1 USR1 TERM TERM")] {
        slurm.ok(&format!("scancel --signal={signal} {job}"));
        wait_until("the ranks have the signal", TIMEOUT, || slurm.ok("xargs < out") == lines);
    }
    slurm.ok("touch stop");
    wait_until("the job ends by itself", TIMEOUT, || slurm.ok("tail -n 1 out") == "ended 0");
}

#[test]
#[ignore = "long"]
fn slurms_cgroups_count_limit_suspend_and_end_the_ranks() {
    let cluster = cluster!(3);
    let slurm = match Slurm::with_cgroups(&cluster) {
        Ok(slurm) => slurm,
        Err(missing) => return println!("{missing}"),
    };
    // Each rank spins until the kernel ends that after 10 s of processor time.
    let rank =
        "#!/bin/sh\n(ulimit -t 10; while :; do :; done); echo spun; while echo >> ticks; do sleep 0.1; done";
    let job = slurm.ok(&format!(
        "sbatch --parsable -N 2 -o out -e err --wrap 'ssirun {}'",
        file(&cluster, "rank", rank)
    ));
    wait_until("the ranks have spun", 4 * TIMEOUT, || slurm.ok("cat out 2>/dev/null | xargs") == "spun spun");
    let counted = slurm.ok(&format!("sstat --noheader --parsable2 --format NTasks,AveCPU --jobs {job}.0"));
    assert!(
        ["2|00:09", "2|00:10", "2|00:00:09", "2|00:00:10"].iter().any(|start| counted.starts_with(start)),
        "{counted}"
    );

    let ticks = "a=$(wc -l < ticks); sleep 1; [ $a = $(wc -l < ticks) ] && echo still || echo moving";
    for (command, state) in [("suspend", "still"), ("resume", "moving")] {
        slurm.ok(&format!("scontrol {command} {job}"));
        wait_until(command, TIMEOUT, || slurm.ok(ticks) == state);
    }
    slurm.ok(&format!("scancel {job}"));
    wait_until("the ranks have ended", TIMEOUT, || cluster.sh(1, "pgrep -x rank").code == 1);
    // Slurm itself would kill the step only after 30 s.
    wait_until("the job has left the queue", TIMEOUT * 2 / 3, || slurm.ok("squeue --noheader").is_empty());

    let hog = "ssirun -H node2 dd if=/dev/zero of=/dev/null count=1 status=none";
    let script = file(
        &cluster,
        "hog",
        &format!("#!/bin/sh\nfor size in 20M 300M; do {hog} bs=$size 2>/dev/null; echo $?; done"),
    );
    assert_eq!(slurm.ok(&format!("salloc --quiet -w node1,node2 --mem 100M {script} | xargs")), "0 137");
    // The limit of `ssirun --memory` holds too, and does not replace Slurm's.
    let script = "#!/bin/sh\nfor both in '50M 20M' '50M 70M' '900M 300M'; do set -- $both\n\
                  ssirun --memory $1 -H node2 dd if=/dev/zero of=/dev/null count=1 bs=$2 2>/dev/null; echo $?; done";
    let script = file(&cluster, "limited", script);
    assert_eq!(slurm.ok(&format!("salloc --quiet -w node1,node2 --mem 100M {script} | xargs")), "0 137 137");
}

#[test]
#[ignore = "long"]
fn ranks_stay_in_a_step_of_cgroup_v2_while_their_node_is_stalled() {
    let tops = ["/sys/fs/cgroup", "/sys/fs/cgroup/unified"].map(std::path::Path::new);
    let top = tops.into_iter().find(|top| top.join("cgroup.controllers").exists());
    let Some(top) = top.filter(|_| rustix::process::geteuid().is_root()) else {
        return println!("skipped: needs root and cgroup v2");
    };
    let cluster = cluster!(3);
    let job = top.join(format!("ssi-test-job-{}", cluster.local_pid()));
    let step = job.join("step_0");
    // The stand-in for srun runs its task on the host, in a cgroup like Slurm's.
    let srun = format!(
        "#!/bin/sh\nmkdir -p {0}; echo $$ > {0}/cgroup.procs; while [ $1 != /bin/sh ]; do shift; done\n\
         SLURMD_NODENAME=node3 SLURM_PROCID=0 CUDA_VISIBLE_DEVICES=0 \"$@\"\nsleep 11; : > recorded",
        step.display()
    );
    file(&cluster, "srun", &srun);
    let shown = "JobId=7 proctrack/cgroup\nJobState=RUNNING\nNodes=node3 CPU_IDs=0 Mem=0 GRES=gpu:1(IDX:2)";
    file(&cluster, "scontrol", &format!("#!/bin/sh\necho '{shown}'"));
    let rank = "#!/bin/sh\n: > started; until [ -e stop ]; do sleep 0.1; done; echo $CUDA_VISIBLE_DEVICES $(grep -c step_0 /proc/self/cgroup)";
    let mut ssirun = cluster.inside(None);
    let path = format!("{}:{}", cluster.dir.display(), std::env::var("PATH").unwrap());
    ssirun.envs([("PATH", &path[..]), ("SLURM_JOB_ID", "7"), ("SLURM_JOB_NODELIST", "node3")]);
    let line = format!(
        "cd {}; {} --dir . ssirun {}",
        cluster.dir.display(),
        quoted(ssi_tests::ssi_binary()),
        file(&cluster, "rank", rank)
    );
    let ssirun = ssirun.args(["sh", "-c", &line]).stdout(std::process::Stdio::piped()).spawn().unwrap();
    wait_until("the rank runs", TIMEOUT, || cluster.dir.join("started").exists());
    cluster.lose_packets_while(3, || {
        let is_frozen =
            || std::fs::read_to_string(step.join("cgroup.freeze")).is_ok_and(|text| text == "1\n");
        wait_until("the step is frozen", TIMEOUT, is_frozen);
    });
    file(&cluster, "stop", "");
    let ran = super::finish(ssirun);
    // This Slurm is slow to end the step, and `ssirun` has waited for it.
    let is_recorded = cluster.dir.join("recorded").exists();
    let removed = [step, job].map(std::fs::remove_dir);
    assert_eq!((ran.code, ran.out.trim(), is_recorded), (0, "0 1", true), "{removed:?}");
}
