//! Job control: an interactive bash on node 1, unmodified, whose jobs run on several nodes.

use ssi_tests::running::{wait_count, wait_state};
use ssi_tests::terminal::{END, INTERRUPT, SUSPEND, Terminal};
use ssi_tests::{Cluster, cluster, wait_until};
use std::time::Duration;

const WAIT_LIMIT: Duration = Duration::from_secs(30);

#[test]
fn a_pipeline_over_three_nodes_obeys_the_keys_and_the_shell() {
    let cluster = cluster!(3);
    let mut bash = Terminal::bash(&cluster, 1);
    let pipeline = "onnode 1 sleep 1001 | onnode 2 sleep 1002 | onnode 3 sleep 1003";
    let members = ["sleep 1001", "sleep 1002", "sleep 1003"];
    let all = |states: &str| members.iter().for_each(|line| wait_state(&cluster, line, states));
    bash.line(pipeline);
    all("S");
    bash.keys(SUSPEND);
    bash.shows("Stopped");
    assert_eq!(bash.prompt().1, 148, "128 + SIGTSTP");
    all("T");
    assert!(bash.run("jobs").0.contains("Stopped"));
    bash.run("bg");
    all("S");
    assert!(bash.run("jobs").0.contains("Running"));
    bash.line("fg");
    // Until bash has given the job the terminal, ^Z would go to bash itself.
    wait_until("the job has the terminal", WAIT_LIMIT, || {
        let ids = cluster.ok(1, "ps -C bash -o pid=,tpgid=");
        ids.split_whitespace().next() != ids.split_whitespace().last()
    });
    bash.keys(SUSPEND);
    bash.shows("Stopped");
    bash.prompt();
    all("T");
    bash.line("fg");
    bash.shows("sleep 1003");
    all("S");
    bash.keys(INTERRUPT);
    assert_eq!(bash.prompt().1, 130, "128 + SIGINT");
    members.iter().for_each(|line| wait_count(&cluster, line, 0));
    bash.run(&format!("{pipeline} &"));
    all("S");
    // Kill and wait in one line, because bash forgets an ended job at its next prompt.
    assert_eq!(bash.run("kill %1; wait %1").1, 143, "128 + SIGTERM");
    members.iter().for_each(|line| wait_count(&cluster, line, 0));
}

/// Checks that ^Z, fg and ^C act on all of `job`, which runs `sleeper` on node 2 and would then print `never`.
fn obeys_the_keys(cluster: &Cluster, bash: &mut Terminal, job: &str, sleeper: &str) {
    bash.line(job);
    wait_state(cluster, sleeper, "S");
    bash.keys(SUSPEND);
    bash.shows("Stopped");
    bash.prompt();
    wait_state(cluster, sleeper, "T");
    bash.line("fg");
    bash.shows(job.split_once(sleeper).expect("the job runs it").0);
    bash.shows("never");
    wait_state(cluster, sleeper, "S");
    bash.keys(INTERRUPT);
    let (shown, status) = bash.prompt();
    assert!(!shown.contains("never") && status == 130, "{status} {shown}");
    wait_count(cluster, sleeper, 0);
}

#[test]
fn what_a_remote_command_forks_belongs_to_its_job() {
    let cluster = cluster!(3);
    let mut bash = Terminal::bash(&cluster, 1);
    // A remote command alone, which gets the terminal, and one in a pipeline, which does not.
    for job in ["onnode 2 sh -c 'sleep 1004; echo never'", "onnode 2 sh -c 'sleep 1004; echo never' | cat"] {
        obeys_the_keys(&cluster, &mut bash, job, "sleep 1004");
    }
}

#[test]
fn the_script_around_a_remote_command_obeys_the_keys() {
    let cluster = cluster!(2);
    let mut bash = Terminal::bash(&cluster, 1);
    for script in ["bash -c 'onnode 2 sleep 1006; echo never'", "( onnode 2 sleep 1006; echo never )"] {
        obeys_the_keys(&cluster, &mut bash, script, "sleep 1006");
    }
}

/// A local script gets the SIGINT of ^C however its remote command handles it, and the command gets it once.
#[test]
fn a_script_that_catches_the_key_hears_of_it_too() {
    let cluster = cluster!(2);
    let mut bash = Terminal::bash(&cluster, 1);
    let counts = cluster.dir.join("counts");
    let count = "n=0; trap 'n=$((n+1))' INT; echo ready
        until [ $n -gt 0 ]; do sleep 0.1; done; sleep 0.5; exit $((n+2))";
    std::fs::write(&counts, count).unwrap();
    let counts = counts.display();
    bash.line(&format!("bash -c 'trap \"echo tidied; exit 5\" INT; onnode 2 sh {counts}; echo never'"));
    bash.shows("never");
    bash.shows("ready");
    bash.keys(INTERRUPT);
    let (shown, status) = bash.prompt();
    assert!(shown.contains("tidied") && !shown.contains("never") && status == 5, "{status} {shown}");
    bash.line(&format!("bash -c 'onnode 2 sh {counts}; echo ended with $?'"));
    bash.shows("ready");
    bash.keys(INTERRUPT);
    bash.shows("ended with 3");
    bash.prompt();
    // A ^C that a remote interactive shell handles does not reach the local script.
    bash.line("sh -c \"PS1='inner<>' onnode 2 bash --norc --noprofile --noediting -i; echo ended\"");
    bash.shows("\ninner<>");
    bash.keys(INTERRUPT);
    bash.shows("\ninner<>");
    bash.line("exit 0");
    bash.shows("ended");
    assert_eq!(bash.prompt().1, 0);
}

#[test]
fn a_command_with_a_part_of_the_terminal_is_in_the_group_of_its_script() {
    let cluster = cluster!(2);
    let mut bash = Terminal::bash(&cluster, 1);
    let look = "import os, sys; print(os.getpgid(int(sys.argv[1])) == os.getpgid(0))";
    let script = cluster.dir.join("look");
    std::fs::write(&script, format!("onnode 2 sleep 1009 > /dev/null &\npython3 -c '{look}' $!; kill $!"))
        .unwrap();
    assert_eq!(bash.run(&format!("sh {}", script.display())), ("True".into(), 0));
}

#[test]
fn nohup_keeps_a_command_of_another_node_too() {
    let cluster = cluster!(2);
    let mut bash = Terminal::bash(&cluster, 1);
    assert_eq!(bash.run("cd /ssi; nohup onnode 2 sh -c 'cat; exit 4' 2> /dev/null").1, 4);
}

#[test]
fn a_terminal_is_set_there_as_it_is_here() {
    let cluster = cluster!(2);
    let mut bash = Terminal::bash(&cluster, 1);
    // Check the terminal's modes with the terminal as all of a command's streams, and as only some, where another pipeline member may
    // have set raw mode.
    for (modes, commands) in [
        ("-icanon min 3 time 7", &["onnode 2 stty -a"][..]),
        ("-echo intr ^G -onlcr", &["onnode 2 stty -a", "onnode 2 stty -a | cat"]),
    ] {
        let (shown, _) = bash.run(&format!("stty {modes}; stty -a; {}; stty sane", commands.join("; ")));
        let lines: Vec<&str> = shown.lines().map(str::trim).collect();
        let (here, there) = lines.split_at(lines.len() / (1 + commands.len()));
        assert!(here.len() > 3 && there == here.repeat(commands.len()), "{modes}: {shown}");
    }
}

#[test]
fn the_jobs_of_a_terminal_are_listed_with_it_and_no_others() {
    let cluster = cluster!(2);
    // This command gets the first pseudo-terminal of node 2, which has the same name as the shell's on node 1.
    let there = Terminal::start(&cluster, 2, &["sleep", "1008"]);
    let mut bash = Terminal::bash(&cluster, 1);
    bash.run("onnode 2 sleep 1007 &");
    wait_state(&cluster, "sleep 1007", "S");
    for list in ["ps -o args", "ps -o args -t $(tty)", "pgrep -a -t $(tty | cut -c 6-)"] {
        let (shown, _) = bash.run(list);
        assert!(shown.contains("sleep 1007") && !shown.contains("sleep 1008"), "{list}: {shown}");
    }
    there.keys(INTERRUPT);
    bash.run("kill $!");
}

#[test]
fn only_the_foreground_reads_the_terminal() {
    let cluster = cluster!(2);
    let mut bash = Terminal::bash(&cluster, 1);
    bash.run("onnode 2 cat &");
    wait_state(&cluster, "cat", "T");
    wait_until("the shell is told", WAIT_LIMIT, || bash.run("jobs -l").0.contains("Stopped (tty input)"));
    bash.line("fg");
    bash.shows("cat");
    bash.line("typed once");
    bash.shows("typed once");
    bash.shows("typed once");
    bash.keys(END);
    assert_eq!(bash.prompt().1, 0);
    // A background writer is stopped only with `stty tostop`.
    let (shown, _) = bash.run("onnode 2 echo from behind & wait");
    assert!(shown.contains("from behind"), "{shown}");
    bash.run("stty tostop; onnode 2 echo held back &");
    wait_until("the shell is told", WAIT_LIMIT, || bash.run("jobs -l").0.contains("Stopped (tty output)"));
    bash.line("fg");
    bash.shows("held back");
    bash.shows("held back");
    assert_eq!(bash.prompt().1, 0);
}

#[test]
fn what_a_command_has_left_behind_still_writes_on_the_terminal() {
    let cluster = cluster!(2);
    let mut bash = Terminal::bash(&cluster, 1);
    let go = cluster.dir.join("go");
    let wait = format!("until rm {} 2> /dev/null; do sleep 0.05; done", go.display());
    let late = format!("onnode 2 sh -c '({wait}; echo late > /dev/tty) & echo early; exit 3'");
    let (shown, status) = bash.run(&late);
    assert!(shown.contains("early") && status == 3, "{status} {shown}");
    // Other remote commands start and end meanwhile.
    assert!(bash.run("onnode 2 echo other").0.contains("other"));
    std::fs::write(&go, "").unwrap();
    bash.shows("late\r\n");
    bash.line(&format!("{late} 2>&1 | cat"));
    bash.shows("\nearly");
    std::fs::write(&go, "").unwrap();
    bash.shows("late\r\n");
    // The shell's prompt may come before or after the background output, so wait for a new command's result instead.
    bash.line("echo $((6 * 7))");
    bash.shows("42");
    bash.prompt();
    // One local process relays the late output, however many commands have run.
    bash.run("onnode 2 sh -c 'sleep 1012 &'");
    (0..5).for_each(|_| drop(bash.run("onnode 2 echo other")));
    wait_count(&cluster, "onnode 2 .*", 1);
    wait_count(&cluster, "sleep 1012", 1);
    bash.run("kill $(pgrep -x sleep)");
    wait_count(&cluster, "onnode 2 .*", 0);
    bash.run("onnode 2 sh -c 'sleep 1013 & while echo tick; do sleep 0.2; done &'");
    bash.shows("tick");
    bash.shows("tick");
    bash.hang_up();
    for k in [1, 2] {
        let nobody = || cluster.sh(k, "pgrep 'onnode|sh'").code == 1;
        wait_until("the end of who cannot write any more", WAIT_LIMIT, nobody);
    }
}

#[test]
fn a_shell_on_another_node_has_jobs_of_its_own() {
    let cluster = cluster!(2);
    let mut bash = Terminal::bash(&cluster, 1);
    bash.line("PS1='inner<$?>' onnode 2 bash --norc --noprofile --noediting -i");
    bash.shows("inner<0>");
    bash.line("sleep 1006");
    wait_state(&cluster, "sleep 1006", "S");
    bash.keys(SUSPEND);
    bash.shows("Stopped");
    bash.shows("inner<148>");
    wait_state(&cluster, "sleep 1006", "T");
    bash.line("fg");
    wait_state(&cluster, "sleep 1006", "S");
    bash.keys(INTERRUPT);
    bash.shows("inner<130>");
    bash.line("suspend -f");
    bash.shows("Stopped");
    bash.prompt();
    bash.line("fg");
    bash.shows("inner<");
    bash.line("exit 9");
    assert_eq!(bash.prompt().1, 9);
}

#[test]
fn a_full_screen_program_of_another_node_fills_the_terminal() {
    let cluster = cluster!(2);
    let mut bash = Terminal::bash(&cluster, 1);
    let name = format!("{}-end", "long".repeat(20));
    bash.run(&format!("(exec -a {name} sleep 1000) &"));
    wait_count(&cluster, &format!("{name} 1000"), 1);
    bash.line("HOME=/nowhere onnode 2 htop -C -p $!");
    bash.shows("longlong");
    // The end of the long command line appears only on a wider screen.
    assert!(!bash.shows("F10").contains("-end"));
    bash.resize(30, 200);
    bash.shows("-end");
    bash.keys("q");
    assert_eq!(bash.prompt().1, 0);
    bash.line("onnode 2 vim -u NONE -c 'set noswapfile' /ssi/written");
    bash.shows("/ssi/written");
    bash.keys("iby hand\u{1b}:wq\r");
    assert_eq!(bash.prompt().1, 0);
    let (written, _) = bash.run("cat /ssi/written; kill %1");
    assert!(written.starts_with("by hand"), "{written}");
}

#[test]
fn the_terminal_has_its_size_on_every_node_and_takes_all_with_it() {
    let cluster = cluster!(2);
    let mut bash = Terminal::bash(&cluster, 1);
    bash.line("onnode 2 bash --norc -c 'trap \"stty size\" WINCH; stty size; while :; do sleep 0.05; done'");
    bash.shows("24 80");
    bash.resize(33, 99);
    bash.shows("33 99");
    bash.keys(SUSPEND);
    bash.shows("Stopped");
    bash.prompt();
    bash.run("onnode 2 sleep 1005 &");
    wait_state(&cluster, "sleep 1005", "S");
    bash.hang_up();
    wait_count(&cluster, "sleep 1005", 0);
    wait_count(&cluster, "bash --norc -c.*", 0);
}

/// The job gets no SIGHUP, because its shell exits before the terminal closes.
#[test]
fn what_runs_in_the_background_outlives_its_shell() {
    let cluster = cluster!(2);
    for command in ["sleep 1014", "onnode 2 sleep 1015"] {
        let mut bash = Terminal::bash(&cluster, 1);
        bash.run(&format!("{command} &"));
        ssi_tests::running::wait_count(&cluster, command.trim_start_matches("onnode 2 "), 1);
        bash.exit();
    }
    // The client checks its terminal twice a second.
    let incarnations = "for i in $(seq 12); do sleep 0.1; kill -0 $(pgrep -fx 'sleep 101[45]') || exit 1; done; pkill -fx 'sleep 101[45]'";
    cluster.ok(1, incarnations);
}

/// Of two stops separated only by SIGCONT, the kernel reports just the last.
#[test]
fn a_command_that_stops_itself_again_stops_again() {
    let cluster = cluster!(2);
    let mut bash = Terminal::bash(&cluster, 1);
    bash.line("onnode 2 sh -c 'kill -STOP $$; kill -STOP $$; kill -STOP $$; exit 9'");
    for _ in 0..3 {
        assert_eq!(bash.prompt().1, 147, "128 + SIGSTOP");
        bash.line("fg");
    }
    assert_eq!(bash.prompt().1, 9);
}

/// A debugger's own message for a remote process is "Object is remote" at best, so SSI adds a hint.
#[test]
fn a_debugger_is_told_what_gets_it_to_its_process() {
    const SEIZE: &str =
        "import ctypes, sys; sys.exit(-ctypes.CDLL(None).ptrace(0x4206, int(sys.argv[1]), 0, 0))";
    let cluster = cluster!(2);
    let mut bash = Terminal::bash(&cluster, 1);
    bash.run("onnode 2 sleep 1004 &");
    wait_state(&cluster, "sleep 1004", "S");
    let (told, status) = bash.run(&format!("python3 -c '{SEIZE}' $!"));
    assert!(status == 1 && told.contains("runs on 2") && told.contains("onnode -P "), "{status}: {told}");
    assert!(bash.run("onnode -P $! cat /proc/$!/comm").0.contains("sleep"));
    bash.run("kill $!");
}
