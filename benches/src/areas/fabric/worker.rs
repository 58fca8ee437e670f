//! `ssi-benches fabric-worker PROVIDER[@ADDRESS] SECURITY WAIT OPERATION..`: one end of a fabric benchmark.
//!
//! `serve` prints its address and a remote key, and runs until its standard input closes. The clients, `call64`, `read8` and
//! `write1m`, take `COUNT ADDRESS KEY` and print one number.
//!
//! Invariant: timing starts only after the chosen provider carries both lanes and the buffers are warm.

use crate::Error;
use base::NodeId;
use bytes::Bytes;
use fabric::session::Lane;
use fabric::{
    ClusterKey, Config, Endpoint, Message, Peer, Priority, Provider, RailState, RdmaSettings, Region,
    RemoteKey, Reply, Rights, Role, Security, Service, ServiceId, WaitMode,
};
use futures_util::future::try_join_all;
use ssi_benches::MedianAndRange;
use std::future::pending;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

const SERVER: Peer = Peer { node: NodeId(1), role: Role::Control };
const CLIENT: Peer = Peer { node: NodeId(2), role: Role::Control };
const ECHO: ServiceId = ServiceId(100);
const REQUEST_BYTES: usize = 64;
const MIB: usize = 1 << 20;
/// Concurrent writes. Each stream has its own MiB at both ends.
const STREAMS: usize = 4;
/// The timeout of one RPC or transfer.
const TIMEOUT: Duration = Duration::from_secs(30);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// Runs the worker that `args` describe.
pub fn run(args: &[&str]) -> Result<(), Error> {
    let usage = || Error::from(format!("no fabric worker {args:?}"));
    let [provider, security, wait, rest @ ..] = args else { return Err(usage()) };
    let settings = WorkerSettings::parse(provider, security, wait)?;
    if rest == ["serve"] {
        return serve(&settings);
    }
    let [operation, count, address, key] = rest else { return Err(usage()) };
    let (count, key) = (count.parse()?, remote_key(key)?);
    let endpoint = connect(&settings, address.parse()?)?;
    let result = match *operation {
        "call64" => {
            let one = async || call(&endpoint, Priority::Control).await;
            endpoint.block_on(settings.wait, median_latency(4_000, count, one))?
        }
        "read8" => {
            let region = endpoint.register(8)?;
            let into = [region.span()];
            let one = async || endpoint.read(&key, 0, &into, TIMEOUT).await.map(drop).map_err(Error::from);
            endpoint.block_on(settings.wait, median_latency(100, count, one))?
        }
        "write1m" => {
            let region = endpoint.register(STREAMS * MIB)?;
            region.span().fill(&vec![7; STREAMS * MIB]);
            endpoint.block_on(settings.wait, async {
                write_rate(&endpoint, &region, &key, 8).await?;
                write_rate(&endpoint, &region, &key, count / STREAMS).await
            })?
        }
        _ => return Err(usage()),
    };
    println!("{result}");
    Ok(())
}

struct WorkerSettings {
    provider: Provider,
    /// The address to listen on. An RDMA device carries only connections that were set up at its own address.
    address: IpAddr,
    security: Security,
    wait: WaitMode,
}

impl WorkerSettings {
    fn parse(provider: &str, security: &str, wait: &str) -> Result<WorkerSettings, Error> {
        let (provider, address) = provider.split_once('@').unwrap_or((provider, "127.0.0.1"));
        Ok(WorkerSettings {
            address: address.parse()?,
            provider: match provider {
                "tcp" => Provider::Tcp,
                "shm" => Provider::Shm,
                "verbs" => Provider::Verbs,
                _ => return Err(format!("no provider {provider}").into()),
            },
            security: match security {
                "encrypted" => Security::Encrypted,
                "authenticated" => Security::Authenticated,
                _ => return Err(format!("no security {security}").into()),
            },
            wait: match wait {
                "poll" => WaitMode::Poll,
                "sleep" => WaitMode::Sleep,
                _ => return Err(format!("no wait {wait}").into()),
            },
        })
    }

    /// Creates the endpoint. TCP is always enabled, because the other providers are negotiated over it.
    fn endpoint(&self, local: Peer) -> Result<Endpoint, Error> {
        let key = ClusterKey::from_bytes([7; 32]);
        let mut config = Config::new(local, SocketAddr::new(self.address, 0), key, "bench");
        config.security = self.security;
        config.providers = vec![Provider::Tcp];
        if self.provider != Provider::Tcp {
            config.providers.insert(0, self.provider);
        }
        if self.provider == Provider::Shm {
            config.shm = Some(std::env::current_dir()?);
        }
        let mut rdma = RdmaSettings::default();
        rdma.encrypted = true;
        Ok(Endpoint::driven_with_rdma(config, &rdma)?)
    }
}

struct EchoService;

impl Service for EchoService {
    fn handle(self: Arc<Self>, _from: Peer, request: Message) -> Reply {
        Reply::Now(request)
    }
}

fn serve(settings: &WorkerSettings) -> Result<(), Error> {
    let endpoint = settings.endpoint(SERVER)?;
    endpoint.serve(ECHO, Arc::new(EchoService));
    let region = endpoint.register(STREAMS * MIB)?;
    let key: String =
        region.grant(CLIENT, Rights::ALL)?.encode().iter().map(|byte| format!("{byte:02x}")).collect();
    println!("{} {key}", endpoint.address());
    // The pipe closes when the parent dies, so the server never outlives it.
    std::thread::spawn(|| {
        let _ = std::io::stdin().read_line(&mut String::new());
        std::process::exit(0);
    });
    endpoint.block_on(settings.wait, pending())
}

fn remote_key(hex: &str) -> Result<RemoteKey, Error> {
    let byte = |k: usize| hex.get(2 * k..2 * k + 2).and_then(|pair| u8::from_str_radix(pair, 16).ok());
    let bytes: Option<Vec<u8>> = (0..hex.len() / 2).map(byte).collect();
    let bytes: Option<_> = bytes.and_then(|bytes| bytes.try_into().ok());
    Ok(RemoteKey::decode(&bytes.ok_or("the server printed no remote key")?)?)
}

/// Connects, and makes calls until the chosen provider carries both lanes.
fn connect(settings: &WorkerSettings, server: SocketAddr) -> Result<Endpoint, Error> {
    let endpoint = settings.endpoint(CLIENT)?;
    endpoint.set_address(SERVER, server);
    let start = Instant::now();
    loop {
        let links: Vec<_> = endpoint.status().peers.into_iter().flat_map(|peer| peer.links).collect();
        let is_carried = |lane: Lane| {
            let mut of_lane = links.iter().filter(|link| link.lane == lane);
            of_lane.any(|link| link.state == RailState::Calls && link.provider == settings.provider)
        };
        if is_carried(Lane::Urgent) && is_carried(Lane::Bulk) {
            return Ok(endpoint);
        }
        if start.elapsed() > CONNECT_TIMEOUT {
            let links: Vec<String> = links
                .iter()
                .map(|link| format!("{} {:?} {:?}", link.provider, link.lane, link.state))
                .collect();
            return Err(
                format!("{} does not carry the calls: {}", settings.provider, links.join(", ")).into()
            );
        }
        endpoint.block_on(settings.wait, async {
            for priority in [Priority::Control, Priority::Data].repeat(16) {
                call(&endpoint, priority).await?;
            }
            Ok::<(), Error>(())
        })?;
    }
}

async fn call(endpoint: &Endpoint, priority: Priority) -> Result<(), Error> {
    let request = Message { head: Bytes::from_static(&[7; REQUEST_BYTES]), bulk: Bytes::new() };
    let reply = endpoint.call(SERVER, ECHO, priority, request, TIMEOUT).await?;
    assert_eq!(reply.head.len(), REQUEST_BYTES, "an echo is as long as its request");
    Ok(())
}

/// The median time in microseconds of `count` sequential operations, after `warm_up` untimed ones.
async fn median_latency(
    warm_up: usize,
    count: usize,
    operation: impl AsyncFn() -> Result<(), Error>,
) -> Result<f64, Error> {
    for _ in 0..warm_up {
        operation().await?;
    }
    let mut times = vec![0.0; count];
    let mut last = Instant::now();
    for time in &mut times {
        operation().await?;
        let now = Instant::now();
        *time = (now - last).as_secs_f64() * 1e6;
        last = now;
    }
    Ok(MedianAndRange::of(&times).ok_or("nothing was timed")?.median)
}

/// MiB a second when every stream writes 1 MiB `each` times.
async fn write_rate(
    endpoint: &Endpoint,
    region: &Region,
    key: &RemoteKey,
    each: usize,
) -> Result<f64, Error> {
    let start = Instant::now();
    let streams = (0..STREAMS).map(|stream| async move {
        let source = [region.part(stream * MIB, MIB).ok_or("beyond the region")?];
        for _ in 0..each {
            endpoint.write(key, (stream * MIB) as u64, &source, TIMEOUT).await?;
        }
        Ok::<(), Error>(())
    });
    try_join_all(streams).await?;
    Ok((STREAMS * each) as f64 / start.elapsed().as_secs_f64())
}
