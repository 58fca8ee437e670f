//! Hundreds of caching clients without mounts, in this process, and the metadata's group in three others.
//!
//! `SSI_BENCH_CROWD_SERVER` names another program for those three, such as the `ssi-benches` of an earlier build.

pub mod server;

use super::site::compare;
use crate::Error;
use crate::areas::cluster::ran_ns;
use crate::areas::{own_path, print_alone};
use futures_util::future::try_join_all;
use lustre_like_fs::client::unmounted::UnmountedClient;
use lustre_like_fs::local::LeaderLoad;
use lustre_like_fs::mds::record::{DIRECTORY, REGULAR, ROOT};
use lustre_like_fs::wire::{Create, EntryName, NamespaceOp, Readdir};
use lustre_like_fs::{Client, Options};
use server::{INCARNATION, SERVERS};
use ssi_benches::{PerformanceGoal, Unit};
use std::io::{BufRead, BufReader, Write};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

const CLIENTS: usize = 256;
const FEW_CLIENTS: usize = 8;
/// Together they outgrow the database's write buffer.
const DIRECTORIES: usize = 256;
const FILES_PER_DIRECTORY: usize = 768;
const LOOKUPS: usize = 16_384;
const SHARED_CREATES: usize = 8_192;
/// Each create goes to one of them at random, so the leader has to execute it.
const SHARED_DIRECTORIES: usize = 4;
/// All clients lock all files in so many directories of 256 before the failover, which makes four million locks.
const LOCKED_DIRECTORIES: usize = 62;

/// So many of those are listed by all clients at the same moment.
const BURSTS: usize = 8;

struct Server(Child);

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.0.kill().and_then(|()| self.0.wait());
    }
}

struct Crowd {
    /// The first one leads until it is killed.
    servers: Vec<Server>,
    clients: Vec<UnmountedClient>,
    _directory: tempfile::TempDir,
}

/// The leader's costs in one phase.
struct Phase {
    name: &'static str,
    operations: f64,
    micros: f64,
    /// An older leader does not tell it.
    micros_locked: Option<f64>,
}

async fn create(client: &Client, parent: u64, name: String, kind: u32) -> Result<u64, Error> {
    let create = Create {
        place: Some(EntryName { parent, name: name.into() }),
        mode: kind | 0o755,
        ..Create::default()
    };
    Ok(client
        .change(client.caller(0, 0), NamespaceOp::Create(create))
        .await?
        .attr
        .ok_or("no attributes")?
        .ino)
}

impl Crowd {
    async fn start(count: usize) -> Result<Crowd, Error> {
        let files = rustix::process::getrlimit(rustix::process::Resource::Nofile);
        rustix::process::setrlimit(
            rustix::process::Resource::Nofile,
            rustix::process::Rlimit { current: files.maximum, ..files },
        )?;
        let program = std::env::var("SSI_BENCH_CROWD_SERVER").or_else(|_| own_path())?;
        let (directory, key) = (tempfile::tempdir()?, fabric::ClusterKey::generate()?);
        let (mut servers, mut outputs, mut addresses, mut clients) =
            (Vec::new(), Vec::new(), Vec::new(), Vec::new());
        for node in 1..=SERVERS {
            let mut command = Command::new(&program);
            command.args(["fs-crowd-server", &node.to_string()]).arg(directory.path());
            command.env(server::KEY_VARIABLE, key.to_hex()).env("SSI_TEST_LOCK_TABLE", "8000000");
            let mut server = Server(command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?);
            let mut lines = BufReader::new(server.0.stdout.take().ok_or("no pipe")?).lines();
            addresses.push(lines.next().ok_or("a server did not start")??);
            servers.push(server);
            outputs.push(lines);
        }
        let (view, mut options) = (server::view_of(&addresses.join(" ")), Options::default());
        options.io_timeout = Duration::from_secs(300);
        for node in (SERVERS + 1..).take(count) {
            let endpoint = server::bind(node, key.clone()).await?;
            addresses.push(endpoint.address().to_string());
            clients.push(UnmountedClient::new(&Client::with_options(
                endpoint,
                INCARNATION,
                view.subscribe(),
                &options,
            ))?);
        }
        for server in &mut servers {
            writeln!(server.0.stdin.as_mut().ok_or("no pipe")?, "{}", addresses.join(" "))?;
        }
        for mut lines in outputs {
            lines.next().ok_or("a server has failed")??;
        }
        for one in &clients {
            one.client.ask(NamespaceOp::Getattr(ROOT)).await?;
        }
        // Revoking those locks opens the links in the other direction.
        create(&clients[0].client, ROOT, "first".into(), DIRECTORY).await?;
        Ok(Crowd { servers, clients, _directory: directory })
    }

    /// Deals out numbered tasks to the clients, of which each does one at a time, and syncs at the end.
    async fn share(
        &self,
        tasks: usize,
        work: impl AsyncFn(&UnmountedClient, usize) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let of_client = async |first: usize| {
            for task in (first..tasks).step_by(self.clients.len()) {
                work(&self.clients[first], task).await?;
            }
            Ok::<_, Error>(self.clients[first].client.sync_metadata().await?)
        };
        tokio::task::coop::unconstrained(try_join_all((0..self.clients.len()).map(of_client))).await.map(drop)
    }

    async fn directories(&self, prefix: &str, count: usize) -> Result<Vec<u64>, Error> {
        let mut inos = Vec::new();
        for number in 0..count {
            inos.push(create(&self.clients[0].client, ROOT, format!("{prefix}{number}"), DIRECTORY).await?);
        }
        self.clients[0].client.sync_metadata().await?;
        Ok(inos)
    }

    async fn fill(&self, directories: &[u64], files: usize) -> Result<(), Error> {
        let fill = async |one: &UnmountedClient, at: usize| {
            for file in 0..files {
                create(&one.client, directories[at], format!("file.{file}"), REGULAR).await?;
            }
            Ok(one.client.sync_metadata().await?)
        };
        self.share(directories.len(), fill).await
    }

    async fn load(&self) -> Option<Box<LeaderLoad>> {
        self.clients[0].client.health(Duration::from_secs(30)).await.leader
    }

    async fn measure(
        &self,
        name: &'static str,
        operations: usize,
        work: impl Future<Output = Result<(), Error>>,
    ) -> Result<Phase, Error> {
        let (leader, operations) = (self.servers[0].0.id().cast_signed(), operations as f64);
        eprintln!("ssi-benches: {name} of {} clients; the leader is process {leader}", self.clients.len());
        let (before, ran) = (self.load().await, ran_ns(leader));
        work.await?;
        let (micros, after) = ((ran_ns(leader) - ran) / 1e3, self.load().await);
        if after.as_ref().is_some_and(|load| load.node != 1) {
            return Err("another node has become the leader; run this on an idle machine".into());
        }
        let micros_locked =
            after.zip(before).map(|(after, before)| (after.busy_seconds - before.busy_seconds) * 1e6);
        Ok(Phase { name, operations, micros, micros_locked })
    }

    /// The same work for any number of clients.
    async fn phases(&mut self) -> Result<Vec<Phase>, Error> {
        let (own, shared) = (
            self.directories("own", DIRECTORIES).await?,
            self.directories("shared", SHARED_DIRECTORIES).await?,
        );
        let files = DIRECTORIES * FILES_PER_DIRECTORY;
        let mut phases = vec![self.measure("creates", files, self.fill(&own, FILES_PER_DIRECTORY)).await?];
        self.share(self.clients.len(), async |one, _| Ok(one.release_locks().await?)).await?;
        let look_up = async |one: &UnmountedClient, task: usize| {
            let file = base::Prng::new(task as u64).below(files as u64) as usize;
            let place = EntryName {
                parent: own[file % DIRECTORIES],
                name: format!("file.{}", file / DIRECTORIES).into(),
            };
            Ok(one.client.ask(NamespaceOp::Lookup(place)).await.map(drop)?)
        };
        phases.push(self.measure("lookups", LOOKUPS, self.share(LOOKUPS, look_up)).await?);
        let add = async |one: &UnmountedClient, task: usize| {
            let directory = shared[base::Prng::new(task as u64).below(SHARED_DIRECTORIES as u64) as usize];
            create(&one.client, directory, format!("file.{task}"), REGULAR).await.map(drop)
        };
        phases.push(self.measure("shared", SHARED_CREATES, self.share(SHARED_CREATES, add)).await?);
        let inodes = self.clients[0].client.ask(NamespaceOp::Statfs(())).await?.inodes as usize;
        if inodes != 2 + DIRECTORIES + SHARED_DIRECTORIES + files + SHARED_CREATES {
            return Err(format!("the filesystem has {inodes} inodes, and not those that were created").into());
        }
        let sum = |of: fn(&Phase) -> f64| phases.iter().map(of).sum();
        let micros_locked = phases.iter().map(|phase| phase.micros_locked).sum();
        phases.push(Phase {
            name: "all",
            operations: sum(|phase| phase.operations),
            micros: sum(|phase| phase.micros),
            micros_locked,
        });
        Ok(phases)
    }

    fn resident_bytes(&self, server: usize) -> Result<f64, Error> {
        let pages = std::fs::read_to_string(format!("/proc/{}/statm", self.servers[server].0.id()))?;
        Ok(pages.split(' ').nth(1).ok_or("no resident size")?.parse::<f64>()?
            * rustix::param::page_size() as f64)
    }

    /// Has all clients list these directories with their attributes, so many clients at a time.
    async fn list(&self, directories: &[u64], at_once: usize) -> Result<(), Error> {
        for &ino in directories {
            for clients in self.clients.chunks(at_once) {
                let lists =
                    clients.iter().map(|one| one.list_with_attributes(Readdir { ino, after: 0, limit: 256 }));
                tokio::task::coop::unconstrained(try_join_all(lists)).await?;
            }
        }
        Ok(())
    }

    /// Has all clients lock the files of so many directories, and kills the leader. Returns how long a create then
    /// takes.
    async fn stall_with(&mut self, directories: usize) -> Result<f64, Error> {
        let (inos, count) = (self.directories("locked", directories).await?, self.clients.len());
        self.fill(&inos, 256).await?;
        self.share(count, async |one, _| Ok(one.release_locks().await?)).await?;
        self.list(&inos[..directories.min(BURSTS)], count).await?;
        let first = self.load().await.ok_or("no leader answers")?;
        let leader = first.node as usize - 1;
        let before = self.resident_bytes(leader)?;
        for part in inos.chunks(16) {
            self.list(part, 32).await?;
            eprintln!("ssi-benches: {} locks", self.clients.iter().map(|one| one.stats().locks).sum::<u64>());
        }
        if directories > 0 {
            let is_deposed = f64::from(u8::from(leader != 0));
            print_alone("fs.crowd.deposed_by_burst", &[is_deposed], Unit::Count, PerformanceGoal::Limit(0.0));
            let last =
                self.load().await.filter(|load| load.node == first.node).ok_or("the leader has changed")?;
            print_alone("fs.crowd.locks", &[last.locks as f64], Unit::Count, PerformanceGoal::Least(4e6));
            let bytes = (self.resident_bytes(leader)? - before) / (last.locks as f64 - first.locks as f64);
            print_alone("fs.crowd.bytes_per_lock", &[bytes], Unit::Count, PerformanceGoal::Limit(200.0));
        }
        let (started, client) = (Instant::now(), &self.clients[0].client);
        self.servers.remove(leader);
        create(client, ROOT, "last".into(), REGULAR).await?;
        client.sync_metadata().await?;
        Ok(started.elapsed().as_secs_f64() * 1e6)
    }
}

fn with_crowd<T>(clients: usize, work: impl AsyncFnOnce(&mut Crowd) -> Result<T, Error>) -> Result<T, Error> {
    tokio::runtime::Runtime::new()?.block_on(async { work(&mut Crowd::start(clients).await?).await })
}

/// The leader's processor time for each operation, and how long it holds its lock.
pub fn load() -> Result<(), Error> {
    for (many, few) in with_crowd(CLIENTS, Crowd::phases)?.iter().zip(with_crowd(FEW_CLIENTS, Crowd::phases)?)
    {
        let each = |micros: Option<f64>| Vec::from_iter(micros.map(|micros| micros / many.operations));
        let goal = if many.name == "all" { PerformanceGoal::AtMost(1.3) } else { PerformanceGoal::None };
        for (what, ours, peer, goal) in [
            ("cpu", Some(many.micros), Some(few.micros), goal),
            ("locked", many.micros_locked, few.micros_locked, PerformanceGoal::None),
        ] {
            compare(
                &format!("fs.crowd.{}.{what}", many.name),
                each(ours),
                ("8_clients", each(peer)),
                Unit::Micros,
                goal,
            );
        }
    }
    Ok(())
}

pub fn failover() -> Result<(), Error> {
    let stall = |directories| with_crowd(CLIENTS, async |crowd| crowd.stall_with(directories).await);
    let without = stall(0)?;
    eprintln!("ssi-benches: taking four million locks, which need 3 GiB");
    let goal = PerformanceGoal::Limit(without + 2e6);
    compare(
        "fs.crowd.failover",
        vec![stall(LOCKED_DIRECTORIES)?],
        ("no_locks", vec![without]),
        Unit::Micros,
        goal,
    );
    Ok(())
}
