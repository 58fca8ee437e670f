//! The steps of docs/guide/upgrade.md, from the package of the last release. `cargo xtask test-upgrade` runs this.

use super::host::{Host, WAIT_LIMIT};
use crate::services::addresses::CLIENT;
use serde_json::{Value, json};
use ssi_tests::nfs::Workstation;
use ssi_tests::{cluster, quoted, wait_until};

const OLD_VERSION: &str = "ssi 0.3.0";
const NEW_VERSION: &str = concat!("ssi ", env!("CARGO_PKG_VERSION"));
const OLD_FORMAT: u32 = 5;
const NEW_FORMAT: u32 = 6;
const FILES: &str = "/usr/bin/python3 -S /ssi/files.py";
const SBATCH: &str = "ssi slurm sbatch --wait -N 3 -D /ssi -o slurm.out --wrap 'srun hostname'";
const NAMES: &str = "node1\nnode2\nnode3";

#[test]
#[ignore = "long"]
fn a_rolling_upgrade_under_jobs_and_a_share_loses_nothing() {
    let [Ok(old), Ok(new)] = ["SSI_TEST_OLD_PACKAGE", "SSI_TEST_NEW_PACKAGE"].map(std::env::var) else {
        println!("skipped: needs the packages that `cargo xtask test-upgrade` makes");
        return;
    };
    let cluster = cluster!(3);
    let hosts = [1, 2, 3].map(|number| Host::replace_node(&cluster, number));
    let [first, server, last] = &hosts;
    create_cluster(&hosts, &old);
    store_files(first);
    let mut client = Workstation::start(&cluster, &cluster.plug_in(CLIENT));
    start_work(last, &mut client);
    let lives = [1, 2, 3].map(|number| cluster.life(1, number));

    for host in &hosts {
        println!("upgrading node {}", host.number);
        assert_eq!(format(first), OLD_FORMAT);
        assert_eq!(["ssid", "ssid-data"].map(|name| host.version_of(name)), [OLD_VERSION; 2]);
        host.install(&new);
        let early = first.sh(SBATCH);
        assert!(early.code != 0 && early.err.contains("once all nodes are upgraded"), "{early:?}");
        await_progress(host, &mut client);
        host.ok("ssi node reload");
        await_health(host);
        assert_eq!(["ssid", "ssid-data"].map(|name| host.version_of(name)), [NEW_VERSION; 2]);
        for each in &hosts {
            verify_stored(each);
            assert_eq!([1, 2].map(|job| job_of(each, job)["state"].clone()), ["running", "queued"]);
        }
    }
    wait_until("the new format takes effect", WAIT_LIMIT, || format(first) == NEW_FORMAT);
    await_progress(first, &mut client);
    assert_eq!([1, 2, 3].map(|number| cluster.life(1, number)), lives, "no node has restarted");

    let written = upgrade_share(server, &mut client);
    finish_jobs(first);
    verify_all(&hosts, &written);

    assert_ne!(first.sh(SBATCH).code, 0);
    let said = first.in_view("ssi job show 3; cat slurm.out || true");
    assert!(said.contains("restart"), "{said}");

    // The restarts bring the remaining features, and empty the nodes' caches.
    for host in &hosts {
        let number = host.number;
        println!("restarting node {number}");
        host.ok(&format!("ssi node drain {number}; ssi node ok-to-stop {number}; ssi node stop"));
        host.start();
        host.ok(&format!("ssi fs status --wait; ssi node undrain {number}"));
        await_health(host);
    }
    verify_all(&hosts, &written);
    assert_eq!(last.in_view(&format!("{SBATCH} > /dev/null; sort slurm.out")), NAMES);
    assert_eq!(first.in_view("ssi fs trash restore /ssi/removed > /dev/null; cat removed"), "kept");
    first.in_view("ssi fs check");
}

fn create_cluster(hosts: &[Host], package: &str) {
    for host in hosts {
        host.install(package);
        let command = match host.number {
            1 => "cluster init".into(),
            _ => format!("node join --token {}", hosts[0].json("ssi addnode")["token"]),
        };
        host.ok(&format!("ssi {command} --address 10.77.0.{0} --name node{0} --cpus 1", host.number));
        host.start();
    }
    await_health(&hosts[0]);
}

fn store_files(host: &Host) {
    host.in_view(&format!(
        "printf %s {} > files.py; ssi fs config --trash 1h; echo kept > removed; rm removed
        mkdir stored; cd stored; ssi fs quota set --dir . --bytes 1G; {FILES} store
        echo old > changed; ssi fs snapshot create . before; echo new > changed",
        quoted(include_str!("files.py"))
    ));
}

/// Starts the client, a rival for its lock, a job on all cores, and one that waits for those cores.
fn start_work(host: &Host, client: &mut Workstation) {
    host.in_view(
        "mkdir lab; install -m 666 /dev/null lab/f
        ssi share add lab /ssi/lab --address 10.77.0.100/24 --clients 10.77.0.200 --nodes 2,3 --lease 120",
    );
    client.run(include_str!("../../../src/nfs/session.py"));
    client.run(include_str!("files.py"));
    client.run(include_str!("writer.py"));
    client.run("writer = Writer()");
    host.in_view(&format!(
        "setsid -f {FILES} rival > rival.out 2>&1 < /dev/null
        ssi job submit -l nodes=3 -d . -j oe -o running.out -- ssirun {FILES} rank
        ssi job submit -l nodes=3 -d . -j oe -o queued.out -- ssirun {FILES} verify_ranks"
    ));
    wait_until("the ranks and the rival have started", WAIT_LIMIT, || {
        host.in_view("echo node?; cat rival.out") == "node1 node2 node3\nwaiting"
    });
}

fn format(host: &Host) -> Value {
    serde_json::from_str::<Value>(&host.sh("ssi fs status --json").out).unwrap()["format"].clone()
}

fn job_of(host: &Host, number: u32) -> Value {
    let jobs = host.json("ssi jobs --all");
    jobs.as_array().unwrap().iter().find(|job| job["id"] == format!("{number}.ssi")).unwrap().clone()
}

/// Waits until the manual lets an operator go on to the next node.
fn await_health(host: &Host) {
    let status = host.ok("ssi fs status --wait");
    assert!(status.contains("the metadata has its copies; all "), "{status}");
    wait_until("all nodes are UP", WAIT_LIMIT, || host.ok("ssi nodes").matches(" UP ").count() == 3);
}

/// Waits until the client and every rank have written more.
fn await_progress(host: &Host, client: &mut Workstation) {
    let steps = || host.in_view("for each in node?.steps; do ls $each | wc -l; done");
    let before = steps();
    client.run("writer.await_progress()");
    wait_until("the ranks write", WAIT_LIMIT, || {
        assert_eq!(host.in_view("cat running.out rival.out"), "waiting");
        steps().lines().zip(before.lines()).all(|(now, before)| now != before)
    });
}

/// Replaces the NFS server under the client's lock. Returns how many blocks the client has written in all.
fn upgrade_share(server: &Host, client: &mut Workstation) -> String {
    client.run("writer.stop()");
    assert_eq!(server.version_of("ssi-share"), OLD_VERSION);
    server.ok("ssi service restart nfs-10.77.0.100");
    assert_eq!(server.version_of("ssi-share"), NEW_VERSION);
    client.run("writer = Writer(writer.written)");
    wait_until("the old server's locks are dropped", WAIT_LIMIT, || {
        server.ok("ssi service logs nfs-10.77.0.100").matches("the grace period has ended").count() == 2
    });
    await_progress(server, client);
    let written = client.ask("writer.stop(); writer.unlock(); writer.written");
    wait_until("the rival gets the lock", WAIT_LIMIT, || server.in_view("cat rival.out") != "waiting");
    assert_eq!(server.in_view("cat rival.out"), format!("waiting\n{written}"));
    written
}

fn finish_jobs(host: &Host) {
    host.in_view("touch stop");
    wait_until("the jobs end", WAIT_LIMIT, || host.json("ssi jobs") == json!([]));
    println!("{}", host.in_view("tail *.out"));
    for job in [1, 2].map(|number| job_of(host, number)) {
        assert_eq!(
            json!([job["state"], job["exit_code"], job["restarts"]]),
            json!(["completed", 0, 0]),
            "{job}"
        );
    }
    assert_eq!(host.in_view("cat queued.out"), ["verified"; 3].join("\n"));
}

fn verify_stored(host: &Host) {
    let script = format!(
        "for top in stored/.snapshots/before stored; do {FILES} verify_stored $top; cat $top/changed; done"
    );
    assert_eq!(host.in_view(&script), "old\nnew");
}

fn verify_all(hosts: &[Host], written: &str) {
    for host in hosts {
        verify_stored(host);
        assert_eq!(
            host.in_view(&format!("{FILES} verify_share {written}; {FILES} verify_ranks")),
            "verified"
        );
    }
}
