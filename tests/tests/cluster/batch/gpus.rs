//! GPUs, for which device files without a driver stand in.

use super::{assert_contains, contains_jobs, output_of, read, show, submit, wait_for};
use crate::launch::{TIMEOUT, fails, file};
use ssi_tests::wiki::Wikid;
use ssi_tests::{cluster, wait_until};

#[test]
fn a_job_can_open_only_the_gpus_that_it_was_given() {
    if !contains_jobs() {
        return println!("skipped: needs root and cgroups");
    }
    let cluster = cluster!(2, "--cpus", "4", "--gpus", "2");
    // Opening a device without a driver fails too, but with another error.
    let probe = format!(
        "#!/bin/sh\nfor gpu in {}/$(hostname)/gpu?; do\n\
         LC_ALL=C cat $gpu 2>&1 | grep -q 'not permitted' && printf 'denied ' || printf 'open '; done\n\
         echo \"[$SSI_JOB_GPUS] [$CUDA_VISIBLE_DEVICES] [$ROCR_VISIBLE_DEVICES]\"",
        cluster.dir.display()
    );
    let probe = file(&cluster, "probe", &probe);
    assert_eq!(cluster.ok(1, &probe), "open open [] [] []");
    assert_eq!(output_of(&cluster, "", &probe), "denied denied [] [] []");

    let holder = submit(&cluster, "-l select=host=node1:ngpus=1 -o holder", &format!("{probe}; sleep 1000"));
    wait_until("the job has written", TIMEOUT, || read(&cluster, "holder").ends_with('\n'));
    assert_eq!(read(&cluster, "holder"), "open denied [0] [0] [0]\n");
    assert_eq!(show(&cluster, &holder)["nodes"][0]["gpus"][0], 0);
    let seen =
        output_of(&cluster, "-l nodes=node1:gpus=1", &format!("{probe}; cat $PBS_GPUFILE; onnode 2 {probe}"));
    assert_eq!(seen, "denied open [1] [0] [0]\nnode1-gpu1\ndenied denied [] [] []");
    let outside = "onnode 2 printenv TMPDIR; TMPDIR=/ssi onnode 2 printenv TMPDIR";
    assert_eq!(output_of(&cluster, "-l nodes=node1", outside), "/tmp\n/ssi");
    let unequal = "-l select=host=node1:ngpus=1+host=node2:ngpus=2";
    let remote = format!("onnode 2 {probe}; CUDA_VISIBLE_DEVICES=-1 onnode 2 {probe}");
    assert_eq!(
        output_of(&cluster, unequal, &remote),
        "open open [0,1] [0,1] [0,1]\nopen open [0,1] [-1] [0,1]"
    );
    let ranks = format!("ssirun --gpus-per-task 1 -l {probe} | sort | cut -d' ' -f2-");
    assert_eq!(
        output_of(&cluster, "-l select=host=node1:ngpus=1+host=node2:ncpus=2:mpiprocs=2:ngpus=2", &ranks),
        "denied open [1] [0] [0]\nopen open [0] [0] [0]\nopen open [1] [1] [1]"
    );
    let torch = "sh -c 'echo $LOCAL_RANK:$CUDA_VISIBLE_DEVICES' 2>/dev/null | sort | xargs";
    let torch = format!("ssirun --torch -n 2 --gpus-per-task 1 {torch}; ssirun --torch {torch}");
    assert_eq!(output_of(&cluster, "-l nodes=node2:ppn=3:gpus=2", &torch), "0:0 0:1\n0:0,1 0:0,1 1:0,1");
    fails(&cluster, "ssirun -H node2 -n 3 --torch true", 0, &["LOCAL_RANK repeats"]);
    let as_user = "chmod 1777 /ssi; cd /ssi; echo 'stat -c %u:%a ${PBS_NODEFILE%/*}/gpus' | \
        setpriv --reuid=12345 --regid=12345 --clear-groups ssi pbs qsub -W block=true -o owner >/dev/null; cat owner";
    assert_eq!(cluster.ok(1, as_user), "0:644");
    let spoil = "printf '\\377' > ${PBS_NODEFILE%/*}/gpus; ssirun true; echo $?";
    assert_contains(&output_of(&cluster, "-l nodes=node2:gpus=1", spoil), &["cannot read", "\n255"]);
    fails(&cluster, "ssirun -H node2 -n 3 --gpus-per-task 1 true", 255, &["GPU"]);
    fails(&cluster, "echo true | ssi job submit -l select=ngpus=3 -", 1, &["GPU"]);

    assert_eq!(cluster.ok(1, "ssi nodes | tail -n +2 | awk '{ print $9 }' | xargs"), "GPUS 2 2");
    assert_contains(
        &cluster.ok(1, "ssi pbs pbsnodes -a"),
        &["resources_available.ngpus = 2", "resources_assigned.ngpus = 1"],
    );
    let waiting = submit(&cluster, "-l select=host=node1:ngpus=2", "true");
    assert_eq!(output_of(&cluster, "-l nodes=node2:gpus=2", "echo $SSI_JOB_GPUS"), "0,1");
    assert_eq!(show(&cluster, &waiting)["state"], "queued");
    let wikid = Wikid::start(&cluster, &[]);
    assert_contains(
        &wikid.call("CMD=GETNODES ARG=0:node1"),
        &["CRES=gpu:2;ARES=gpu:1;CDISK=20001;ADISK=10001;"],
    );
    let asked = format!("CMD=GETJOBS ARG=0:{}", waiting.trim_end_matches(".ssi"));
    assert_contains(&wikid.call(&asked), &["TASKS=1;", "DDISK=20000;"]);
    drop(wikid);
    cluster.ok(1, &format!("ssi job kill {holder}"));
    wait_until("the queue schedules again", TIMEOUT, || cluster.sh(1, "ssi wikid --release").code == 0);
    wait_for(&cluster, &waiting, "completed");
}

#[test]
fn unlisted_gpus_are_denied_and_late_ones_are_offered() {
    if !contains_jobs() {
        return println!("skipped: needs root and cgroups");
    }
    let cluster = cluster!(2, "--cpus", "4", "--gpus", "2");
    let dir = format!("{}/node1", cluster.dir.display());
    let change = |command: &str, count: u32| {
        cluster.ok(1, &format!("cd {dir}; {command}"));
        let line = format!("resources_available.ngpus = {count}");
        wait_until(&line, TIMEOUT, || cluster.ok(1, "ssi pbs pbsnodes node1").contains(&line));
    };
    let open = format!("echo $(cd {dir}; LC_ALL=C cat gpu? 2>&1 | grep -v permitted | cut -d: -f2)");
    change("rm gpu0; mknod gpu2 c 60 2", 1);
    submit(
        &cluster,
        "-l nodes=node1:gpus=1 -o holder",
        &format!("while :; do {open} $(ls {dir}/gpu? | wc -l); sleep 0.2; done"),
    );
    wait_until("the job has the only GPU", TIMEOUT, || read(&cluster, "holder").ends_with('\n'));
    assert_eq!(read(&cluster, "holder").lines().next(), Some("gpu1 2"));
    change("mknod gpu0 c 60 0", 2);
    assert_eq!(output_of(&cluster, "-l nodes=node1:gpus=1", &format!("{open} $SSI_JOB_GPUS")), "gpu0 1");
    wait_until("the first job is denied the new GPU", TIMEOUT, || {
        read(&cluster, "holder").ends_with("\ngpu1 3\n")
    });
}
