//! When, where and how often the queue runs a job.

use super::{assert_contains, read, show, submit, wait_for};
use crate::launch::{OTHER_USER, TIMEOUT, fails};
use ssi_tests::running::wait_count;
use ssi_tests::wiki::Wikid;
use ssi_tests::{Cluster, cluster, has_cgroups, wait_until};

fn reason(cluster: &Cluster, id: &str) -> String {
    show(cluster, id)["reason"].as_str().unwrap_or_default().into()
}

#[test]
fn requests_without_effect_get_a_warning() {
    let cluster = cluster!(2);
    let warnings =
        |options: &str| cluster.sh(1, &format!("cd /ssi; echo true | ssi job submit -h {options} -")).err;
    assert_eq!(warnings("-q batch -m n"), "");
    assert_contains(
        &warnings("-q long -m abe -M me@example.org -o /dev/shm/out"),
        &[
            "-q long: there is one queue",
            "-m abe: no mail",
            "-M me@example.org",
            "/dev/shm/out is not on a shared",
        ],
    );
}

#[test]
fn an_array_runs_once_for_each_index() {
    let cluster = cluster!(3, "--cpus", "2");
    let id =
        submit(&cluster, "-N a", "#PBS -J 1-9:4\necho $PBS_JOBID $PBS_ARRAY_ID; [ $PBS_ARRAY_INDEX != 5 ]");
    let array = wait_for(&cluster, &id, "completed");
    assert_eq!(
        (id.as_str(), &array["exit_code"], &array["array"]["unsuccessful"]),
        ("1[].ssi", &1.into(), &1.into())
    );
    for (index, code) in [(1, 0), (5, 1), (9, 0)] {
        assert_eq!(read(&cluster, &format!("a.o1.{index}")), format!("1[{index}].ssi 1[].ssi\n"));
        assert_eq!(show(&cluster, &format!("1[{index}]"))["exit_code"], code);
    }
    std::fs::write(cluster.dir.join("out"), "stale\n").unwrap();
    for option in ["-t", "-J"] {
        wait_for(
            &cluster,
            &submit(&cluster, &format!("{option} 0,7%1 -o out"), "echo $PBS_ARRAYID"),
            "completed",
        );
    }
    assert_eq!(["out-0", "out-7", "out"].map(|name| read(&cluster, name)), ["0\n", "7\n", "0\n7\n"]);
    // The five subjobs end only if all run at the same time.
    let together = "echo $PBS_ARRAYID; until [ $(wc -l <$PBS_O_WORKDIR/out) = 5 ]; do sleep 0.05; done";
    wait_for(&cluster, &submit(&cluster, "-J 1-5 -o out", together), "completed");
    assert_eq!(cluster.ok(1, &format!("sort {}/out | xargs", cluster.dir.display())), "1 2 3 4 5");

    let id = submit(&cluster, "-J 1-10000%2", "sleep 1230");
    let subjob = |index: u32| id.replace("[]", &format!("[{index}]"));
    wait_count(&cluster, "sleep 1230", 2);
    assert_contains(&reason(&cluster, &subjob(3)), &["array's limit"]);
    cluster.ok(1, &format!("ssi job hold {}; ssi job kill {} {}", subjob(3), subjob(1), subjob(4)));
    wait_for(&cluster, &subjob(5), "running");
    assert_eq!(cluster.ok(1, "ssi jobs | wc -l"), "2");
    cluster.ok(1, &format!("ssi job kill {id}"));
    assert_eq!(wait_for(&cluster, &id, "cancelled")["array"]["ended"], 10_000);
    wait_count(&cluster, "sleep 1230", 0);
}

#[test]
fn jobs_wait_for_others_for_a_release_and_for_their_time() {
    let cluster = cluster!(3, "--cpus", "2");
    let first = submit(&cluster, "-h", "until [ -e $PBS_O_WORKDIR/go ]; do sleep 0.05; done; exit 1");
    let dependent = |kind| submit(&cluster, "", &format!("#PBS -W depend={kind}:{first}\ntrue"));
    let [after, ok, not_ok, any] = ["after", "afterok", "afternotok", "afterany"].map(dependent);
    let late = submit(&cluster, "-a 209901010000", "true");
    let soon = submit(
        &cluster,
        "-a $(date -d '2 seconds' +%Y%m%d%H%M.%S | tee begin)",
        "date +%Y%m%d%H%M.%S > $PBS_O_WORKDIR/began",
    );
    wait_for(&cluster, &soon, "completed");
    assert!(read(&cluster, "began") >= read(&cluster, "begin"));
    assert_contains(&reason(&cluster, &first), &["held"]);
    assert_contains(&reason(&cluster, &after), &["after:1.ssi"]);
    assert_contains(&reason(&cluster, &late), &["until", "2099"]);
    cluster.ok(1, &format!("ssi job release {first}"));
    wait_for(&cluster, &after, "completed");
    assert!([&ok, &not_ok, &any].iter().all(|id| show(&cluster, id)["state"] == "queued"));
    std::fs::write(cluster.dir.join("go"), "").unwrap();
    wait_for(&cluster, &not_ok, "completed");
    wait_for(&cluster, &any, "completed");
    assert!(wait_for(&cluster, &ok, "cancelled")["started"].is_null());
    fails(&cluster, "echo true | ssi job submit -W depend=afterany:99 -", 1, &["99.ssi", "no such job"]);

    let wikid = Wikid::start(&cluster, &[]);
    submit(&cluster, "-J 1-2", "true");
    assert_contains(
        &wikid.call("CMD=GETJOBS ARG=0:6:8:9:10"),
        &["ARG=3#6:STATE=Hold;", "#9:STATE=Idle;", "#10:STATE=Idle;"],
    );
    assert_contains(&wikid.call("CMD=STARTJOB ARG=6 TASKLIST=node1"), &["SC=-1", "held"]);
}

#[test]
fn a_job_that_cannot_run_holds_up_no_other() {
    let cluster = cluster!(3, "--cpus", "2");
    cluster.ok(1, "ssi node drain 3; onall sh -c 'until ssi nodes | grep -qi drained; do sleep 0.05; done'");
    let wide = submit(&cluster, "-l nodes=3", "true");
    let exclusive = submit(&cluster, "-l select=1,place=free:excl", "sleep 1231");
    let beside = submit(&cluster, "", "sleep 1231");
    assert_eq!(
        [&exclusive, &beside].map(|id| wait_for(&cluster, id, "running")["home"].clone()),
        ["node1", "node2"]
    );
    assert_contains(&reason(&cluster, &wide), &["drained"]);
    fails(&cluster, "echo true | ssi job submit -l mem=900tb -", 1, &["can never run", "memory"]);

    cluster.ok(1, "ssi job limit --jobs 2");
    let limited = submit(&cluster, "", "true");
    assert_contains(&reason(&cluster, &limited), &["limit of running jobs"]);
    if rustix::process::geteuid().is_root() {
        let other =
            cluster.ok(1, &format!("echo true | {OTHER_USER} ssi job submit -h -j oe -o /dev/null -"));
        cluster.ok(1, &format!("ssi job hold {other}"));
        fails(&cluster, &format!("{OTHER_USER} ssi job release {other}"), 1, &["operator"]);
        fails(&cluster, &format!("{OTHER_USER} ssi job limit --jobs none"), 1, &["only root"]);
        cluster.ok(1, &format!("ssi job release {other}"));
        assert_eq!(wait_for(&cluster, &other, "completed")["exit_code"], 0);
    }
    cluster.ok(1, "ssi job limit $(id -u) --jobs none --cores 2");
    assert_contains(&reason(&cluster, &limited), &["limit of cores"]);
    cluster.ok(1, "ssi job limit $(id -u) --cores 3");
    wait_for(&cluster, &limited, "completed");
}

#[test]
fn a_job_gets_its_shell_directories_threads_and_memory() {
    let cluster = cluster!(3, "--cpus", "4");
    let script = "#PBS -S /bin/bash -d /ssi -j oe -q work -A project -m abe -v \"LIST='a,b'\"\n\
                  #PBS -l select=2:ncpus=2+1:ncpus=3:ompthreads=5\n\
                  echo ${BASH##*/} $PWD $LIST $OMP_NUM_THREADS\n\
                  for x in '' '-x OMP_NUM_THREADS=9'; do ssirun $x -l printenv OMP_NUM_THREADS | sort | cut -c5- | xargs; done\n\
                  ssirun sh -c 'touch $TMPDIR/file && stat -c %a $TMPDIR' | xargs\n\
                  for n in 7 8; do ssirun -n $n true 2>/dev/null; echo $?; done; echo $TMPDIR";
    wait_for(&cluster, &submit(&cluster, "-o out", script), "completed");
    let out = read(&cluster, "out");
    let (shown, tmpdir) = out.trim_end().rsplit_once('\n').unwrap();
    assert_eq!(shown, "bash /ssi a,b 2\n2 2 5\n9 9 9\n700 700 700\n0\n1");
    wait_until("TMPDIR is removed", TIMEOUT, || !std::path::Path::new(tmpdir).exists());

    cluster.ok(1, &format!("ssi job config --tmpdir {}", cluster.dir.display()));
    wait_for(
        &cluster,
        &submit(
            &cluster,
            "-o out -l select=ncpus=3",
            "#PBS -l select=ompthreads=7\necho $OMP_NUM_THREADS $TMPDIR",
        ),
        "completed",
    );
    assert!(read(&cluster, "out").starts_with(&format!("3 {}/pbs.2.", cluster.dir.display())));
    let lost = wait_for(&cluster, &submit(&cluster, "-o out -d /missing", "echo ran"), "completed");
    assert_eq!((&lost["exit_code"], read(&cluster, "out")), (&2.into(), String::new()));

    if has_cgroups(&["memory"])
        && std::fs::read_to_string("/proc/swaps").is_ok_and(|swaps| swaps.lines().count() == 1)
    {
        let greedy =
            submit(&cluster, "-e err -l mem=32mb", "exec dd if=/dev/zero of=/dev/null bs=200M count=1");
        assert_eq!(wait_for(&cluster, &greedy, "completed")["exit_code"], 137);
        assert_contains(&read(&cluster, "err"), &["memory limit"]);
    }
}

#[test]
fn concurrent_launches_of_a_job_take_different_slots() {
    let cluster = cluster!(3, "--cpus", "2");
    let script = "for i in 1 2 3 4 5 6; do ssirun -n 1 sleep 1232 & done; wait";
    submit(&cluster, "-l nodes=3:ppn=2", script);
    wait_count(&cluster, "sleep 1232", 6);
    assert_eq!(
        cluster.ok(1, "for p in $(pgrep -x sleep); do where_pid $p; done | sort | xargs"),
        "1 1 2 2 3 3"
    );
}

#[test]
fn exported_functions_and_variables_with_any_name_reach_the_script() {
    let cluster = cluster!(1);
    let script = "#!/bin/bash\nmodule load gcc; printenv -- my.var \"-it's\\\\ \\$HOME\" 1st; env | grep -c SSI_VARIABLE";
    let script = crate::launch::file(&cluster, "job", script);
    let variables = r#"my.var='a  "b" ${PATH}' "-it's\\ \$HOME=c" 1st="#;
    let submit = format!("ssi pbs qsub -V -W block=true -j oe -o {}/out {script}", cluster.dir.display());
    cluster
        .sh(1, &format!("module() {{ echo \"module $*\"; }}; export -f module; env -- {variables} {submit}"));
    assert_eq!(read(&cluster, "out"), "module load gcc\na  \"b\" ${PATH}\nc\n\n0\n");
}

#[test]
fn a_job_may_run_with_another_of_its_submitters_groups() {
    if !rustix::process::geteuid().is_root() {
        return println!("skipped: only root has other users");
    }
    let cluster = cluster!(1);
    let qsub = "chmod 1777 /ssi; cd /ssi; setpriv --reuid=12345 --regid=12345 --groups=777 ssi pbs qsub -j oe -o out";
    assert_eq!(cluster.ok(1, &format!("{qsub} -z -W block=true,group_list=777 -- id -g; cat out")), "777");
    fails(&cluster, &format!("{qsub} -W group_list=root -- true"), 1, &["not a member of group 0"]);
    fails(&cluster, &format!("{qsub} -W group_list=no-such -- true"), 1, &["no group \"no-such\""]);
}
