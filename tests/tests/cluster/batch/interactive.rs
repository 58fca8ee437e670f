//! `qsub -I`.

use super::{show, submit, wait_for};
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
    terminal.hang_up();
    wait_until("the job has ended", crate::launch::TIMEOUT, || show(&cluster, "4")["cause"].is_string());

    let qsub = "ssi pbs qsub -I -- sh -c ': > /ssi/ready; exec sleep 1262' </dev/null >/dev/null 2>&1";
    cluster.ok(1, &format!("{qsub} & until [ -e /ssi/ready ]; do sleep 0.05; done; kill -KILL $!"));
    assert_eq!(wait_for(&cluster, "5", "cancelled")["cause"], "cancelled");

    assert_eq!(cluster.sh(1, "ssi pbs qsub -I -- sh -c 'exit 129' </dev/null").code, 129);
    assert_eq!(wait_for(&cluster, "6", "completed")["exit_code"], 129);
}
