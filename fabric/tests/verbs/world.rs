//! The fixture of the verbs tests: two connected queue pairs, on two devices if the machine has them.

use fabric::verbs::{
    AtomicScope, Completion, CompletionBuffer, CompletionError, CompletionQueue, Device, MemoryRegion,
    PortAddress, ProtectionDomain, QueuePair, QueuePairConfig, ReceivedMessage, RemoteAccess,
    SharedReceiveQueue, WorkId, WorkRequest,
};
use rustix::event::{PollFd, PollFlags, Timespec};
use std::net::IpAddr;
use std::os::fd::AsFd;
use std::sync::Arc;

/// The timeout of any wait, long enough for an emulated CPU.
const TIMEOUT: Timespec = Timespec { tv_sec: 30, tv_nsec: 0 };
/// How long to wait for a completion that the device may never deliver.
const SILENCE: Timespec = Timespec { tv_sec: 4, tv_nsec: 0 };
/// Receive buffers of an end.
pub const SLOTS: u32 = 64;
/// Bytes of a receive buffer.
pub const SLOT: u32 = 4096;
/// Bytes of an end's region.
pub const REGION: usize = 1 << 20;

/// A device and the address by which it is used.
#[derive(Clone)]
pub struct Rail {
    pub device: Arc<Device>,
    pub address: PortAddress,
}

/// Two rails that reach each other; `None`, with a printed reason, if there is no device.
pub fn rails() -> Option<(Rail, Rail)> {
    let names = Device::names().unwrap_or_default();
    let rails: Vec<Rail> = names.iter().filter_map(|name| rail(name)).collect();
    let Some(near) = rails.first() else {
        assert!(std::env::var_os("SSI_VERBS_VM").is_none(), "SSI_VERBS_VM is set, and no device is usable");
        println!("skipped: no RDMA device");
        return None;
    };
    let beside = |rail: &&Rail| {
        rail.device.name() != near.device.name() && network(&rail.address) == network(&near.address)
    };
    let far = rails.iter().find(beside).unwrap_or(near);
    Some((near.clone(), far.clone()))
}

/// A device by name, at its first IPv4 address.
pub fn rail(name: &str) -> Option<Rail> {
    let device = Device::open(name).ok()?;
    let all = device.addresses().expect("an open device tells its addresses");
    let address = all.into_iter().find(|address| matches!(address.ip(), Some(IpAddr::V4(_))))?;
    let active = device.port(address.port).expect("a port with an address").active;
    active.then_some(Rail { device, address })
}

fn network(address: &PortAddress) -> Option<[u8; 3]> {
    match address.ip()? {
        IpAddr::V4(ip) => Some([ip.octets()[0], ip.octets()[1], ip.octets()[2]]),
        IpAddr::V6(_) => None,
    }
}

/// One end of a connection.
pub struct ConnectionEnd {
    pub pair: QueuePair,
    pub region: MemoryRegion,
    pub receives: Arc<SharedReceiveQueue>,
    pub completions: Arc<CompletionQueue>,
    pub domain: Arc<ProtectionDomain>,
    pub polled: CompletionBuffer,
}

/// A decoded completion.
#[derive(Debug)]
pub enum CompletionEvent {
    Sent(u64),
    Received(ReceivedMessage),
    Failed(WorkId, CompletionError),
}

impl ConnectionEnd {
    pub fn new(rail: &Rail, config: QueuePairConfig) -> Self {
        Self::with_slots(rail, config, SLOTS)
    }

    pub fn with_slots(rail: &Rail, config: QueuePairConfig, slots: u32) -> Self {
        let domain = ProtectionDomain::create(&rail.device).unwrap();
        let completions = CompletionQueue::create(&rail.device, config.depth + slots, 0).unwrap();
        let receives = SharedReceiveQueue::create(&domain, slots, SLOT).unwrap();
        let pair = QueuePair::create(&domain, &completions, &receives, rail.address, config).unwrap();
        let atomic = rail.device.limits().atomics != AtomicScope::None;
        let access = RemoteAccess { atomic, ..RemoteAccess::READ_WRITE };
        let region = MemoryRegion::allocate(&domain, REGION, access).unwrap();
        Self { pair, region, receives, completions, domain, polled: CompletionBuffer::new() }
    }

    /// Posts requests, and returns the last one's sequence number.
    pub fn post(&mut self, requests: &[WorkRequest<'_>]) -> u64 {
        self.pair.post(requests).unwrap() + requests.len() as u64 - 1
    }

    /// As `wait`, for a request whose target was revoked in flight. Soft-RoCE on a busy machine may then never complete it, so
    /// this fails the queue pair after a timeout, as any user must.
    pub fn wait_for_answer_or_end(&mut self) -> Vec<CompletionEvent> {
        self.completions.arm().unwrap();
        if self.completions.poll(&mut self.polled).unwrap() == 0 && !sleep_for(&self.completions, SILENCE) {
            assert_eq!(self.completions.poll(&mut self.polled).unwrap(), 0, "a completion without a wake-up");
            println!("no answer within {} s in state {:?}", SILENCE.tv_sec, self.pair.state());
            self.pair.fail().unwrap();
        }
        self.wait()
    }

    /// Sleeps until there is a completion, and returns all that are there.
    pub fn wait(&mut self) -> Vec<CompletionEvent> {
        loop {
            self.completions.arm().unwrap();
            self.completions.poll(&mut self.polled).unwrap();
            let all: Vec<Completion> = self.polled.drain().collect();
            if !all.is_empty() {
                return all.into_iter().map(|completion| self.decode(completion)).collect();
            }
            assert!(sleep(&self.completions), "no completion within {} s", TIMEOUT.tv_sec);
            self.completions.acknowledge().unwrap();
        }
    }

    fn decode(&mut self, completion: Completion) -> CompletionEvent {
        assert_eq!(completion.queue_pair(), self.pair.number());
        let (work, outcome) = (completion.work(), completion.outcome());
        match (work, outcome) {
            (WorkId::Send { sequence }, outcome) => {
                self.pair.completed(sequence);
                outcome.map_or_else(
                    |failure| CompletionEvent::Failed(work, failure),
                    |()| CompletionEvent::Sent(sequence),
                )
            }
            (WorkId::Receive { .. }, _) => match self.receives.take(completion) {
                Ok(received) => CompletionEvent::Received(received),
                Err(failure) => CompletionEvent::Failed(work, failure),
            },
        }
    }

    /// Waits until the request with this number has completed, and returns the messages received meanwhile.
    pub fn wait_sent(&mut self, sequence: u64) -> Vec<ReceivedMessage> {
        let mut arrived = Vec::new();
        loop {
            let mut done = false;
            for events in self.wait() {
                match events {
                    CompletionEvent::Sent(number) => done |= number >= sequence,
                    CompletionEvent::Received(received) => arrived.push(received),
                    CompletionEvent::Failed(work, failure) => panic!("{work:?}: {failure}"),
                }
            }
            if done {
                return arrived;
            }
        }
    }

    /// Waits for `count` messages or writes with immediate data.
    pub fn wait_received(&mut self, count: usize) -> Vec<ReceivedMessage> {
        let mut arrived = Vec::new();
        while arrived.len() < count {
            for events in self.wait() {
                match events {
                    CompletionEvent::Sent(_) => {}
                    CompletionEvent::Received(received) => arrived.push(received),
                    CompletionEvent::Failed(work, failure) => panic!("{work:?}: {failure}"),
                }
            }
        }
        arrived
    }

    /// Waits until `count` send requests have failed, and returns their numbers and errors.
    pub fn wait_failed(&mut self, count: usize) -> Vec<(u64, CompletionError)> {
        let mut failed = Vec::new();
        while failed.len() < count {
            for events in self.wait() {
                if let CompletionEvent::Failed(WorkId::Send { sequence }, failure) = events {
                    failed.push((sequence, failure));
                }
            }
        }
        failed
    }

    /// Allocates a second region like this end's `region`.
    pub fn region_beside(&self) -> MemoryRegion {
        MemoryRegion::allocate(&self.domain, REGION, RemoteAccess::READ_WRITE).unwrap()
    }

    /// Puts bytes into the region.
    pub fn fill(&self, offset: usize, bytes: &[u8]) {
        fabric::region::Span::of(self.region.memory(), offset, bytes.len()).unwrap().fill(bytes);
    }

    /// Bytes of the region.
    pub fn bytes(&self, offset: usize, length: usize) -> Vec<u8> {
        let mut bytes = vec![0; length];
        fabric::region::Span::of(self.region.memory(), offset, length).unwrap().copy_to(&mut bytes);
        bytes
    }
}

/// Sleeps until a descriptor is readable; false on timeout.
pub fn sleep(on: &impl AsFd) -> bool {
    sleep_for(on, TIMEOUT)
}

fn sleep_for(on: &impl AsFd, time: Timespec) -> bool {
    let mut waiting = [PollFd::from_borrowed_fd(on.as_fd(), PollFlags::IN)];
    rustix::event::poll(&mut waiting, Some(&time)).unwrap() > 0
}

/// True if the descriptor is readable now.
pub fn is_ready(on: &impl AsFd) -> bool {
    sleep_for(on, Timespec { tv_sec: 0, tv_nsec: 0 })
}

/// Two ends, connected.
pub fn connected() -> Option<(ConnectionEnd, ConnectionEnd)> {
    connected_with(QueuePairConfig::default(), SLOTS)
}

pub fn connected_with(config: QueuePairConfig, slots: u32) -> Option<(ConnectionEnd, ConnectionEnd)> {
    let (near, far) = rails()?;
    let near = ConnectionEnd::new(&near, QueuePairConfig { first_packet: 0xff_fff0, ..config });
    let far = ConnectionEnd::with_slots(&far, QueuePairConfig { first_packet: 77, ..config }, slots);
    near.pair.connect(&far.pair.coordinates()).unwrap();
    far.pair.connect(&near.pair.coordinates()).unwrap();
    Some((near, far))
}

/// A test pattern whose bytes depend on their offset and on the seed.
pub fn pattern(seed: u64, length: usize) -> Vec<u8> {
    let mut prng = base::Prng::new(seed);
    (0..length).map(|_| prng.next_u64() as u8).collect()
}
