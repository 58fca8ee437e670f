//! Job control in shells other than bash. Each handles groups, the terminal and vfork(2) differently, and a remote command must
//! be a job in all.

use ssi_tests::cluster;
use ssi_tests::running::{wait_count, wait_state};
use ssi_tests::terminal::{INTERRUPT, SUSPEND, Terminal};

/// The shell's name, its prompt syntax for the last status, and its command line.
const SHELLS: [(&str, &str, &[&str]); 3] = [
    ("dash", "$?", &["dash", "-i"]),
    ("busybox", "$?", &["busybox", "sh", "-i"]),
    // `+Z` turns off zsh's line editor, which would echo each key.
    ("zsh", "%?", &["zsh", "-f", "-i", "+Z"]),
];

#[test]
fn every_shell_controls_its_jobs_on_other_nodes() {
    let cluster = cluster!(2);
    for (name, status, command) in SHELLS {
        if cluster.sh(1, &format!("command -v {name}")).code != 0 {
            println!("skipped: {name} is not there");
            continue;
        }
        let mut shell = Terminal::shell(&cluster, 1, status, command);
        // ^Z before a member's exec blocks the shell, on one machine too, so wait until all members run.
        for (job, members) in [
            ("onnode 2 sleep 1021 | onnode 1 sleep 1022", &["sleep 1021", "sleep 1022"][..]),
            ("sh -c 'onnode 2 sleep 1023; exit $?'", &["sleep 1023"]),
            ("onnode 2 sleep 1020", &["sleep 1020"]),
        ] {
            let all = |states: &str| members.iter().for_each(|line| wait_state(&cluster, line, states));
            shell.line(job);
            all("S");
            shell.keys(SUSPEND);
            assert_eq!(shell.prompt().1, 148, "{name}: {job}: 128 + SIGTSTP");
            all("T");
            shell.line("fg");
            all("S");
            shell.keys(INTERRUPT);
            assert_eq!(shell.prompt().1, 130, "{name}: {job}: 128 + SIGINT");
        }
        shell.run("onnode 2 sleep 1024 &");
        wait_state(&cluster, "sleep 1024", "S");
        assert_eq!(shell.run("kill %1; wait $!").1, 143, "{name}: 128 + SIGTERM");
        assert_eq!(shell.run("onnode 2 sh -c 'exit 9' & wait $!").1, 9, "{name}");
        shell.run("onnode 2 sleep 1025 &");
        wait_state(&cluster, "sleep 1025", "S");
        // Do not wait for a prompt: busybox loses terminal output that coincides with SIGCHLD, on one machine too.
        shell.line("kill -STOP %1");
        wait_state(&cluster, "sleep 1025", "T");
        shell.line("jobs > /dev/shm/jobs; cat /dev/shm/jobs; /bin/echo $((6 * 7)) listed");
        assert!(shell.shows("42 listed").contains("onnode 2 sleep 1025"), "{name}");
        shell.line("bg");
        wait_state(&cluster, "sleep 1025", "S");
        shell.line("kill %1");
        wait_count(&cluster, "sleep 102.*", 0);
        shell.hang_up();
    }
}
