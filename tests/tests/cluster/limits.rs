//! The resource limits of an `ssi shell` session apply to everything that it starts, on every node.

use ssi_tests::{Cluster, CommandOutput, cluster, run};

/// Forks until a fork fails, and prints the number of children.
const GREEDY: &str = r#"import os, signal
children = []
try:
    while len(children) < 50:
        child = os.fork()
        if child == 0: signal.pause()
        children.append(child)
except OSError: pass
print(len(children))
for child in children: os.kill(child, 9)"#;

/// Two processes that spin for half a second. Prints their CPU use as a percentage of one core.
const BUSY: &str = r#"import os, time
begun, before = time.monotonic(), sum(os.times()[:4])
def spin():
    while time.monotonic() < begun + 0.5: pass
if os.fork() == 0:
    spin()
    os._exit(0)
spin()
os.wait()
print(int(100 * (sum(os.times()[:4]) - before) / (time.monotonic() - begun)))"#;

const HUNGRY: &str = "print(len(bytearray(200 << 20)))";

/// Runs a script in a session on node 1 with the limit flags `limit`.
fn session(cluster: &Cluster, limit: &str, script: &str) -> CommandOutput {
    let mut ssi = cluster.ssi();
    ssi.args(["shell", "--node", "1"]).args(limit.split(' ')).args(["--", "bash", "-c", script]);
    run(ssi)
}

#[test]
fn a_session_uses_no_more_than_it_may_on_any_node() {
    let cluster = cluster!(2);
    let known = session(&cluster, "--processes 9 --memory 100M --cpus 0.2", "true");
    if known.err.contains("control group") && !ssi_tests::has_cgroups(&["pids", "memory", "cpu"]) {
        println!("skipped: needs writable cgroups");
        return;
    }
    assert_eq!(known.code, 0, "{known:?}");
    for node in ["", "onnode 1", "onnode 2"] {
        let python = |program: &str| format!("{node} /usr/bin/python3 -c '{program}'; exit $?");
        let number = |limit: &str, program: &str| -> u32 {
            let ran = session(&cluster, limit, &python(program));
            ran.out.trim().parse().unwrap_or_else(|_| panic!("{node}: {limit}: {ran:?}"))
        };
        // The shell and python count too, and so does `onnode` if python runs on the shell's node.
        let children = number("--processes 9", GREEDY);
        assert!((6..=8).contains(&children), "{node}: {children}");
        assert_eq!(number("--processes 90", GREEDY), 50, "{node}");
        let percent = number("--cpus 0.2", BUSY);
        assert!(percent < 40, "{node}: {percent} % of a core");
        let killed = session(&cluster, "--memory 100M", &python(HUNGRY));
        assert!(killed.code == 137 && killed.out.is_empty(), "{node}: {killed:?}");
        assert_eq!(number("--memory 1G", HUNGRY), 200 << 20, "{node}");
    }
    // All of the session's processes on a node count together, whichever command started them.
    let ten = "for i in $(seq 10); do sleep 1040 > /dev/null 2>&1 & done";
    let more = format!(
        "onnode 2 bash -c '{ten}'; onnode 2 /usr/bin/python3 -c '{GREEDY}'; onnode 2 pkill -fx 'sleep 1040'"
    );
    let more = session(&cluster, "--processes 20", &more);
    assert!(more.out.trim().parse().is_ok_and(|children: u32| (7..=9).contains(&children)), "{more:?}");
}
