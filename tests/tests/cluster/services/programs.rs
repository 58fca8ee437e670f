//! Real programs as services: Debian's OCF agents and PostgreSQL.

use super::addresses::{CLIENT, V4, is_possible};
use super::{LIMIT, await_state, host_file, lines, show};
use ssi_tests::{Cluster, cluster, wait_until};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, Instant};

const DATABASE_LIMIT: Duration = Duration::from_secs(300);

/// A directory of the package that xtask has unpacked into `target/UNPACKED`, or else of the installed one.
pub fn packaged(unpacked: &str, directory: &str) -> Option<PathBuf> {
    let roots = [ssi_tests::unpacked(unpacked), PathBuf::from("/")];
    roots.into_iter().map(|root| root.join(directory)).find(|path| path.exists())
}

fn ocf_root() -> Option<String> {
    Some(packaged("ocf", "usr/lib/ocf/resource.d/heartbeat")?.ancestors().nth(2)?.display().to_string())
}

/// PostgreSQL's programs, which only root can run as another user.
pub fn postgres_bin() -> Option<String> {
    let versions = packaged("postgresql", "usr/lib/postgresql")?.read_dir().ok()?;
    let bin =
        versions.flatten().map(|version| version.path().join("bin")).find(|bin| bin.join("initdb").exists());
    bin.filter(|_| rustix::process::geteuid().is_root()).map(|bin| bin.display().to_string())
}

/// The variable with which the programs in `bin` find the libraries that were unpacked with them.
pub fn libraries(bin: &str) -> String {
    format!("LD_LIBRARY_PATH={bin}/../../../{}-linux-gnu", std::env::consts::ARCH)
}

/// Runs a script to its end without the time limit of a command.
fn run_long(cluster: &Cluster, node: u32, script: &str) {
    assert!(
        cluster.command(node, &["bash", "-c", script]).stdout(Stdio::null()).status().unwrap().success(),
        "{script}"
    );
}

fn create_database(cluster: &Cluster, bin: &str) {
    let as_nobody = format!("{} setpriv --reuid nobody --regid nogroup --clear-groups", libraries(bin));
    let settings = "listen_addresses = '*'\nunix_socket_directories = '/dev/shm'";
    let script = format!(
        "cd / && install -d -o nobody -m 700 /ssi/pg && {as_nobody} {bin}/initdb --no-sync -A trust -D /ssi/pg && cd /ssi/pg && \
         echo \"{settings}\" >> postgresql.conf && echo 'host all all 10.77.0.0/16 trust' >> pg_hba.conf && find . -type f -exec sync {{}} +"
    );
    run_long(cluster, 1, &script);
}

#[test]
fn the_agent_dummy_is_started_monitored_and_stopped_only_where_it_belongs() {
    let Some(root) = ocf_root() else {
        return println!("skipped: no resource-agents; `cargo xtask test` unpacks them");
    };
    let cluster = cluster!(2);
    let state = host_file(&cluster, "state");
    let options = format!("--agent ocf:heartbeat:Dummy --env OCF_ROOT={root} --check-interval 2s");
    let added = cluster.ok(1, &format!("ssi service add dummy {options} --param 'state={state}'"));
    assert!(added == "dummy is running on node1" && Path::new(&state).exists(), "{added}");
    std::fs::remove_file(&state).unwrap();
    wait_until("the monitor has it restarted", LIMIT, || Path::new(&state).exists());
    assert_eq!(
        await_state(&cluster, 1, "dummy", "running", &[1])["instances"][0]["message"],
        "the agent's monitor exited with code 7"
    );
    cluster.ok(1, "ssi service stop dummy");
    assert!(!Path::new(&state).exists());

    cluster.ok(1, &format!("ssi service add plain {options} --nodes 1,2 && ssi service move plain"));
    let states = |node| cluster.ok(node, "find /run/ssi/agents -name 'Dummy-plain.state' | wc -l");
    assert_eq!([states(1), states(2)], ["0", "1"]);
}

#[test]
#[ignore = "long"]
fn the_agent_pgsql_runs_and_moves() {
    let Some((root, bin)) = ocf_root().zip(postgres_bin()) else {
        return println!("skipped: needs root, resource-agents and PostgreSQL");
    };
    let cluster = cluster!(2, "--lease=2s", "--failure-timeout=3s");
    create_database(&cluster, &bin);
    // The agent needs a user with a shell. The mount is private to the node view.
    for node in [1, 2] {
        cluster.ok(node, "sed '/^nobody:/s|[^:]*$|/bin/sh|' /etc/passwd > /run/passwd");
        cluster.ok(node, "mount --bind /run/passwd /etc/passwd");
    }
    let parameters =
        format!("pgctl={bin}/pg_ctl psql={bin}/psql pgdata=/ssi/pg pgdba=nobody socketdir=/dev/shm");
    let parameters: String = parameters.split(' ').map(|pair| format!(" --param {pair}")).collect();
    let libraries = libraries(&bin);
    let query = |node| {
        cluster.ok(1, &format!("{libraries} {bin}/psql -h node{node} -U nobody -Atc 'select 6 * 7' postgres"))
    };
    cluster.ok(
        1,
        &format!(
            "ssi service add db --agent heartbeat:pgsql --env OCF_ROOT={root} --env {libraries} {parameters}"
        ),
    );
    assert_eq!(query(1), "42");
    assert_eq!(cluster.ok(1, "ssi service move db"), "db is running on node2");
    assert_eq!(query(2), "42");
    cluster.ok(1, "ssi service stop db; ! pgrep postgres");
}

#[test]
#[ignore = "long"]
fn postgresql_under_load_loses_its_node_and_no_acknowledged_row() {
    let Some(bin) = postgres_bin().filter(|_| is_possible()) else {
        return println!("skipped: needs root and PostgreSQL");
    };
    let cluster = cluster!(3, "--lease=2s", "--failure-timeout=3s");
    create_database(&cluster, &bin);
    let libraries = libraries(&bin);
    let options = format!(
        "--env {libraries} --user nobody --address {V4}/24 --nodes 2,3 --stop-signal INT --check '{bin}/pg_isready -h /dev/shm'"
    );
    cluster.ok(1, &format!("ssi service add db {options} -- {bin}/postgres -D /ssi/pg"));

    let (network, acknowledged) = (cluster.plug_in(CLIENT), host_file(&cluster, "acknowledged"));
    let setup = format!(
        "export {libraries} PATH={bin}:$PATH PGHOST={V4} PGUSER=nobody PGDATABASE=postgres PGCONNECT_TIMEOUT=2"
    );
    let query = |sql: &str| {
        cluster.inside_ok(Some(&network), &format!("{setup}; psql -Atc '{sql}'")).trim().to_owned()
    };
    let client = |script: &str| {
        let mut client = cluster.inside(Some(&network));
        client
            .args(["sh", "-c", &format!("{setup}; {script}")])
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .unwrap()
    };
    assert!(client("pgbench -i").wait().unwrap().success());
    query("create table numbers (n int)");
    let clients = [
        client("exec pgbench -c 2 -T 600"),
        client(&format!(
            "for n in $(seq 9999); do psql -c \"insert into numbers values ($n)\" || exit; echo $n >> {acknowledged}; done"
        )),
    ];
    wait_until("rows are acknowledged", DATABASE_LIMIT, || lines(&acknowledged).len() >= 100);
    let killed = Instant::now();
    cluster.kill_node(2);
    wait_until("the database runs on node 3", DATABASE_LIMIT, || {
        let shown = show(&cluster, 1, "db");
        shown["state"] == "running" && shown["nodes"][0] == "node3"
    });
    let last = lines(&acknowledged).len();
    println!("serving again after {:?}, with {last} acknowledged rows", killed.elapsed());
    assert_eq!(query(&format!("select count(distinct n) from numbers where n <= {last}")), last.to_string());
    let sums = "select count(*) > 0 and sum(delta) = (select sum(abalance) from pgbench_accounts) from pgbench_history";
    assert_eq!(query(sums), "t");
    drop(cluster);
    clients.into_iter().for_each(|mut client| drop(client.wait()));
}
