//! Slurm's commands on the cluster's own queue.

use super::assert_contains;
use crate::launch::{OTHER_USER, TIMEOUT, fails};
use ssi_tests::{Cluster, cluster, wait_until};

/// The commands are functions, because a link would give way to a Slurm that is installed on this machine.
const PRELUDE: &str = "cd /ssi; unset OMP_NUM_THREADS; export LC_ALL=C PATH=/run/ssi/bin:/usr/bin:/bin
    for name in $(ls /run/ssi/admin/slurm); do eval $name'() { ssi slurm $FUNCNAME \"$@\"; }'; done\n";

#[track_caller]
fn ok(cluster: &Cluster, line: &str) -> String {
    cluster.ok(1, &format!("{PRELUDE}{line}"))
}

fn write(cluster: &Cluster, name: &str, script: &str) {
    ok(cluster, &format!("cat >{name} <<'END'\n#!/bin/bash\n{script}\nEND\nchmod +x {name}"));
}

fn wait_for_output(cluster: &Cluster, line: &str, wanted: &str) {
    wait_until(&format!("{line} prints {wanted}"), TIMEOUT, || {
        ok(cluster, &format!("{line} | xargs")) == wanted
    });
}

fn reload(cluster: &Cluster, node: u32) {
    let mut reload = cluster.ssi_on(node);
    reload.args(["node", "reload"]);
    assert_eq!(ssi_tests::run(reload).code, 0);
}

#[test]
fn a_script_gets_slurms_defaults_or_is_refused() {
    let cluster = &cluster!(2, "--cpus", "2");
    let script = r#"#SBATCH --job-name="in script" -N2 # a comment
#SBATCH --array=1-2 --out=logs/%x-%A_%2a
echo $PWD $SLURM_ARRAY_TASK_ID/$SLURM_ARRAY_TASK_COUNT $SLURM_JOB_NODELIST $COLOUR "$@" ${OMP_NUM_THREADS-unset}
ssirun hostname | sort >&2"#;
    write(cluster, "job", script);
    assert_eq!(
        ok(cluster, "COLOUR=red sbatch -W -J mine job -N3 --; cat logs/mine-1_02"),
        "Submitted batch job 1\n/ssi 2/2 node[1-2] red -N3 -- unset\nnode1\nnode2"
    );
    assert_eq!(
        ok(cluster, "ssi job submit -W block=true job; cat logs/in*-4_* | grep -c ^node"),
        "4[].ssi\n4"
    );
    let piped =
        "echo text >in; COLOUR=red sbatch -QW -i in --export=A=1 --wrap 'cat; echo $A$COLOUR; exit 5'";
    assert_eq!(ok(cluster, &format!("{piped}; echo $?; cat slurm-7.out")), "5\ntext\n1");
    let nested = "salloc -Q ssi pbs qsub -zV -W block=true -o pbs -- env; grep -c ^SLURM pbs || :";
    assert_eq!(ok(cluster, nested), "0");
    let own = "ulimit -Sn 777; TMPDIR=/ssi/mine sbatch -QW -o own --wrap 'ulimit -n; touch $TMPDIR/kept'
        cat own; ls mine";
    assert_eq!(ok(cluster, own), "777\nkept");
    let login = "echo 'echo welcome; export A=profile B=profile' >.profile
        A=own B=own HOME=/ssi SHELL=/bin/bash sbatch -QW -o own --export=A --get-user-env=L --wrap 'echo $A $B'";
    assert_eq!(ok(cluster, &format!("{login}; cat own")), "own profile");
    fails(cluster, "ssi slurm scancel -A ''", 2, &["--accounts"]);
    write(cluster, "bad", "#SBATCH --no-such-option");
    write(cluster, "pbs", "#PBS -l nodes=2");
    for (line, words) in [
        ("ssi pbs qsub job", "#SBATCH"),
        ("ssi job submit -l nodes=1 job", "-l nodes=1"),
        ("sbatch pbs", "#PBS"),
        ("sbatch bad", "bad, line 2"),
        ("sbatch --reservation=x job", "no reservations"),
        ("sbatch --export=L=1,2 job", "commas"),
        ("SLURM_HOSTFILE=in srun true", "SLURM_HOSTFILE"),
        ("sbatch -N3 job", "can never run"),
        ("srun echo lost >/dev/full", "cannot write"),
        ("salloc echo lost >/dev/full", "cannot write"),
        ("scancel ''", "job id"),
    ] {
        fails(cluster, &format!("{PRELUDE}{line}"), 1, &[words]);
    }
    // A real Slurm takes precedence, except in our jobs.
    write(cluster, "srun", "echo real");
    assert_eq!(
        ok(cluster, "PATH=/run/ssi/admin/slurm:/ssi:$PATH; env srun; salloc -Q srun echo ours"),
        "real\nours"
    );
}

#[test]
fn steps_are_laid_out_and_wait_for_cpus() {
    let cluster = &cluster!(2, "--cpus", "2");
    let script = r#"#SBATCH -N2 --ntasks-per-node=2 -o out -e err
echo $SLURM_NTASKS $SLURM_TASKS_PER_NODE $(scontrol show hostnames)
srun sh -c 'echo $SLURM_PROCID:$SLURM_LOCALID:$SLURM_NODEID:$SLURMD_NODENAME$OMPI_COMM_WORLD_RANK' | sort | xargs
srun -l -m cyclic hostname | sort | xargs
onnode 2 srun -n1 -w node2 -o %J-%N printenv SLURM_STEP_NODELIST; cat 1.2-node2
srun -K0 sh -c '[ $SLURM_PROCID = 1 ] && kill -9 $$; exit $SLURM_PROCID'; echo $?
late='[ $SLURM_PROCID = 0 ] || until [ -e read ]; do sleep 0.05; done; wc -c; touch read'
head -c 3000000 /dev/zero | srun sh -c "$late" | uniq -c | xargs
srun sh -c 'touch busy; until [ -e free ]; do sleep 0.05; done; touch ended' &
until [ -e busy ]; do sleep 0.05; done
srun -n1 ls ended &
srun --overlap -n1 true; srun --overlap -n1 touch free; wait
srun -n1 --exact printenv SLURM_CPUS_ON_NODE
srun -n1 sh -c 'exec 9>lock; flock 9; sleep 1296 >/dev/null 2>&1 &'; flock lock true
srun -n5 true; echo $?
bash -lc 'command -v srun' | tail -n 1"#;
    write(cluster, "job", script);
    assert_eq!(
        ok(cluster, "HOME=/ssi sbatch -QW job; cat out"),
        "4 2(x2) node1 node2\n0:0:0:node1 1:1:0:node1 2:0:1:node2 3:1:1:node2\n0: node1 1: node2 2: node1 3: node2\n\
         node2\n137\n4 3000000\nended\n1\n1\n/run/ssi/admin/slurm/srun"
    );
    assert_contains(&ok(cluster, "cat err"), &["node2: task 3: Exited with exit code 3", "it needs 5 CPUs"]);
    assert_eq!(
        ok(cluster, "echo in | srun -n2 -c2 sh -c 'echo $(hostname; cat)' | sort"),
        "node1 in\nnode2 in"
    );
    assert_eq!(
        ok(cluster, "sbatch -QW -n3 -o out --wrap 'printf a; srun -o /dev/stdout printf b'; cat out"),
        "abbb"
    );
    assert_eq!(ok(cluster, "salloc -Q -c2 srun -n2 printenv SLURM_CPUS_PER_TASK"), "1\n1");
    let place = "sh -c 'echo $SLURM_PROCID/$SLURM_NTASKS:$SLURM_LOCALID:$SLURMD_NODENAME' | sort | xargs";
    for options in ["", "--checkpoint saved"] {
        assert_eq!(
            ok(cluster, &format!("salloc -Q -N2 -n4 ssirun -n 3 {options} {place}")),
            "0/3:0:node1 1/3:1:node1 2/3:0:node2"
        );
    }
    assert_eq!(ok(cluster, "echo hostname | srun -w node2 -n2 --pty sh"), "node2");
    write(
        cluster,
        "mpi",
        "exec /usr/bin/python3 -c 'from mpi4py import MPI; print(MPI.COMM_WORLD.allreduce(1))'",
    );
    let launches = "srun --mpi=pmi2 ./mpi; mpirun.openmpi --allow-run-as-root --bind-to none hostname
        mpiexec.hydra hostname";
    assert_eq!(
        ok(cluster, &format!("sbatch -QW -N2 -o out -e err --wrap '{launches}'; sort out | xargs")),
        "2 2 node1 node1 node2 node2"
    );
}

#[test]
fn waiting_steps_stay_in_line_across_a_restart_of_the_daemon() {
    let cluster = &cluster!(1);
    write(cluster, "task", "mkdir cpu || exit; until [ -e go ]; do sleep 0.05; done; rmdir cpu");
    let script = "for k in 1 2 3 4; do (srun ./task 2>err.$k; echo $?) & done
        until [ -e restarted ]; do sleep 0.05; done; srun -Q --overlap touch go; wait";
    write(cluster, "job", script);
    ok(cluster, "sbatch -o out job");
    wait_for_output(cluster, "{ grep -l waiting err.* | head -n 3 | wc -l; ls -d cpu; }", "3 cpu");
    reload(cluster, 1);
    wait_for_output(cluster, "touch restarted; squeue -h", "");
    assert_eq!(ok(cluster, "xargs <out"), "0 0 0 0");
}

#[test]
fn an_srun_on_another_node_keeps_its_cpus_across_a_restart_of_its_daemon() {
    let cluster = &cluster!(2);
    write(cluster, "task", "touch busy; until [ -e go ]; do sleep 0.05; done; touch ended");
    let script = r#"onnode 2 srun ./task &
        until [ -e restarted ]; do sleep 0.05; done
        srun -n1 ls ended 2>err &
        until grep -qs 'other steps\|ended' err; do sleep 0.05; done
        touch go; wait"#;
    write(cluster, "job", script);
    ok(cluster, "sbatch -N2 -o out -e log job");
    wait_for_output(cluster, "ls busy", "busy");
    reload(cluster, 2);
    wait_for_output(cluster, "touch restarted; sacct -n -j 1 -o State", "COMPLETED");
    assert_eq!(ok(cluster, "cat out"), "ended");
}

#[test]
fn an_srun_stays_in_the_queue_across_a_restart_of_the_daemon() {
    let cluster = &cluster!(1);
    let srun = crate::launch::start(cluster, 1, "cd /ssi; ssi slurm srun --hold hostname </dev/null 2>err");
    wait_for_output(cluster, "grep -l 'job 1' err", "err");
    reload(cluster, 1);
    ok(cluster, "scontrol release 1");
    let ran = crate::launch::finish(srun);
    assert_eq!((ran.code, ran.out.trim()), (0, "node1"), "{}", ok(cluster, "cat err"));
}

#[test]
fn a_step_sees_the_gpus_that_it_asks_for() {
    if !super::contains_jobs() {
        return println!("skipped: stand-ins for GPUs need root and cgroups");
    }
    let cluster = &cluster!(1, "--cpus", "2", "--gpus", "2");
    let script = "for step in -n1 '-n2 --gpus-per-task=1' '-n1 --gres=none'; do
        srun $step sh -c 'echo =$CUDA_VISIBLE_DEVICES' | sort; done";
    write(cluster, "job", script);
    assert_eq!(ok(cluster, "sbatch -QW -n2 --gres=gpu:2 -o out job; xargs <out"), "=0,1 =0 =1 =");
    write(
        cluster,
        "job",
        "for run in '' srun; do $run sh -c 'echo $SLURM_GPUS_ON_NODE:$CUDA_VISIBLE_DEVICES'; done",
    );
    assert_eq!(ok(cluster, "sbatch -QW -n2 --exclusive -G1 -o out job; xargs <out"), "2:0,1 1:0 1:0");
}

#[test]
fn the_first_node_is_filled_unless_maui_could_not_schedule_that() {
    let cluster = &cluster!(2, "--cpus", "4");
    assert_eq!(ok(cluster, "srun -N2 -n4 hostname </dev/null | sort | uniq -c | xargs"), "3 node1 1 node2");
    assert_eq!(
        ok(cluster, "srun -w node2 -n6 hostname </dev/null | sort | uniq -c | xargs"),
        "2 node1 4 node2"
    );
    batch::Client::connect(&cluster.node_dir(1).join("run/admin.sock"))
        .unwrap()
        .set_external_scheduler(true)
        .unwrap();
    ok(cluster, "sbatch -N2 -n4 --mem=0 --wrap 'echo $SLURM_TASKS_PER_NODE >out'; ssi wikid --release");
    wait_for_output(cluster, "cat out", "2(x2)");
}

#[test]
fn listings_follow_the_jobs_and_their_dependencies() {
    let cluster = &cluster!(1, "--cpus", "2");
    let submit =
        |options: &str, script: &str| ok(cluster, &format!("sbatch --parsable {options} --wrap '{script}'"));
    submit("-H -t 90", "exit 3");
    submit("-d afterok:1", "true");
    submit("-d afternotok:1 -J chain --comment note", "sleep 1290");
    submit("-d singleton -J chain", "true");
    assert_eq!(submit("-H -a 0-3%2", "true"), "5");
    assert_eq!(
        ok(cluster, "scontrol update JobId=1 TimeLimit=+1; squeue -hj1 -o '%l|%r'"),
        "1:31:00|JobHeldUser"
    );
    ok(cluster, "scontrol release 1; scancel 5_1");
    wait_for_output(cluster, "squeue -h -t all -S i -o %i:%t", "1:F 2:CA 3:R 4:PD 5_1:CA 5_[0,2-3%2]:PD");
    assert_eq!(
        ok(cluster, "sacct -P -o jobid,State,NodeList,ExitCode --job 1,4"),
        "JobID|State|NodeList|ExitCode\n1|FAILED|node1|3:0\n4|PENDING|None assigned|0:0"
    );
    assert_eq!(ok(cluster, "sinfo -h -o '%P %N %t %C'"), "batch* node1 mix 1/1/0/2");
    assert_contains(
        &ok(cluster, "scontrol show job 3"),
        &["JobState=RUNNING", "StdOut=/ssi/slurm-3.out", "Comment=note"],
    );
    assert_contains(&ok(cluster, "squeue --json -n chain"), &["\"ReasonList\": \"(Dependency)\""]);
    fails(cluster, "ssi slurm squeue -j 99", 1, &["Invalid job id"]);
    if rustix::process::geteuid().is_root() {
        let others = "ssi slurm scancel 3; ssi slurm scontrol show job 3; ssi slurm sacct -n";
        assert_eq!(ok(cluster, &format!("cd /; {OTHER_USER} sh -c '{others}'; squeue -h -j 3 -o %t")), "R");
    }
    ok(cluster, "scancel --me -t RUNNING; scancel 5 99");
    wait_for_output(
        cluster,
        "sacct -n -o JobIDRaw,State -S now-1hour --name chain",
        "3 CANCELLED 4 COMPLETED",
    );
    assert_eq!(ok(cluster, "squeue -h"), "");
}

#[test]
fn signals_reach_the_tasks_or_only_the_shell_and_a_task_requeues_its_job() {
    let cluster = &cluster!(1, "--cpus", "2");
    let task = "echo run ${SLURM_RESTART_COUNT-0}; [ -z \"$SLURM_RESTART_COUNT\" ] || exit 0
        trap 'scontrol requeue $SLURM_JOB_ID; exit 255' USR2; sleep 1292 & touch ready.1; wait";
    write(cluster, "task", task);
    write(
        cluster,
        "steps",
        "echo script ${SLURM_RESTART_COUNT-0}; srun --open-mode=append -o task.out ./task",
    );
    let shell =
        "trap 'kill -9 $!; wait $!; echo $?; scontrol requeue $SLURM_JOB_ID || echo refused; exit 0' USR2
        sh -c 'touch ready.2; exec sleep 1293' & wait";
    write(cluster, "shell", shell);
    ok(cluster, "sbatch steps; sbatch --no-requeue -e /dev/null shell");
    wait_for_output(cluster, "ls ready.*", "ready.1 ready.2");
    ok(cluster, "scancel 1 --signal USR2; scancel -b -s USR2 2");
    wait_for_output(cluster, "sacct -n -j 1,2 -o State", "COMPLETED COMPLETED");
    assert_eq!(ok(cluster, "grep ^run task.out; cat slurm-?.out"), "run 0\nrun 1\nscript 1\n137\nrefused");
    write(cluster, "alone", "trap 'exit 9' USR1; sleep 1294 & touch $1; wait");
    for (signal, code) in [("USR1", "9"), ("TERM", "143")] {
        let start = format!(
            "ssi slurm srun ./alone {signal} </dev/null & until [ -e {signal} ]; do sleep 0.05; done"
        );
        assert_eq!(ok(cluster, &format!("{start}; kill -{signal} $!; wait $!; echo $?; squeue -h")), code);
    }
}

#[test]
fn a_job_that_loses_a_node_fails_whatever_its_script_does() {
    let cluster = &cluster!(3, "--cpus", "3");
    for (nodes, script) in [
        ("2-3", "srun sh -c 'touch $0; sleep 1295' $1; true"),
        ("2-3", "touch $1; sleep 1295"),
        ("3", "touch $1; sleep 1295"),
    ] {
        write(cluster, "job", &script.replace("$1", "ready.$SLURM_JOB_ID"));
        ok(cluster, &format!("sbatch --no-requeue -o /dev/null -w 'node[{nodes}]' job"));
    }
    ok(cluster, "sbatch -d afterok:1 --wrap true");
    wait_for_output(cluster, "ls ready.*", "ready.1 ready.2 ready.3");
    let mut stop = cluster.ssi_on(3);
    stop.args(["node", "stop", "--force"]);
    assert_eq!(ssi_tests::run(stop).code, 0);
    wait_for_output(cluster, "sacct -n -j 1,2,3,4 -o State", "NODE_FAIL NODE_FAIL NODE_FAIL CANCELLED");
    let mut squeue = cluster.ssi_on(3);
    squeue.args(["slurm", "squeue"]);
    let said = ssi_tests::run(squeue).err;
    assert!(said.contains("slurm_load_jobs error: Unable to contact slurm controller"), "{said}");
}

#[test]
#[ignore = "long"]
fn the_time_limit_warns_the_tasks_or_only_the_shell_and_then_ends_the_job() {
    let cluster = &cluster!(1, "--cpus", "2");
    write(
        cluster,
        "job",
        "trap 'echo shell' USR1; srun sh -c 'trap \"echo task\" USR1; sleep 99 & wait' & wait; sleep 99",
    );
    ok(cluster, "for signal in USR1 B:USR1; do sbatch -t 1 --signal $signal@30 -e /dev/null job; done");
    wait_until("both jobs have ended", 2 * TIMEOUT + std::time::Duration::from_secs(60), || {
        ok(cluster, "squeue -h").is_empty()
    });
    assert_eq!(ok(cluster, "cat slurm-?.out; sacct -nP -j 1,2 -o State"), "task\nshell\nTIMEOUT\nTIMEOUT");
}

#[test]
#[ignore = "long"]
fn sacct_finds_the_jobs_that_the_queue_has_forgotten() {
    let cluster = &cluster!(1);
    assert_eq!(ok(cluster, "sbatch -QW -J old -a 0,3 --wrap 'exit $SLURM_ARRAY_TASK_ID'; echo $?"), "3");
    for _ in 0..10 {
        ok(cluster, "for _ in $(seq 100); do sbatch -QH --wrap true; done; scancel --me");
    }
    fails(cluster, "ssi slurm squeue -t all -j 1", 1, &["Invalid job id"]);
    for selection in ["-j 1", "--name old -S now-1day"] {
        assert_contains(&ok(cluster, &format!("sacct {selection} 2>&1")), &["jobs may be missing"]);
        assert_eq!(ok(cluster, &format!("sacct -nPb {selection}")), "1_0|COMPLETED|0:0\n1_3|FAILED|3:0");
    }
}
