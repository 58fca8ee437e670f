//! Services and cluster addresses: how soon they are back, and what they cost.

mod addresses;

use crate::Error;
use crate::areas::cluster::{cluster, ran_ns};
use crate::areas::print_alone;
use ssi_benches::{BLOCKS_MIN, PerformanceGoal, Unit};
use ssi_tests::{Cluster, sleep_for, wait_until};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime};

/// The default timeouts of real machines.
pub const REAL: [&str; 3] = ["--no-shm", "--lease=3s", "--failure-timeout=15s"];
pub const FAILURE_TIMEOUT: Duration = Duration::from_secs(15);
const LIMIT: Duration = Duration::from_secs(120);
const RESTARTS: usize = 15;
const SLEEPERS: usize = 300;
const IDLE_SPAN: Duration = Duration::from_secs(10);

pub type Row = fn() -> Result<(), Error>;

const ROWS: [(&str, Row); 5] = [
    ("restart", restart),
    ("failover", failover),
    ("address", addresses::failover),
    ("throughput", addresses::throughput),
    ("idle", idle),
];

/// Measures these rows, or all.
pub fn run(rows: &[&str]) -> Result<(), Error> {
    run_rows(&ROWS, rows)
}

/// Measures these `rows` of an area, or `all`.
pub fn run_rows<const N: usize>(all: &[(&str, Row); N], rows: &[&str]) -> Result<(), Error> {
    if let Some(unknown) = rows.iter().find(|row| all.iter().all(|(name, _)| name != *row)) {
        return Err(format!("no row {unknown:?}; there are {}", all.map(|(name, _)| name).join(", ")).into());
    }
    all.iter().filter(|(name, _)| rows.is_empty() || rows.contains(name)).try_for_each(|(_, row)| row())
}

/// Adds a service that appends its pid and the time to a file whenever it starts, and returns the file.
fn add_witness(cluster: &Cluster, name: &str, options: &str) -> PathBuf {
    let file = cluster.dir.join(name);
    let script = format!("echo $$ $EPOCHREALTIME >> {}; exec sleep 9999", file.display());
    cluster.ok(1, &format!("ssi service add {name} {options} -- bash -c '{script}'"));
    file
}

/// Waits for a witness's start with this index, and returns its pid and its time in seconds since 1970.
fn await_start(file: &Path, index: usize) -> Result<(String, f64), Error> {
    let line = || std::fs::read_to_string(file).ok()?.lines().nth(index).map(str::to_owned);
    wait_until("the service has started", LIMIT, || line().is_some());
    let line = line().unwrap_or_default();
    let (pid, time) = line.split_once(' ').ok_or("a start without a time")?;
    Ok((pid.into(), time.parse()?))
}

fn restart() -> Result<(), Error> {
    println!("# from kill -9 until the new process, a bash, runs its first command");
    let (cluster, mut micros) = (cluster(3, &REAL)?, Vec::new());
    for turn in 0..RESTARTS {
        // A service of its own each time, since a second failure within a minute is delayed on purpose.
        let file = add_witness(&cluster, &format!("s{turn}"), "--nodes 2");
        let (pid, _) = await_start(&file, 0)?;
        let killed: f64 = cluster.ok(2, &format!("echo $EPOCHREALTIME; kill -9 {pid}")).parse()?;
        micros.push((await_start(&file, 1)?.1 - killed) * 1e6);
    }
    print_alone("services.restart", &micros, Unit::Micros, PerformanceGoal::Limit(200e3));
    Ok(())
}

fn failover() -> Result<(), Error> {
    println!("# from killing node 1, the master, until its service runs elsewhere, less the failure timeout");
    let mut micros = Vec::new();
    for _ in 0..BLOCKS_MIN {
        let cluster = cluster(3, &REAL)?;
        let file = add_witness(&cluster, "single", "--nodes 1,2");
        let pids = cluster.pids(1);
        let killed = SystemTime::UNIX_EPOCH.elapsed()?;
        pids.into_iter().for_each(ssi_tests::kill);
        micros.push((await_start(&file, 1)?.1 - (killed + FAILURE_TIMEOUT).as_secs_f64()) * 1e6);
    }
    print_alone("services.failover", &micros, Unit::Micros, PerformanceGoal::Limit(2e6));
    Ok(())
}

/// Thousandths of a core that all processes of a node use, in each of three spans.
fn permille_per_node(cluster: &Cluster) -> [f64; 3] {
    let pids: Vec<i32> = (1..=3).flat_map(|node| cluster.pids(node)).collect();
    let used = || pids.iter().map(|pid| ran_ns(*pid)).sum::<f64>();
    [(); 3].map(|()| {
        let (before, begin) = (used(), Instant::now());
        sleep_for(IDLE_SPAN);
        (used() - before) / 1e6 / begin.elapsed().as_secs_f64() / 3.0
    })
}

fn idle() -> Result<(), Error> {
    println!(
        "# per idle node of three: thousandths of a core, without services and with {SLEEPERS} that sleep"
    );
    let cluster = cluster(3, &REAL)?;
    print_alone(
        "services.idle.0.cpu_permille",
        &permille_per_node(&cluster),
        Unit::Count,
        PerformanceGoal::None,
    );
    let file = cluster.dir.join("sleepers.toml");
    std::fs::write(
        &file,
        (0..SLEEPERS).map(|n| format!("[s{n}]\ncommand = 'sleep 9999'\n")).collect::<String>(),
    )?;
    let applied = cluster.ok(1, &format!("ssi service apply {}", file.display()));
    if applied.matches(" is running on ").count() != SLEEPERS {
        return Err(format!("not all services run: {applied}").into());
    }
    let name = format!("services.idle.{SLEEPERS}.cpu_permille");
    print_alone(&name, &permille_per_node(&cluster), Unit::Count, PerformanceGoal::Limit(12.0));
    Ok(())
}
