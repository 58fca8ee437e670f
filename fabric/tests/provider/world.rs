//! The fixture of the provider tests: endpoints of one cluster, services made from closures, and waits with a timeout.
//!
//! Invariant: a finished test leaves no thread or file behind.

use crate::variant::TransportVariant;
use base::NodeId;
use fabric::{
    ClusterKey, Config, Endpoint, Error, IoBackend, Limits, LinkEvent, Message, Peer, Priority, Provider,
    RailState, Reply, Role, Security, Service, ServiceId, WaitMode,
};
use parking_lot::Mutex;
use std::future::Future;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};
use tokio::sync::{broadcast, oneshot};

/// The timeout of every wait that should be short.
pub const TIMEOUT: Duration = Duration::from_secs(20);
/// The service that the tests offer.
pub const ECHO: ServiceId = ServiceId(100);
/// All priorities.
pub const PRIORITIES: [Priority; 4] = [Priority::Control, Priority::Lock, Priority::Meta, Priority::Data];

/// A temporary directory, removed with the last fixture that uses it.
pub struct TempDirectory {
    path: PathBuf,
    ours: bool,
}

impl Drop for TempDirectory {
    fn drop(&mut self) {
        if self.ours {
            // Best effort: nothing else uses the directory.
            let _ = std::fs::remove_dir_all(&self.path);
        }
    }
}

/// Threads that drive endpoints until the fixture is dropped.
#[derive(Default)]
pub struct DriverThreads(Mutex<Vec<(oneshot::Sender<()>, JoinHandle<()>)>>);

impl Drop for DriverThreads {
    fn drop(&mut self) {
        for (end, thread) in self.0.lock().drain(..) {
            drop(end);
            // A panic of the thread has already been printed.
            let _ = thread.join();
        }
    }
}

/// The settings and resources of a test's endpoints.
#[derive(Clone)]
pub struct Fixture {
    pub variant: TransportVariant,
    pub key: u8,
    pub cluster: &'static str,
    pub limits: Limits,
    pub drivers: Arc<DriverThreads>,
    pub directory: Arc<TempDirectory>,
}

impl Default for Fixture {
    fn default() -> Fixture {
        Fixture::on(TransportVariant::Tcp)
    }
}

/// The default limits, with longer connect and handshake timeouts for a busy machine.
pub fn relaxed_limits() -> Limits {
    Limits { handshake: TIMEOUT, connect: TIMEOUT, ..Limits::default() }
}

/// The control daemon of a node.
pub fn peer(node: u32) -> Peer {
    Peer { node: NodeId(node), role: Role::Control }
}

/// Runs a test on a variant: on one thread for plain TCP, otherwise on two.
pub fn run<T: Future<Output = ()>>(variant: &str, test: impl FnOnce(Fixture) -> T) {
    let variant = TransportVariant::named(variant);
    if let Some(why) = variant.missing() {
        return println!("skipped: {why}");
    }
    let mut builder = match variant {
        TransportVariant::Tcp | TransportVariant::TcpIpv6 => tokio::runtime::Builder::new_current_thread(),
        _ => tokio::runtime::Builder::new_multi_thread(),
    };
    let runtime = builder.worker_threads(2).enable_all().build().expect("a runtime needs threads only");
    let world = Fixture::on(variant);
    runtime.block_on(test(world.clone()));
    drop(world);
}

impl Fixture {
    pub fn on(variant: TransportVariant) -> Fixture {
        let name = format!("ssi-fabric-{}-{}", std::process::id(), world_number());
        let path = std::env::temp_dir().join(name);
        if variant.is_shm() {
            std::fs::create_dir(&path).expect("the directory for temporary files takes one more");
        }
        Fixture::there(variant, &path, true)
    }

    /// A fixture whose Unix sockets are in this directory.
    pub fn there(variant: TransportVariant, directory: &Path, ours: bool) -> Fixture {
        Fixture {
            variant,
            key: 7,
            cluster: "blue",
            limits: relaxed_limits(),
            drivers: Arc::default(),
            directory: Arc::new(TempDirectory { path: directory.to_owned(), ours: ours && variant.is_shm() }),
        }
    }

    pub fn path(&self) -> &Path {
        &self.directory.path
    }

    pub fn config(&self, node: u32) -> Config {
        let key = ClusterKey::from_bytes([self.key; 32]);
        let mut config = Config::new(peer(node), self.variant.listen(node), key, self.cluster);
        config.limits = self.limits.clone();
        config.providers = vec![Provider::Tcp];
        if self.variant.is_shm() {
            config.providers = vec![Provider::Shm, Provider::Tcp];
            config.shm = Some(self.directory.path.clone());
        }
        if self.variant.is_verbs() {
            config.providers = vec![Provider::Verbs, Provider::Tcp];
        }
        if matches!(
            self.variant,
            TransportVariant::TcpAuthenticated | TransportVariant::Verbs | TransportVariant::DrivenVerbs
        ) {
            config.security = Security::Authenticated;
        }
        if self.variant == TransportVariant::TcpUring {
            config.io = IoBackend::Uring;
        }
        config
    }

    pub async fn endpoint(&self, node: u32) -> Endpoint {
        self.bind(self.config(node)).await
    }

    /// An endpoint with this configuration, driven as the variant requires.
    pub async fn bind(&self, config: Config) -> Endpoint {
        if !self.variant.is_driven() {
            let mut rdma = fabric::RdmaSettings::default();
            rdma.encrypted = true;
            return Endpoint::bind_with_rdma(config, &rdma).await.expect("loopback has a free port");
        }
        let endpoint = Endpoint::driven(config).expect("loopback has a free port");
        let (end, ended) = oneshot::channel();
        let (driven, runtime) = (endpoint.clone(), tokio::runtime::Handle::current());
        let thread = std::thread::spawn(move || {
            let _services_may_use_it = runtime.enter();
            driven.block_on(WaitMode::Sleep, async move { drop(ended.await) });
        });
        self.drivers.0.lock().push((end, thread));
        endpoint
    }

    /// A caller and an echo server, connected over the variant's transport.
    pub async fn pair(&self) -> (Endpoint, Endpoint) {
        let (caller, server) = (self.endpoint(1).await, self.endpoint(2).await);
        server.serve(ECHO, service(|_, request| async move { request }));
        caller.set_address(peer(2), server.address());
        if self.variant.is_shm() {
            over(Provider::Shm, &caller).await;
        }
        if self.variant.is_verbs() {
            over(Provider::Verbs, &caller).await;
        }
        (caller, server)
    }
}

/// Waits until the calls of both lanes to node 2 go over shared memory.
pub async fn over_shm(caller: &Endpoint) {
    over(Provider::Shm, caller).await;
}

/// Waits until this provider carries the calls of both lanes to node 2.
pub async fn over(provider: Provider, caller: &Endpoint) {
    for priority in [Priority::Control, Priority::Data] {
        caller
            .call(peer(2), ECHO, priority, Message::default(), TIMEOUT)
            .await
            .expect("the first link is TCP");
    }
    let end = Instant::now() + TIMEOUT;
    while carrying(caller, provider) < 2 {
        assert!(Instant::now() < end, "{provider} does not carry the calls: {:#?}", caller.status());
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
}

/// How many lanes' calls to node 2 a provider carries.
pub fn carrying(caller: &Endpoint, provider: Provider) -> usize {
    let status = caller.status();
    let links = status.peers.iter().filter(|known| known.peer == peer(2)).flat_map(|known| &known.links);
    links.filter(|link| link.provider == provider && link.state == RailState::Calls).count()
}

/// A number that is unique among this process's fixtures.
fn world_number() -> usize {
    static LAST: AtomicUsize = AtomicUsize::new(0);
    LAST.fetch_add(1, SeqCst)
}

struct ClosureService<F>(F);

impl<F, A> Service for ClosureService<F>
where
    F: Fn(Peer, Message) -> A + Send + Sync + 'static,
    A: Future<Output = Message> + Send + 'static,
{
    fn handle(self: Arc<Self>, from: Peer, request: Message) -> Reply {
        Reply::later((self.0)(from, request))
    }
}

/// A service made of a closure.
pub fn service<F, A>(closure: F) -> Arc<dyn Service>
where
    F: Fn(Peer, Message) -> A + Send + Sync + 'static,
    A: Future<Output = Message> + Send + 'static,
{
    Arc::new(ClosureService(closure))
}

/// A service that never replies, and its count of requests.
pub fn silent() -> (Arc<dyn Service>, Arc<AtomicUsize>) {
    let asked: Arc<AtomicUsize> = Arc::default();
    let count = asked.clone();
    let never = service(move |_, _| {
        count.fetch_add(1, SeqCst);
        std::future::pending()
    });
    (never, asked)
}

pub fn message(head: &[u8]) -> Message {
    Message { head: head.to_vec().into(), bulk: Default::default() }
}

/// A byte pattern that reveals any shift or swap.
pub fn pattern(bytes: usize, seed: usize) -> bytes::Bytes {
    (0..bytes).map(|at| ((at * 31 + at / 251 + seed) % 256) as u8).collect::<Vec<u8>>().into()
}

/// Calls node 2 with a head only.
pub async fn ask(caller: &Endpoint, head: &[u8]) -> Result<Message, Error> {
    caller.call(peer(2), ECHO, Priority::Control, message(head), TIMEOUT).await
}

/// Polls until a condition holds for which there is no event.
pub async fn eventually(what: &str, mut condition: impl FnMut() -> bool) {
    let end = Instant::now() + TIMEOUT;
    while !condition() {
        assert!(Instant::now() < end, "{what} does not happen");
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
}

/// The next event of a link.
pub async fn next_event(events: &mut broadcast::Receiver<LinkEvent>) -> LinkEvent {
    tokio::time::timeout(TIMEOUT, events.recv())
        .await
        .expect("an event comes soon")
        .expect("nobody lags behind")
}

/// Bytes of memory that this process holds.
pub fn resident_bytes() -> usize {
    // The kernel would otherwise fill the gaps that earlier tests have left in the heap, at any time.
    rustix::thread::disable_transparent_huge_pages(true).expect("any process may go without huge pages");
    let statm = std::fs::read_to_string("/proc/self/statm").expect("a process may read about itself");
    let pages = statm.split(' ').nth(1).and_then(|pages| pages.parse::<usize>().ok());
    pages.expect("its second number is resident pages") * 4_096
}

/// Defines tests for one variant.
macro_rules! on_ground {
    ($ground:ident [$($name:ident),* $(,)?]) => {
        mod $ground {
            $(
                #[test]
                fn $name() {
                    $crate::world::run(stringify!($ground), |world| super::$name(world));
                }
            )*
        }
    };
}

/// Defines tests for several variants.
macro_rules! on_grounds {
    ([$($ground:ident),*] $names:tt) => { $( $crate::world::on_ground!($ground $names); )* };
}

/// Tests that every provider must pass, however it is driven.
macro_rules! on_every_provider {
    ($($name:ident),* $(,)?) => {
        // A new provider needs one more name here, and one more `TransportVariant`.
        $crate::world::on_grounds!(
            [tcp, tcp_authenticated, tcp_ipv6, tcp_uring, shm, verbs, verbs_encrypted, driven, driven_shm, driven_verbs]
            [$($name),*]
        );
    };
}

pub(crate) use {on_every_provider, on_ground, on_grounds};

/// The latency bound to assert: `promised` itself with `SSI_TEST_LONG`, otherwise ten times that, for a slow or busy machine.
pub fn time_limit(promised: Duration) -> Duration {
    if std::env::var_os("SSI_TEST_LONG").is_some() { promised } else { promised * 10 }
}
