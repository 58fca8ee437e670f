//! `qsub -I`.

use super::{assert_contains, show, submit, wait_for};
use ssi_tests::running::wait_count;
use ssi_tests::terminal::{INTERRUPT, Terminal};
use ssi_tests::{cluster, wait_until};

#[test]
fn an_interactive_job_is_a_shell_that_ends_with_its_terminal() {
    let cluster = cluster!(3, "--cpus", "1");
    let mut terminal = Terminal::bash(&cluster, 1);
    terminal.line("ssi pbs qsub -I -S /bin/sh -l nodes=node2+node3");
    terminal.shows("job 1.ssi ready");
    terminal.line("echo $PBS_ENVIRONMENT $(test -t 0 && hostname) $(ssirun hostname </dev/null | sort)");
    terminal.shows("PBS_INTERACTIVE node2 node2 node3");
    terminal.line("onnode 3 setsid sleep 1260 </dev/null >/dev/null 2>&1 &");
    wait_count(&cluster, "sleep 1260", 1);
    terminal.line("exit 5");
    assert_eq!(terminal.prompt().1, 5);
    assert_eq!(wait_for(&cluster, "1", "completed")["exit_code"], 5);
    wait_count(&cluster, "sleep 1260", 0);

    let blocker = submit(&cluster, "-l nodes=node3", "sleep 1000");
    wait_for(&cluster, &blocker, "running");
    terminal.line("ssi pbs qsub -I -l nodes=node3");
    terminal.shows("waiting for job 3.ssi");
    terminal.keys(INTERRUPT);
    terminal.prompt();
    wait_for(&cluster, "3", "cancelled");

    terminal.line("ssi pbs qsub -I -S /bin/sh -l nodes=node2");
    terminal.shows("job 4.ssi ready");
    // The hang-up often comes before the shell has started.
    std::thread::scope(|scope| {
        scope.spawn(|| {
            wait_until("the job has ended", crate::launch::TIMEOUT, || {
                show(&cluster, "4")["cause"].is_string()
            })
        });
        terminal.hang_up();
    });

    let qsub = "ssi pbs qsub -I -- sh -c ': > /ssi/ready; exec sleep 1262' </dev/null >/dev/null 2>&1";
    cluster.ok(1, &format!("{qsub} & until [ -e /ssi/ready ]; do sleep 0.05; done; kill -KILL $!"));
    assert_eq!(wait_for(&cluster, "5", "cancelled")["cause"], "cancelled");

    assert_eq!(cluster.sh(1, "ssi pbs qsub -I -- sh -c 'exit 129' </dev/null").code, 129);
    assert_eq!(wait_for(&cluster, "6", "completed")["exit_code"], 129);
}

#[test]
fn a_job_whose_qsub_ends_before_it_starts_the_shell_is_cancelled_at_once() {
    let cluster = cluster!(2);
    let blocker = submit(&cluster, "-l nodes=2 -n", "sleep 1000");
    wait_for(&cluster, &blocker, "running");
    // Without its working directory, qsub fails between entering the job and starting the shell.
    let qsub = "mkdir /ssi/gone; cd /ssi/gone; ssi pbs qsub -I -- true </dev/null & cd /";
    let queued = "until ssi job show 2; do sleep 0.05; done";
    let ended = cluster.sh(1, &format!("{qsub}; {queued}; rmdir /ssi/gone; ssi job kill {blocker}; wait $!"));
    assert_contains(&ended.err, &["job 2.ssi ready", "directory was deleted"]);
    // The job's script would give up by itself after a minute, with 129.
    assert_ne!(wait_for(&cluster, "2", "cancelled")["exit_code"], 129);
}
