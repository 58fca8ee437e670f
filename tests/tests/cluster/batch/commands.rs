//! The PBS commands, and programs that use them.

use super::{assert_contains, output_of, read, wait_for};
use crate::launch::{TIMEOUT, fails, file};
use serde_json::Value;
use ssi_tests::{Cluster, cluster, quoted, wait_until};

/// Creates symbolic links named after the PBS commands. Returns shell commands that put them first in PATH and enter the cluster's directory.
fn with_links(cluster: &Cluster) -> String {
    let links = cluster.dir.join("pbs");
    std::fs::create_dir(&links).unwrap();
    for name in ["qsub", "qstat", "qdel", "qhold", "qrls", "qalter", "qsig", "qselect", "qrerun", "pbsnodes"]
    {
        std::os::unix::fs::symlink("/run/ssi/bin/ssi", links.join(name)).unwrap();
    }
    format!("cd {}; PATH={}:/run/ssi/bin:/usr/bin:/bin;", cluster.dir.display(), links.display())
}

#[test]
fn pbs_commands_print_what_openpbs_prints() {
    let cluster = cluster!(3, "--cpus", "2");
    let prelude = with_links(&cluster);
    let ok = |line: &str| cluster.ok(1, &format!("{prelude} {line}"));
    assert_eq!(ok("qstat; pbsnodes -l"), "");
    assert_eq!(
        ok(
            "echo sleep 1250 | qsub -N solver -q work -A project -l select=2:ncpus=2:mem=64mb,walltime=1:30:00"
        ),
        "1.ssi"
    );
    assert_eq!(ok("echo true | qsub -h -J 1-2"), "2[].ssi");
    wait_for(&cluster, "1", "running");
    let head = "Job id            Name             User              Time Use S Queue\n\
                ----------------  ---------------- ----------------  -------- - -----\n1.ssi             solver           ";
    assert_contains(&ok("qstat"), &[head, " R batch\n2[].ssi           STDIN ", "       0 H batch"]);
    assert_contains(&ok("qstat -t 2[]"), &["\n2[1].ssi ", "\n2[2].ssi "]);
    assert_contains(
        &ok("qstat -ns -u $(id -un)"),
        &["solver        --    2   4  128mb 01:30 R 00:0", "\n   node1/0*2+node2/0*2\n", "Not Running: held"],
    );
    assert_contains(
        &ok("qstat -f 1"),
        &["Job Id: 1.ssi\n    Job_Name = solver\n", "    job_state = R\n", "select = 2:ncpus=2:mem=64mb\n"],
    );
    let shown: Value = serde_json::from_str(&ok("qstat -f -F json")).unwrap();
    assert_eq!(shown["Jobs"]["1.ssi"]["Resource_List"]["ncpus"], 4);
    assert_contains(
        &ok("pbsnodes -a"),
        &["node2\n     Mom = node2\n", "state = job-busy\n", "jobs = 1.ssi/0, 1.ssi/1\n", "state = free\n"],
    );
    assert_contains(
        &ok("pbsnodes -aSj"),
        &["node1           job-busy             1     1      0 ", "0/2     0/0     0/0 1.ssi"],
    );

    assert_contains(
        &ok("qstat -B"),
        &["Server  ", "\nssi                  0     2     0     1     1     0     0     0 Active"],
    );

    ok("qhold -h u 2[2]; qrls 2[]");
    wait_for(&cluster, "2", "completed");
    fails(&cluster, &format!("{prelude} qdel 9 1"), 153, &["qdel: Unknown Job Id 9"]);
    wait_for(&cluster, "1", "cancelled");
    fails(&cluster, &format!("{prelude} qstat 1"), 35, &["1.ssi Job has finished"]);
    assert_contains(&ok("qstat -xf 1"), &["Exit_status = 265"]);
    assert_contains(&ok("qstat -xf 2[]"), &["job_state = F\n", "Exit_status = 0\n"]);
    fails(&cluster, &format!("{prelude} qsub -W block=true -o out -- sh -c \"echo 'a  b'; exit 7\""), 7, &[]);
    assert_eq!(read(&cluster, "out"), "a  b\n");
    fails(
        &cluster,
        &format!("{prelude} echo '#PBS -l colour=red' | qsub"),
        1,
        &["qsub: STDIN, line 1", "colour=red"],
    );
    let array = ok("echo true | qsub -h -J 1-6");
    let [third, some, all] = ["[3]", "[2-4]", "[1-9]"].map(|indices| array.replace("[]", indices));
    let left = ok(&format!("qdel {third} {some} && qstat {all} | cut -s -d[ -f2 | cut -c1 | xargs"));
    assert_eq!(left, "1 5 6");
    fails(&cluster, &format!("{prelude} qdel {some}"), 35, &["has finished"]);
    assert_contains(&ok("ssi job submit -h"), &["Usage:"]);

    file(&cluster, "qsub", "#!/bin/sh\necho real \"$@\"");
    assert_eq!(ok("PATH=$PATH:$PWD qsub -I -X"), "real -I -X");
}

#[test]
fn jobs_are_selected_altered_and_signalled() {
    let cluster = cluster!(2, "--cpus", "2");
    let prelude = with_links(&cluster);
    let ok = |line: &str| cluster.ok(1, &format!("{prelude} {line}"));
    let script =
        "trap 'echo $PBS_JOBID > caught' USR1; cd $PBS_O_WORKDIR; : > caught; while :; do sleep 0.05; done";
    ok(&format!("qsub -N first -l walltime=10:00 {}", file(&cluster, "first.sh", script)));
    ok("echo 'echo $PBS_NP $PBS_JOBNAME' | qsub -h -N second -A old -o out");
    wait_until("the script has set its trap", TIMEOUT, || cluster.dir.join("caught").exists());
    assert_eq!(ok("qselect -s R; qselect -s QH -A old; qselect -N third"), "1.ssi\n2.ssi");

    ok("qalter -N third -A new -l nodes=2:ppn=1 2; qalter -l walltime=20:00 1");
    fails(&cluster, &format!("{prelude} qalter -l nodes=2 1"), 1, &["qalter: "]);
    assert_contains(&ok("qstat -f 1@ssi 2"), &["walltime = 00:20:00\n", "Account_Name = new\n"]);
    ok("qrls 2; qsig -s USR1 1");
    wait_for(&cluster, "2", "completed");
    assert_eq!(read(&cluster, "out"), "2 third\n");
    wait_until("the script has the signal", TIMEOUT, || read(&cluster, "caught") == "1.ssi\n");

    assert_contains(&ok("qstat --version"), &["pbs_version = "]);
    assert_contains(
        &ok("qstat -Bf; qstat -Qf; qstat @ssi"),
        &["Server: ssi\n", "Queue: batch\n", "\n1.ssi "],
    );
    let ignored = cluster.sh(1, &format!("{prelude} echo true | qsub -h -P project -k oe"));
    ok("qdel '3.ssi\n'");
    assert_contains(&ignored.err, &["ignoring -P", "ignoring -k"]);
}

#[test]
fn the_mpirun_of_each_mpi_uses_the_jobs_slots() {
    let cluster = cluster!(3, "--cpus", "2");
    for mpirun in ["mpirun.openmpi --allow-run-as-root --bind-to none", "mpirun.mpich"] {
        if cluster.sh(1, &format!("command -v {}", mpirun.split(' ').next().unwrap())).code != 0 {
            println!("skipped: {mpirun}");
            continue;
        }
        let hosts =
            output_of(&cluster, "-l nodes=node3:ppn=2+node2", &format!("{mpirun} hostname | sort | xargs"));
        // Open MPI 5 warns if its child executes ssh before the parent has set the child's process group too.
        let hosts = Vec::from_iter(hosts.lines().filter(|line| !line.contains("plm:ssh: Warning: setpgid")));
        assert_eq!(hosts, ["node2 node3 node3"], "{mpirun}");
    }
}

#[test]
#[ignore = "long"]
fn psij_runs_fails_and_cancels_jobs() {
    let python = ssi_tests::unpacked("psij/bin/python");
    if !python.exists() {
        return println!("skipped: PSI/J, which `cargo xtask test --long` installs");
    }
    let cluster = cluster!(3, "--cpus", "1");
    let program = r#"
from pathlib import Path
from psij import Job, JobExecutor, JobSpec, JobState, ResourceSpecV1
from psij.executors.batch.pbs import PBSExecutorConfig

config = PBSExecutorConfig(work_directory=Path.cwd(), queue_polling_interval=1, initial_queue_polling_delay=1)
executor = JobExecutor.get_instance("pbs", config=config)

def submit(script, **more):
    job = Job(JobSpec(executable="/bin/sh", arguments=["-c", script], directory=Path.cwd(), **more))
    executor.submit(job)
    return job

wide = submit("ssirun hostname | sort", resources=ResourceSpecV1(node_count=3), stdout_path=Path.cwd() / "hosts")
failing, endless = submit("exit 3"), submit("sleep 1000")
endless.wait(target_states=[JobState.ACTIVE])
endless.cancel()
print(wide.wait().state, *Path("hosts").read_text().split(), failing.wait().exit_code, endless.wait().state)
"#;
    let program = file(&cluster, "program.py", program);
    let line = format!("{} HOME=$PWD {} {program}", with_links(&cluster), quoted(&python));
    assert_eq!(cluster.ok(1, &line), "COMPLETED node1 node2 node3 3 CANCELED");
}

#[test]
#[ignore = "long"]
fn dask_jobqueue_runs_workers_on_three_nodes() {
    let python = ssi_tests::unpacked("dask/bin/python");
    if !python.with_file_name("dask").exists() {
        return println!("skipped: dask-jobqueue, which `cargo xtask test --long` installs");
    }
    let cluster = cluster!(3, "--cpus", "1");
    let program = r#"
import socket
from dask.distributed import Client
from dask_jobqueue import PBSCluster

with PBSCluster(cores=1, memory="500MB", queue="work", account="project", walltime="00:10:00", interface="eth0",
                log_directory="logs", scheduler_options={"dashboard": False, "dashboard_address": ":0"}) as cluster, Client(cluster) as client:
    cluster.scale(jobs=3)
    client.wait_for_workers(3)
    print(*sorted(client.run(socket.gethostname).values()), sum(client.gather(client.map(abs, range(-100, 0)))))
"#;
    let line =
        format!("{} {} {}", with_links(&cluster), quoted(&python), file(&cluster, "program.py", program));
    assert_eq!(cluster.ok(1, &line), "node1 node2 node3 5050");
    wait_until("the workers have ended", TIMEOUT, || cluster.ok(1, "ssi pbs qstat").is_empty());
}
