//! `ssi monitor`: the metrics and the status page.

use crate::launch::{self, TIMEOUT};
use ssi_tests::{Cluster, cluster, run, wait_until};
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::process::{Child, Command, Stdio};

const MARKUP: &str = "<img id=injected src=x>&amp;";

/// A monitor of node 1, and a job with markup in its command line.
pub struct Monitor {
    address: String,
    children: [Child; 2],
}

impl Monitor {
    pub fn start(cluster: &Cluster) -> Monitor {
        let job = launch::start(cluster, 1, &format!("exec ssirun -ppn 1 sh -c 'sleep 1000' '{MARKUP}'"));
        let mut ssi = cluster.ssi();
        ssi.args(["monitor", "--listen", "127.0.0.1:0", "--interval", "200ms"]).stdout(Stdio::piped());
        let mut monitor = Monitor { address: String::new(), children: [ssi.spawn().unwrap(), job] };
        let line =
            BufReader::new(monitor.children[0].stdout.take().unwrap()).lines().next().unwrap().unwrap();
        monitor.address = line.split('/').nth(2).unwrap().to_owned();
        monitor.await_metric("ssi_job_ranks{", "state=\"running\"", 2.0);
        monitor
    }

    fn request(&self, line: &str, host: &str) -> String {
        let mut stream = TcpStream::connect(&self.address).unwrap();
        stream.write_all(format!("{line} HTTP/1.1\r\nHost: {host}\r\n\r\n").as_bytes()).unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).unwrap();
        response
    }

    fn get(&self, path: &str) -> String {
        let response = self.request(&format!("GET {path}"), &self.address);
        assert!(response.starts_with("HTTP/1.1 200"), "{response}");
        response.split_once("\r\n\r\n").unwrap().1.to_owned()
    }

    /// Waits until the samples of a metric that have this label add up to `value`.
    pub fn await_metric(&self, name: &str, label: &str, value: f64) {
        wait_until(&format!("{name}{label} is {value}"), TIMEOUT, || {
            let metrics = self.get("/metrics");
            let lines = metrics.lines().filter(|line| line.starts_with(name) && line.contains(label));
            lines.map(|line| line.rsplit(' ').next().unwrap().parse::<f64>().unwrap()).sum::<f64>() == value
        });
    }
}

impl Drop for Monitor {
    fn drop(&mut self) {
        for child in &mut self.children {
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

#[test]
fn metrics_and_page_follow_the_cluster() {
    let cluster = cluster!(2);
    let monitor = Monitor::start(&cluster);
    monitor.await_metric("ssi_node_state{", "state=\"UP\"", 2.0);
    monitor.await_metric("ssi_fs_server_up{", "", 2.0);
    wait_until("the clocks are measured", TIMEOUT, || {
        monitor.get("/metrics").contains("ssi_node_clock_offset_seconds{node=\"node2\"}")
    });
    monitor.await_metric("ssi_fs_health{", "verdict=\"error\"", 0.0);
    cluster.ok(1, "ssi node drain 2");
    cluster.sh(1, "ssi service add web --replicas 2 -- sleep 999");
    monitor.await_metric("ssi_service_state{", "service=\"web\",state=\"blocked\"", 1.0);
    monitor.await_metric("ssi_service_running_instances{", "", 1.0);
    assert!(monitor.get("/").contains("<td>web</td><td><span class=bad>blocked</span></td><td>1/2</td>"));
    if crate::volumes::is_possible() {
        cluster.ok(1, "ssi volume create v 16M --fs none && ssi volume attach v");
        monitor.await_metric("ssi_volume_node{", "node=\"node1\",volume=\"v\"", 1.0);
        monitor.await_metric("ssi_volume_size_bytes{", "", f64::from(16 << 20));
        wait_until("the page shows it", TIMEOUT, || {
            monitor.get("/").contains("in-use</span></td><td>16.0M</td>")
        });
        cluster.ok(1, "ssi volume detach v && ssi volume remove v --force");
    }
    if crate::services::addresses::is_possible() {
        cluster.ok(1, "ssi address add 10.77.0.100/24 --port 80");
        monitor.await_metric("ssi_address_state{", "state=\"unserved\"", 1.0);
        assert!(monitor.get("/").contains("<td>10.77.0.100/24</td><td><span class=bad>unserved</span></td>"));
    }
    monitor.await_metric("ssi_node_drained{", "node=\"node2\"", 1.0);
    wait_until("the page shows the job as text", TIMEOUT, || {
        monitor.get("/").contains("&lt;img id=injected src=x&gt;&amp;amp;")
    });
    for (line, host, status) in
        [("POST /", "localhost", 405), ("GET /key", "[::1]:1", 404), ("GET /", "rebound.invalid", 421)]
    {
        assert!(monitor.request(line, host).starts_with(&format!("HTTP/1.1 {status}")), "{line} {host}");
    }
    cluster.ok(1, "seq 50000 > /ssi/f; sync /ssi/f");
    monitor.await_metric("ssi_fs_worker_backlog{", "purges", 0.0);
    monitor.await_metric("ssi_fs_leader_recalled_locks_total ", "", 0.0);
    assert!(monitor.get("/").contains("<th>table-fill</th>"));
    cluster.kill_node(2);
    monitor.await_metric("ssi_fs_degraded_files ", "", 1.0);
    monitor.await_metric("ssi_fs_health_causes{", "store_out", 1.0);
    assert!(monitor.get("/").contains("<span class=bad>Error: 1 file(s) lack a copy"));
    cluster.kill_node(1);
    monitor.await_metric("ssi_source_up{", "", 0.0);
    assert!(monitor.get("/").contains("no ssid answers"));
}

#[test]
#[ignore = "long"]
fn promtool_accepts_the_metrics_and_chromium_renders_the_page() {
    let promtool = ssi_tests::unpacked("prometheus/usr/bin/promtool");
    if !promtool.exists() || Command::new("chromium").arg("--version").output().is_err() {
        return println!("skipped: no promtool or chromium; `cargo xtask test --long` sets them up");
    }
    let cluster = cluster!(2);
    let monitor = Monitor::start(&cluster);
    let dir = tempfile::tempdir().unwrap();
    let metrics = dir.path().join("metrics");
    std::fs::write(&metrics, monitor.get("/metrics")).unwrap();
    let mut rules = Command::new(&promtool);
    rules.args(["check", "rules", concat!(env!("CARGO_MANIFEST_DIR"), "/../packaging/ssi-alerts.yml")]);
    assert_eq!(run(rules).code, 0);
    let mut check = Command::new(promtool);
    check.args(["check", "metrics"]).stdin(std::fs::File::open(metrics).unwrap());
    let checked = run(check);
    assert_eq!(checked.code, 0, "{checked:?}");

    let mut chromium = Command::new("chromium");
    chromium.args(["--headless", "--disable-gpu", "--disable-quic", "--no-first-run", "--disable-sync"]);
    chromium.args(["--disable-background-networking", "--disable-component-update", "--no-proxy-server"]);
    chromium.arg("--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1");
    chromium.args(rustix::process::geteuid().is_root().then_some("--no-sandbox"));
    chromium.arg(format!("--user-data-dir={}", dir.path().display()));
    chromium.args(["--dump-dom", &format!("http://{}/", monitor.address)]);
    let dom = run(chromium).out;
    let headings = ["Nodes", "Jobs", "Filesystem", "Fabric links"].map(|title| format!("<h2>{title}</h2>"));
    assert!(headings.iter().all(|heading| dom.contains(heading)), "{dom}");
    assert!(dom.contains("<td>node2</td>") && dom.matches("<polygon").count() >= 2, "{dom}");
    assert!(dom.contains("&lt;img id=injected") && !dom.contains("<img"), "{dom}");
}

#[test]
#[ignore = "long"]
fn metrics_follow_an_export() {
    let cluster = cluster!(2);
    let monitor = Monitor::start(&cluster);
    cluster.ok(2, "mkdir /dev/shm/own && ssi export add 2:/dev/shm/own /exported");
    monitor.await_metric("ssi_export_node{", "node=\"node2\"", 1.0);
    monitor.await_metric("ssi_mount_state{", "state=\"mounted\"", 1.0);
    cluster.kill_node(2);
    monitor.await_metric("ssi_mount_state{", "state=\"unavailable\"", 1.0);
}
