//! Runs the protocol on virtual time: racing openers, requests that are lost, late or repeated, and a node that fails.

use super::*;
use base::Prng;
use std::cell::{Cell, RefCell};
use std::rc::Rc;
use tokio::task::{LocalSet, spawn_local};

const INO: u64 = 7;
const NODES: usize = 3;

/// Injected, to show that the simulation finds it.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Bug {
    IgnoresKernel,
    ChecksWithoutMutex,
    SwapsWithoutComparing,
}

#[derive(Default)]
struct Machine {
    fifos: FifoState,
    has_name: Cell<bool>,
    holders: Cell<u32>,
    opens: Cell<u32>,
    is_down: Cell<bool>,
}

struct World {
    random: RefCell<Prng>,
    bug: Option<Bug>,
    machines: [Machine; NODES],
    host: Cell<u32>,
    loses_requests: Cell<bool>,
    was_split: Cell<bool>,
}

impl World {
    fn below(&self, bound: u64) -> u64 {
        self.random.borrow_mut().below(bound)
    }
}

#[derive(Clone)]
struct Node(Rc<World>, u32);

impl Node {
    fn machine(&self) -> &Machine {
        &self.0.machines[self.1 as usize]
    }

    /// Never ends on a node that has failed.
    async fn delay(&self) {
        tokio::time::sleep(Duration::from_millis(self.0.below(1 << self.0.below(9)))).await;
        if self.machine().is_down.get() {
            std::future::pending().await
        }
    }

    /// What the kernel does for an open by name or through an alias, or for the forwarder. Returns the host.
    async fn open(&self, thread: u32, is_forwarder: bool) -> u32 {
        let (machine, name) = (self.machine(), EntryName::default());
        if !is_forwarder && self.0.below(2) == 0 {
            let host = self.host_at_lookup(thread, INO, &name).await.unwrap();
            if host != self.1 {
                return host;
            }
        }
        self.delay().await;
        machine.has_name.set(true);
        machine.holders.update(|count| count + 1);
        let mut host = match self.0.bug {
            Some(Bug::ChecksWithoutMutex) => self.stored_host(INO).await.unwrap(),
            _ => self.host_at_check(thread, INO).await.unwrap(),
        };
        if host != self.1 && !is_forwarder {
            host = self.claim(INO, &name).await.unwrap();
        }
        if host == self.1 {
            machine.opens.update(|count| count + 1);
            self.delay().await;
            let kernels =
                self.0.machines.iter().filter(|other| other.opens.get() > 0 && !other.is_down.get());
            self.0.was_split.update(|was| was || kernels.count() > 1 || self.0.host.get() != self.1);
            machine.opens.update(|count| count - 1);
        }
        machine.holders.update(|count| count - 1);
        host
    }

    async fn run_program(self, thread: u32) {
        for _ in 0..20 {
            tokio::time::sleep(Duration::from_millis(self.0.below(2_000))).await;
            let host = self.open(thread, false).await;
            if host != self.1 {
                let host = Node(self.0.clone(), host);
                spawn_local(async move { host.open(0, true).await });
            }
        }
    }
}

impl Hosting for Node {
    fn fifos(&self) -> &FifoState {
        &self.machine().fifos
    }

    fn node(&self) -> u32 {
        self.1
    }

    fn is_alive(&self, node: u32) -> bool {
        !self.0.machines[node as usize].is_down.get()
    }

    fn kernel_has(&self, _: u64) -> bool {
        (self.machine().has_name.get() || self.machine().holders.get() > 0)
            && self.0.bug != Some(Bug::IgnoresKernel)
    }

    async fn drop_names(&self, _: u64, _: EntryName) {
        self.delay().await;
        self.machine().has_name.set(false);
        self.delay().await;
    }

    async fn stored_host(&self, _: u64) -> Result<u32, Error> {
        self.delay().await;
        let host = self.0.host.get();
        self.delay().await;
        Ok(host)
    }

    async fn set_host(&self, set: SetHost) {
        self.delay().await;
        if self.0.host.get() == set.from || self.0.bug == Some(Bug::SwapsWithoutComparing) {
            self.0.host.set(set.to);
        }
        self.delay().await;
    }

    async fn ask(&self, host: u32, ino: u64, _: &EntryName) {
        let (copies, timeout_ms) =
            if self.0.loses_requests.get() { (self.0.below(3), self.0.below(300)) } else { (1, 2_000) };
        for _ in 0..copies {
            let (host, to) = (Node(self.0.clone(), host), self.1);
            let call = spawn_local(async move {
                host.delay().await;
                host.hand_over(ino, EntryName::default(), to).await;
            });
            let _ = tokio::time::timeout(Duration::from_millis(timeout_ms), call).await;
        }
    }
}

/// Whether the FIFO was ever open anywhere but on its host.
async fn splits(seed: u64, bug: Option<Bug>) -> bool {
    let (random, (machines, host, was_split)) = (Prng::new(seed).into(), Default::default());
    let world = Rc::new(World { random, bug, machines, host, loses_requests: true.into(), was_split });
    let run = async {
        for thread in 1..=2 * NODES as u32 {
            spawn_local(Node(world.clone(), thread % NODES as u32).run_program(thread));
        }
        tokio::time::sleep(Duration::from_millis(world.below(40_000))).await;
        world.machines[0].is_down.set(true);
        tokio::time::sleep(Duration::from_secs(600)).await;
        world.loses_requests.set(false);
        for node in [1, 2, 1].into_iter().filter(|_| bug.is_none()) {
            assert_eq!(
                Node(world.clone(), node).open(1, false).await,
                node,
                "seed {seed}: an unused FIFO stays away"
            );
        }
    };
    LocalSet::new().run_until(run).await;
    world.was_split.get()
}

#[tokio::test(start_paused = true)]
async fn a_fifo_is_open_only_on_its_host_and_moves_when_unused() {
    let first = std::env::var("SSI_TEST_FIRST_SEED").map_or(0, |seed| seed.parse().unwrap());
    for seed in first..first + if std::env::var_os("SSI_TEST_LONG").is_some() { 2_000 } else { 30 } {
        assert!(!splits(seed, None).await, "seed {seed}");
    }
}

#[tokio::test(start_paused = true)]
async fn injected_bugs_are_found() {
    for bug in [Bug::IgnoresKernel, Bug::ChecksWithoutMutex, Bug::SwapsWithoutComparing] {
        let mut seed = 0;
        while !splits(seed, Some(bug)).await {
            seed += 1;
            assert!(seed < 500, "{bug:?}");
        }
    }
}
