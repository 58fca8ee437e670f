//! Volumes: what the loop device and its filesystem cost, and how soon another node has one.

use crate::Error;
use crate::areas::cluster::cluster;
use crate::areas::services::{FAILURE_TIMEOUT, REAL, Row, run_rows};
use crate::areas::{print, print_alone};
use ssi_benches::{BLOCKS_MIN, PerformanceGoal, Unit, alternate};
use ssi_tests::{Cluster, ssi_binary, wait_until};
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::time::{Duration, Instant};

const WRITTEN_MIB: u32 = 256;
const PGBENCH_SECONDS: u32 = 5;
const LIMIT: Duration = Duration::from_secs(120);

const ROWS: [(&str, Row); 3] = [("write", write), ("pgbench", pgbench), ("failover", failover)];

/// Measures these rows, or all.
pub fn run(rows: &[&str]) -> Result<(), Error> {
    if !rustix::process::geteuid().is_root() {
        println!("# skipped: volumes need root");
        return Ok(());
    }
    println!(
        "# three nodes over encrypted TCP, two copies, ext4; all stores and the local disk are in {}",
        std::env::temp_dir().display()
    );
    run_rows(&ROWS, rows)
}

/// A cluster whose node 1 has the volume `v` mounted at the returned path.
fn with_volume() -> Result<(Cluster, String), Error> {
    let cluster = cluster(3, &REAL)?;
    let point = cluster.dir.join("point").display().to_string();
    cluster.ok(1, &format!("ssi volume create v 1G --copies 2 && ssi volume mount v {point}"));
    Ok((cluster, point))
}

fn write() -> Result<(), Error> {
    println!("# {WRITTEN_MIB} MiB to a new file in writes of 1 MiB, and one fsync");
    let (cluster, point) = with_volume()?;
    let rate = |directory: &str| {
        let dd = format!("dd if=/dev/zero of=file bs=1M count={WRITTEN_MIB} conv=fsync");
        let timed =
            format!("cd {directory} && start=$(date +%s%N) && {dd} && echo $(($(date +%s%N) - start))");
        let nanos: f64 = cluster.ok(1, &timed).parse()?;
        cluster.ok(1, &format!("rm {directory}/file && sync -f {point} && ssi fs sync"));
        Ok::<_, Error>(f64::from(WRITTEN_MIB) * 1e9 / nanos)
    };
    let blocks = alternate(BLOCKS_MIN, || rate(&point), || rate("/ssi"))?;
    print("volumes.write1m", &blocks, "/ssi", Unit::MibPerSecond, PerformanceGoal::AtLeast(0.7));
    Ok(())
}

/// The root below which PostgreSQL is unpacked or installed, and the directory of its programs below that.
pub(super) fn find_postgresql() -> Option<(PathBuf, String)> {
    [ssi_binary().ancestors().nth(2)?.join("postgresql"), "/".into()].into_iter().find_map(|root| {
        let mut versions = root.join("usr/lib/postgresql").read_dir().ok()?.flatten();
        let version = versions.find(|version| version.path().join("bin/initdb").exists())?;
        Some((root, format!("usr/lib/postgresql/{}/bin", version.file_name().display())))
    })
}

fn pgbench() -> Result<(), Error> {
    println!("# pgbench's default transactions at scale 4 with 4 clients, {PGBENCH_SECONDS} s in each block");
    let (root, bin) = find_postgresql().ok_or("no PostgreSQL; `cargo xtask bench volumes` unpacks it")?;
    let (local, (cluster, point)) = (tempfile::tempdir()?, with_volume()?);
    std::fs::set_permissions(&local, std::fs::Permissions::from_mode(0o755))?;
    // The server refuses to run as root, and another user may be unable to reach these paths.
    for (name, source) in
        [("usr", root.join("usr").as_path()), ("volume", point.as_ref()), ("local", local.path())]
    {
        cluster.ok(1, &format!("mkdir /run/{name} && mount --bind '{}' /run/{name}", source.display()));
    }
    let postgres = |side: &str, command: &str| {
        let libraries = format!("LD_LIBRARY_PATH=/run/usr/lib/{}-linux-gnu", std::env::consts::ARCH);
        let variables =
            format!("{libraries} PGDATA=/run/{side}/db PGHOST=/run/{side}/db PGDATABASE=postgres");
        cluster.ok(1, &format!("cd / && {variables} setpriv --reuid nobody --regid nogroup --clear-groups /run/{bin}/{command}"))
    };
    for side in ["volume", "local"] {
        cluster.ok(1, &format!("install -d -o nobody -m 700 /run/{side}/db"));
        postgres(side, "initdb --no-sync -A trust");
        postgres(
            side,
            &format!("pg_ctl start -l /run/{side}/db/log -o '-c listen_addresses= -k /run/{side}/db'"),
        );
        postgres(side, "pgbench -i -s 4");
        cluster.ok(1, &format!("sync -f /run/{side}"));
    }
    let rate = |side| {
        let report = postgres(side, &format!("pgbench -c 4 -T {PGBENCH_SECONDS}"));
        let rate =
            report.lines().find_map(|line| line.strip_prefix("tps = ")?.split(' ').next()?.parse().ok());
        rate.ok_or_else(|| Error::from(format!("pgbench has printed no rate: {report}")))
    };
    let blocks = alternate(BLOCKS_MIN, || rate("volume"), || rate("local"))?;
    print("volumes.pgbench", &blocks, "local", Unit::PerSecond, PerformanceGoal::AtLeast(0.4));
    Ok(())
}

fn failover() -> Result<(), Error> {
    println!(
        "# from killing node 1, the master, until node 2 has mounted its volume, less the failure timeout"
    );
    let mut micros = Vec::new();
    for _ in 0..BLOCKS_MIN {
        let (cluster, point) = with_volume()?;
        cluster.ok(1, &format!("dd if=/dev/urandom of={point}/file bs=1M count=16 conv=fsync"));
        let (pids, killed) = (cluster.pids(1), Instant::now());
        pids.into_iter().for_each(ssi_tests::kill);
        wait_until("it is mounted", LIMIT, || {
            cluster.sh(2, &format!("ssi volume mount v {point}")).code == 0
        });
        micros.push((killed.elapsed().as_secs_f64() - FAILURE_TIMEOUT.as_secs_f64()) * 1e6);
    }
    print_alone("volumes.failover", &micros, Unit::Micros, PerformanceGoal::Limit(4e6));
    Ok(())
}
