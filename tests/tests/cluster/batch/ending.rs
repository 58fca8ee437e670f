//! How a job of the queue ends.

use super::{assert_contains, read, show, submit, wait_for};
use crate::launch::{OTHER_USER, TIMEOUT};
use ssi_tests::running::wait_count;
use ssi_tests::{cluster, is_long, wait_until};
use std::path::PathBuf;
use std::process::Command;

#[test]
fn nothing_that_a_job_started_stays_on_any_node() {
    let cluster = cluster!(3, "--cpus", "2");
    let detached = "env -i setsid sleep 1240 </dev/null >/dev/null 2>&1 &";
    let script = format!(
        "{detached}\nonnode 2 sh -c '{detached}'\nonnode 3 sh -c '{detached}'\nssirun -H node2 sh -c '{detached}'\n\
         until [ -e $PBS_O_WORKDIR/end.$PBS_JOBID ]; do sleep 0.05; done"
    );
    cluster.ok(3, &detached.replace("1240", "1241"));
    submit(
        &cluster,
        "-l nodes=node2",
        &format!("onnode 3 sh -c '{}'; sleep 1000", detached.replace("1240", "1241")),
    );
    for state in ["completed", "cancelled", "failed"] {
        let id = submit(&cluster, "-l nodes=node1+node2", &script);
        wait_count(&cluster, "sleep 1240", 4);
        match state {
            "completed" => std::fs::write(cluster.dir.join(format!("end.{id}")), "").unwrap(),
            "cancelled" => drop(cluster.ok(2, &format!("ssi job kill {id}"))),
            _ => cluster.kill_node(1),
        }
        wait_for(&cluster, &id, state);
        wait_count(&cluster, "sleep 1240", 0);
        wait_count(&cluster, "sleep 1241", 2);
    }
}

#[test]
fn scripts_and_ranks_have_the_kill_delay_to_save_their_results() {
    let cluster = cluster!(3, "--cpus", "2");
    assert_contains(&cluster.ok(1, "ssi job config"), &["kill-delay: 10 s"]);
    cluster.ok(1, "ssi job config --kill-delay 60");
    // The script's SIGTERM handler takes 3.5 s: longer than ssirun's own grace period, and than its timeout for a silent agent.
    let saver = |name: &str| {
        format!(
            "trap \"sleep 3.5; echo saved > $PBS_O_WORKDIR/{name}; exit\" TERM; : > $PBS_O_WORKDIR/{name}; sleep 1242 & wait"
        )
    };
    let ranks =
        submit(&cluster, "-e ranks.err -l nodes=node3", &format!("ssirun sh -c '{}'; true", saver("rank")));
    let script = submit(&cluster, "-e script.err -l walltime=2", &saver("script"));
    wait_until("the rank runs", TIMEOUT, || cluster.sh(3, "localview pgrep -xf 'sleep 1242'").code == 0);
    cluster.ok(1, &format!("ssi job kill {ranks}"));
    wait_for(&cluster, &ranks, "cancelled");
    assert_contains(wait_for(&cluster, &script, "completed")["message"].as_str().unwrap(), &["time limit"]);
    assert_eq!(read(&cluster, "rank"), "saved\n");
    // On a starved machine the time limit may come before the script has set its trap.
    if is_long() || cluster.dir.join("script").exists() {
        assert_eq!(read(&cluster, "script"), "saved\n");
    }
    assert_contains(&read(&cluster, "script.err"), &["job killed: the job exceeded its time limit of 2 s"]);
    assert_contains(&read(&cluster, "ranks.err"), &["job killed: cancelled by ssi job kill"]);

    cluster.ok(1, "ssi job config --kill-delay 0");
    let stubborn =
        submit(&cluster, "-l walltime=1", "trap '' TERM; sleep 30; echo survived > $PBS_O_WORKDIR/late");
    assert_eq!(wait_for(&cluster, &stubborn, "completed")["exit_code"], 124);
    assert_eq!(read(&cluster, "late"), "");
}

#[test]
fn a_user_can_neither_leave_a_job_nor_draw_others_into_it() {
    if !rustix::process::geteuid().is_root() {
        return println!("skipped: only root has other users");
    }
    let cluster = cluster!(2, "--cpus", "2");
    let options = "-S /bin/bash -d /ssi -j oe -o /dev/null";
    let script = format!(
        "ulimit -R >limit; ulimit -R 1000000; echo sleep 1244 | ssi job submit {options} -\n\
         onnode 2 setsid -f sleep 1243 </dev/null >/dev/null 2>&1; until [ -e end ]; do sleep 0.05; done"
    );
    let id = cluster.ok(
        1,
        &format!("chmod 1777 /ssi; cd /; {OTHER_USER} ssi job submit {options} - <<'END'\n{script}\nEND"),
    );
    wait_count(&cluster, "sleep 1243", 1);
    cluster.ok(2, "ulimit -R $(cat /ssi/limit); setsid -f sleep 1244 </dev/null >/dev/null 2>&1");
    wait_count(&cluster, "sleep 1244", 2);
    cluster.ok(1, "touch /ssi/end");
    wait_for(&cluster, &id, "completed");
    wait_count(&cluster, "sleep 1243", 0);
    wait_count(&cluster, "sleep 1244", 2);
}

/// A cgroup of the version 1 freezer. Its frozen processes outlive SIGKILL, like those that hang in a driver.
struct Freezer(PathBuf);

impl Freezer {
    fn set(&self, state: &str) {
        std::fs::write(self.0.join("freezer.state"), state).unwrap();
    }
}

impl Drop for Freezer {
    fn drop(&mut self) {
        self.set("THAWED");
        let empty =
            "while ! rmdir $0; do xargs -r kill -KILL < $0/cgroup.procs; sleep 0.05; done 2>/dev/null";
        let _ = Command::new("timeout").args(["10", "sh", "-c", empty]).arg(&self.0).status();
    }
}

#[test]
fn a_job_keeps_its_cores_until_its_last_process_has_exited() {
    let cluster = cluster!(3, "--cpus", "1");
    let group = PathBuf::from(format!("/sys/fs/cgroup/freezer/ssi-test-{}", cluster.local_pid()));
    if std::fs::create_dir(&group).is_err() {
        return println!("skipped: needs root and the freezer of cgroup v1");
    }
    let freezer = Freezer(group);
    let script = format!(
        "onnode 2 setsid -f sh -c 'echo $$ > {}/cgroup.procs; exec sleep 1245' </dev/null >/dev/null 2>&1\n\
         until [ -e $PBS_O_WORKDIR/end.$PBS_JOBID ]; do sleep 0.05; done",
        freezer.0.display()
    );
    for state in ["completed", "failed"] {
        let id = submit(&cluster, "-l nodes=node3+node2", &script);
        wait_count(&cluster, "sleep 1245", 1);
        freezer.set("FROZEN");
        let next = submit(&cluster, "-l nodes=node2", "true");
        match state {
            "completed" => std::fs::write(cluster.dir.join(format!("end.{id}")), "").unwrap(),
            _ => cluster.kill_node(3),
        }
        wait_until("the job says why it stays", TIMEOUT, || {
            show(&cluster, &id)["message"] == "waiting for killed processes on node 2 to exit"
        });
        assert_eq!([&id, &next].map(|id| show(&cluster, id)["state"].clone()), ["running", "queued"]);
        freezer.set("THAWED");
        wait_for(&cluster, &id, state);
        wait_for(&cluster, &next, "completed");
    }
}
