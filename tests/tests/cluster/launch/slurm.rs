//! What the ranks of a Slurm job get from Slurm: their node's GPUs, and signals.

use super::{TIMEOUT, file};
use ssi_tests::slurm::Slurm;
use ssi_tests::{cluster, wait_until};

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
