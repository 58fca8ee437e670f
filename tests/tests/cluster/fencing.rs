//! Fencing of nodes that are partitioned, hung or dead, and its record in the cluster table.
//!
//! A real watchdog would reset the machine, so a plain file stands in for it and records the keepalives.

use admin::wire::NodeState;
use rustix::process::Signal;
use ssi_tests::faults::{NetworkNamespace, signal};
use ssi_tests::views::{ViewWatcher, is};
use ssi_tests::{Cluster, cluster, kill, run, scaled, time_limit, wait_until};
use std::io::Write;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant, SystemTime};

const SECOND: Duration = Duration::from_secs(1);
/// Generous, for a busy machine. Latencies are checked separately.
const WAIT_LIMIT: Duration = Duration::from_secs(20);
/// The watchdog's timeout in these tests.
const TIMEOUT: Duration = SECOND.saturating_mul(2);
/// The grace period without a lease in these tests.
const GAP: Duration = SECOND;

/// Kills node `k`, appends to its configuration, restarts it, and waits until node `asked` sees it UP.
fn configure(cluster: &Cluster, asked: u32, k: u32, text: &str) -> NetworkNamespace {
    let network = cluster.network(k);
    let before = cluster.life(asked, k);
    cluster.kill_node(k);
    wait_until("all of it has ended", WAIT_LIMIT, || cluster.pids(k).is_empty());
    let file = std::fs::File::options().append(true).open(cluster.node_dir(k).join("node.toml"));
    file.unwrap().write_all(text.as_bytes()).unwrap();
    cluster.start_node(&network);
    wait_until("it is UP again", WAIT_LIMIT, || {
        cluster.life(asked, k) > before && cluster.state(asked, k) == "UP"
    });
    // Other nodes see the node UP shortly before it gets its first lease. Until then it runs nothing, so a lost lease would have no effect.
    wait_until("it may serve", WAIT_LIMIT, || lease_ms(cluster, k) > 0);
    network
}

/// The time left of node `k`'s lease, as it reports it.
fn lease_ms(cluster: &Cluster, k: u32) -> u64 {
    let mut ssi = cluster.ssi_on(k);
    ssi.args(["cluster", "status", "--json"]);
    let status: serde_json::Value = serde_json::from_str(&run(ssi).out).unwrap_or_default();
    status["lease_ms"].as_u64().unwrap_or(0)
}

/// A file that stands in for a watchdog device.
struct FakeWatchdog(PathBuf);

impl FakeWatchdog {
    /// Configures a fake watchdog on node `k`, with the grace period `gap`.
    fn on(cluster: &Cluster, asked: u32, k: u32, gap: Duration) -> FakeWatchdog {
        let path = cluster.dir.join("watchdog");
        std::fs::write(&path, "").unwrap();
        let (device, timeout, gap) = (path.display(), TIMEOUT.as_secs(), gap.as_secs());
        let text = format!(
            "\n[watchdog]\ndevice = '{device}'\ntimeout_s = {timeout}\ngap_s = {gap}\nassume_reliable = true\n"
        );
        configure(cluster, asked, k, &text);
        FakeWatchdog(path)
    }

    fn fed(&self) -> String {
        std::fs::read_to_string(&self.0).unwrap()
    }

    /// Waits for `times` more keepalives.
    fn wait(&self, times: usize) {
        let before = self.fed().len();
        wait_until("the watchdog is fed", WAIT_LIMIT, || self.fed().len() >= before + times);
    }
}

/// Resumes these paused processes on drop.
struct ResumeOnDrop(Vec<i32>);

impl Drop for ResumeOnDrop {
    fn drop(&mut self) {
        signal(&self.0, Signal::CONT);
    }
}

/// The row of node `k` in the table of node `asked`.
fn row(cluster: &Cluster, asked: u32, k: u32) -> serde_json::Value {
    let mut ssi = cluster.ssi_on(asked);
    ssi.args(["nodes", "--json"]);
    let table: serde_json::Value = serde_json::from_str(&run(ssi).out).unwrap();
    table["nodes"].as_array().unwrap().iter().find(|row| row["id"] == k).unwrap().clone()
}

/// When the master last proposed that node `k` is in `state`, in milliseconds since the epoch.
pub fn proposed_ms(cluster: &Cluster, asked: u32, k: u32, state: &str) -> u64 {
    let mut ssi = cluster.ssi_on(asked);
    ssi.args(["transitions", "--json", "-n", "100"]);
    let steps: serde_json::Value = serde_json::from_str(&run(ssi).out).unwrap();
    let is_it = |step: &&serde_json::Value| step["node"] == k && step["to"] == state;
    steps.as_array().unwrap().iter().rfind(is_it).unwrap()["at_ms"].as_u64().unwrap()
}

/// The lines of `ssi transitions` about fencing.
fn fencing_lines(cluster: &Cluster, asked: u32) -> Vec<String> {
    let mut ssi = cluster.ssi_on(asked);
    ssi.args(["transitions", "-n", "100"]);
    run(ssi).out.lines().filter(|line| line.contains("FENCED")).map(str::to_owned).collect()
}

#[test]
fn a_watchdog_is_fed_over_restarts_of_daemons_and_stood_down_by_an_orderly_stop() {
    let cluster = cluster!(3);
    let watchdog = FakeWatchdog::on(&cluster, 1, 3, 60 * SECOND);
    let incarnation = cluster.life(1, 3);
    assert_eq!(row(&cluster, 1, 3)["harmless_ms"], 62_000, "all know how long it may be dangerous");
    watchdog.wait(2);
    // Repeated stalls shorter than the watchdog's grace period neither reset the machine nor kill any process.
    for _ in 0..scaled(1, 3) {
        cluster.process(3, "ssid").into_iter().for_each(kill);
        watchdog.wait(3);
        cluster.wait_state(1, 3, "UP", WAIT_LIMIT);
    }
    assert_eq!(cluster.life(1, 3), incarnation, "the same life");
    assert!(watchdog.fed().bytes().all(|byte| byte == b'.'));
    let mut stop = cluster.ssi();
    stop.args(["node", "stop", "--dir"]).arg(cluster.node_dir(3));
    let stopped = run(stop);
    assert_eq!(stopped.code, 0, "{}", stopped.err);
    assert!(watchdog.fed().ends_with('V') && watchdog.fed().matches('V').count() == 1, "{}", watchdog.fed());
    // Node 3 left in an orderly way, so it need not be fenced.
    cluster.wait_state(1, 3, "DOWN", WAIT_LIMIT);
}

#[test]
fn a_node_that_is_cut_off_ends_its_life_by_itself_before_anybody_calls_it_fenced() {
    let cluster = cluster!(3, "--no-shm");
    let watchdog = FakeWatchdog::on(&cluster, 1, 3, GAP);
    let before = cluster.life(1, 3);
    let supervisor = cluster.process(3, "ssi-init");
    let mut watch = ViewWatcher::on(&cluster, [1, 2], WAIT_LIMIT);
    let cut = Instant::now();
    cluster.set_link(3, false);
    // The last time at which init was seen running.
    let mut ended_ms = 0;
    wait_until("its view has ended", WAIT_LIMIT, || {
        let now_ms = SystemTime::UNIX_EPOCH.elapsed().unwrap().as_millis() as u64;
        let runs = cluster.process(3, "ssi-init") == supervisor;
        ended_ms = if runs { now_ms } else { ended_ms };
        !runs
    });
    let ended = cut.elapsed();
    println!("its view has ended after {ended:?}");
    assert!(ended > GAP, "a gap is forgiven: {ended:?}");
    assert!(ended < GAP + time_limit(SECOND + SECOND / 2), "{ended:?}");
    // Node 3's next incarnation serves nothing yet, so the watchdog is fed again.
    watchdog.wait(2);
    watch.wait("node 3 is FENCED", WAIT_LIMIT, |view| is(view, 3, NodeState::Fenced));
    let result = row(&cluster, 1, 3)["fencing"].clone();
    assert!(ended_ms < proposed_ms(&cluster, 1, 3, "FENCED"), "it was FENCED while it still ran");
    assert_eq!((&result["by"], &result["done"]), (&"watchdog".into(), &true.into()), "{result}");
    assert_eq!(result["incarnation"], before);
    cluster.set_link(3, true);
    wait_until("node 3 is UP in a later life", WAIT_LIMIT, || {
        cluster.life(1, 3) > before && cluster.state(1, 3) == "UP"
    });
    assert!(watchdog.fed().bytes().all(|byte| byte == b'.'), "the machine was never stood down");
}

#[test]
fn a_node_that_hangs_as_a_whole_is_not_fed_and_fenced_when_its_watchdog_has_surely_acted() {
    let cluster = cluster!(3, "--no-shm");
    let watchdog = FakeWatchdog::on(&cluster, 1, 3, GAP);
    let before = cluster.life(1, 3);
    let mut watch = ViewWatcher::on(&cluster, [1], WAIT_LIMIT);
    let all = cluster.pids(3);
    let daemons: Vec<i32> =
        ["ssi-init", "ssid", "ssid-data"].iter().flat_map(|name| cluster.process(3, name)).collect();
    let paused = ResumeOnDrop(all.clone());
    let stop = || signal(&all, Signal::STOP);
    watch.time("node 3 is DOWN", WAIT_LIMIT, stop, |view| is(view, 3, NodeState::Down));
    let fed = watchdog.fed().len();
    watch.wait("node 3 is FENCED", WAIT_LIMIT, |view| is(view, 3, NodeState::Fenced));
    let took =
        Duration::from_millis(proposed_ms(&cluster, 1, 3, "FENCED") - proposed_ms(&cluster, 1, 3, "DOWN"));
    println!("FENCED {took:?} after DOWN");
    let surely = (TIMEOUT + GAP) * 5 / 4 + SECOND;
    assert!(took > surely - SECOND / 10, "{took:?}: the stamps are those of the last tick");
    assert!(took < surely + time_limit(2 * SECOND), "{took:?}");
    assert_eq!(watchdog.fed().len(), fed, "by now a device would have reset it");
    assert_eq!(row(&cluster, 1, 3)["fencing"]["by"], "watchdog");
    wait_until("node 2 lists the transition", WAIT_LIMIT, || {
        fencing_lines(&cluster, 2)
            .iter()
            .any(|line| line.contains("DOWN -> FENCED") && line.contains("watchdog"))
    });
    // No real watchdog has reset node 3, so it resumes, finds that it missed its keepalives, and kills its processes.
    drop(paused);
    wait_until("node 3 is UP in a later life", WAIT_LIMIT, || {
        cluster.life(1, 3) > before && cluster.state(1, 3) == "UP"
    });
    wait_until("nothing of the old life runs on", WAIT_LIMIT, || {
        !cluster.pids(3).iter().any(|pid| daemons.contains(pid))
    });
}

#[test]
fn a_mount_stands_still_before_its_node_is_declared_down_though_its_server_is_next_to_it() {
    let cluster = cluster!(3, "--no-shm");
    let (log, mut watch) = (cluster.dir.join("made"), ViewWatcher::on(&cluster, [2, 3], WAIT_LIMIT));
    // Node 1 has the metadata server, so mkdir needs no network. The timestamp is taken before each call, so that a starved
    // shell cannot make the call look late.
    let script = format!(
        "n=0; while t=$(date +%s%3N); mkdir /ssi/d$n; do echo $t >> {}; n=$((n+1)); sleep 0.01; done",
        log.display()
    );
    let mut maker = cluster.command(1, &["bash", "-c", &script]).spawn().unwrap();
    let made = || std::fs::read_to_string(&log).unwrap_or_default();
    wait_until("names are made", WAIT_LIMIT, || made().lines().count() > 5);
    let before = made().lines().count();
    watch.time(
        "node 1 is DOWN",
        WAIT_LIMIT,
        || cluster.set_link(1, false),
        |view| is(view, 1, NodeState::Down),
    );
    let proposed = proposed_ms(&cluster, 2, 1, "DOWN");
    cluster.set_link(1, true);
    // Node 1 learns that it was declared DOWN and ends its node view, including the script.
    maker.wait().unwrap();
    let last: u64 = made().lines().last().unwrap().parse().unwrap();
    println!(
        "{} names, {before} before the cut; the last {} ms before DOWN was proposed",
        made().lines().count(),
        proposed.saturating_sub(last)
    );
    assert!(last < proposed, "made {} ms after DOWN was proposed", last - proposed);
}

/// A fence agent that records its input, and fails while the file `broken` exists next to it.
fn agent(dir: &Path) -> PathBuf {
    let path = dir.join("fence_test");
    let text = "#!/bin/sh\ncd \"$(dirname \"$0\")\"\ncat > request.new && mv request.new request\n\
                [ -e broken ] && { echo 'the switch does not answer' >&2; exit 3; }\nexit 0\n";
    std::fs::write(&path, text).unwrap();
    std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o755)).unwrap();
    std::fs::write(dir.join("broken"), "").unwrap();
    path
}

#[test]
fn a_fencing_that_fails_and_then_succeeds_is_in_the_table_with_agent_time_and_exit_code() {
    let cluster = cluster!(3);
    let agent = agent(&cluster.dir);
    let text = format!(
        "\n[[fence]]\nnode = 'node3'\nagent = '{}'\nretries = 0\nparameters = {{ ip = '10.9.0.1', plug = '7' }}\n",
        agent.display()
    );
    // Configure the fence device on nodes 1 and 2, since either may be master.
    configure(&cluster, 2, 1, &text);
    configure(&cluster, 1, 2, &text);
    let network = cluster.network(3);
    let incarnation = cluster.life(1, 3);
    cluster.kill_node(3);
    let failed = |asked| row(&cluster, asked, 3)["fencing"]["done"] == false;
    wait_until("all know that fencing has failed", WAIT_LIMIT, || failed(1) && failed(2));
    let result = row(&cluster, 2, 3)["fencing"].clone();
    assert_eq!(result["status"], 3);
    assert_eq!(result["by"], agent.display().to_string());
    assert!(result["said"].as_str().unwrap().contains("the switch does not answer"), "{result}");
    assert_eq!(cluster.state(1, 3), "DOWN", "it is not FENCED");
    let lines = fencing_lines(&cluster, 1);
    assert!(
        lines.iter().any(|line| line.contains("not fenced") && line.contains("exit code 3")),
        "{lines:?}"
    );
    let request = std::fs::read_to_string(cluster.dir.join("request")).unwrap();
    assert_eq!(request, "ip=10.9.0.1\nplug=7\nnodename=node3\naction=reboot\n");
    std::fs::remove_file(cluster.dir.join("broken")).unwrap();
    for asked in [1, 2] {
        cluster.wait_state(asked, 3, "FENCED", WAIT_LIMIT);
    }
    let result = row(&cluster, 1, 3)["fencing"].clone();
    assert_eq!(
        (&result["done"], &result["status"], &result["incarnation"]),
        (&true.into(), &0.into(), &incarnation.into())
    );
    assert!(result["at_ms"].as_u64().unwrap() > incarnation, "lives are numbered by the clock too");
    let lines = fencing_lines(&cluster, 1);
    assert!(
        lines.iter().any(|line| line.contains("DOWN -> FENCED") && line.contains("exit code 0")),
        "{lines:?}"
    );
    cluster.start_node(&network);
    wait_until("node 3 is UP in a later life", WAIT_LIMIT, || {
        cluster.life(1, 3) > incarnation && cluster.state(1, 3) == "UP"
    });
}

/// Debian's `fence_dummy`, unpacked below cargo's target directory. Its power switch is a file.
fn stock_agent(dir: &Path) -> Option<PathBuf> {
    let root = ssi_tests::unpacked("fence/usr");
    let path = dir.join("fence_stock");
    let text = format!(
        "#!/bin/sh\nexport PYTHONPATH={0}/share/fence:{0}/lib/python3/dist-packages\n\
         export LD_LIBRARY_PATH={0}/lib/x86_64-linux-gnu\nexec /usr/bin/python3 {0}/sbin/fence_dummy \"$@\"\n",
        root.display()
    );
    std::fs::write(&path, text).unwrap();
    std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o755)).unwrap();
    let mut metadata = Command::new(&path);
    metadata.args(["--action", "metadata"]);
    run(metadata).out.contains("resource-agent").then_some(path)
}

#[test]
fn a_stock_agent_turns_a_dead_node_off() {
    let cluster = cluster!(3);
    let Some(agent) = stock_agent(&cluster.dir) else {
        return println!(
            "skipped: Debian's fence_dummy does not run here (cargo xtask setup gets it; it needs python3)"
        );
    };
    let switch = cluster.dir.join("switch");
    std::fs::write(&switch, "on").unwrap();
    let text = format!(
        "\n[[fence]]\nnode = 'node3'\nagent = '{}'\naction = 'off'\nparameters = {{ status_file = '{}' }}\n",
        agent.display(),
        switch.display()
    );
    configure(&cluster, 2, 1, &text);
    configure(&cluster, 1, 2, &text);
    cluster.kill_node(3);
    cluster.wait_state(1, 3, "FENCED", WAIT_LIMIT);
    assert_eq!(std::fs::read_to_string(&switch).unwrap(), "off");
}

#[test]
fn a_starting_node_unfences_itself_and_an_unconfirmed_watchdog_promises_nothing() {
    let cluster = cluster!(2);
    let (network, incarnation) = (cluster.network(2), cluster.life(1, 2));
    let script = r#"
        printf '#!/bin/sh\ncat > $0.input\n' > agent; chmod +x agent; touch plain
        printf '[[fence]]\nnode = "*"\nagent = "%s/agent"\naction = "off"\nunfence = true\n' $PWD >> node.toml
        printf '[watchdog]\ndevice = "%s/plain"\n' $PWD >> node.toml"#;
    cluster.inside_ok(None, &format!("set -e; cd {}{script}", cluster.node_dir(2).display()));
    cluster.kill_node(2);
    cluster.wait_state(1, 2, "DOWN", Duration::from_secs(30));
    cluster.start_node(&network);
    wait_until("it is back", Duration::from_secs(30), || cluster.life(1, 2) > incarnation);
    let input = std::fs::read_to_string(cluster.node_dir(2).join("agent.input")).unwrap();
    assert_eq!(input, "plug=node2\nnodename=node2\naction=on\n");
    assert_eq!(row(&cluster, 1, 2)["harmless_ms"], 0);
}
