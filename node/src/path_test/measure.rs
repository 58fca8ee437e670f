//! Tests the paths from this node to another, one after the other.

use super::wire::{Loan, Measurement, NodeReport, Operation, PairReport, PairRequest, PathReport};
use super::{STEP_TIMEOUT, TestError, call, data_daemon, message};
use fabric::session::Lane;
use fabric::{Endpoint, LinkStatus, PathProbe, Provider, Region, RemoteKey};
use futures_util::future::try_join_all;
use prost::Message as _;
use service::numbers::PATH_TESTS;
use std::io::ErrorKind;
use std::path::Path;
use std::time::{Duration, Instant};

/// The size of one transfer, as the filesystem makes them.
const TRANSFER_BYTES: usize = 1 << 20;
/// The least number of transfers in flight at once. Further ones move the same parts of the buffer again.
const STREAMS: usize = 4;
const STREAMS_PER_THREAD: usize = 2;
/// The fabric gives a connection only a second, which a busy node can miss although its cable is good.
const CONNECT_ATTEMPTS: u32 = 3;
const WARM_UP: Duration = Duration::from_millis(200);
pub const BUFFER_BYTES: usize = STREAMS * TRANSFER_BYTES;

/// Tests every direct path that the fabric knows to the other node.
pub async fn pair(endpoint: &Endpoint, request: PairRequest) -> PairReport {
    // This call also makes the other node advertise its rails and RDMA ports.
    let to = match call(endpoint, request.to, Operation::Describe(()), STEP_TIMEOUT).await {
        Ok(to) => to,
        Err(error) => return PairReport { error: error.to_string(), ..PairReport::default() },
    };
    let peer = endpoint.status().peers.into_iter().find(|known| known.peer == data_daemon(request.to));
    let mut links = peer.map(|peer| peer.links).unwrap_or_default();
    links.retain(|link| link.lane == Lane::Bulk && is_offered(link, &to));
    links.sort_by_key(|link| link.provider);
    let mut paths = Vec::new();
    for link in links {
        let result = match connect(endpoint, &link).await {
            None => continue,
            Some(Ok(probe)) => path(endpoint, &probe, request).await,
            Some(Err(error)) => Err(connect_error(error, link.provider)),
        };
        let (measured, cause) = match result {
            Ok(measured) => (Some(measured), String::new()),
            Err(error) => (None, error.to_string()),
        };
        paths.push(PathReport { provider: link.provider.to_string(), place: link.place, measured, cause });
    }
    if paths.is_empty() {
        return PairReport { error: "only a relay reaches that node".into(), ..PairReport::default() };
    }
    PairReport { to: Some(to), paths, ..PairReport::default() }
}

/// The fabric remembers paths that the node offered before its last restart.
fn is_offered(link: &LinkStatus, node: &NodeReport) -> bool {
    match link.provider {
        Provider::Shm => Path::new(&link.place).exists(),
        provider => node.port_at(&provider.to_string(), &link.place).is_some(),
    }
}

/// `None` if the fabric no longer knows the path.
async fn connect<'a>(
    endpoint: &'a Endpoint,
    link: &LinkStatus,
) -> Option<Result<PathProbe<'a>, fabric::Error>> {
    let mut attempts = 1;
    loop {
        let probe = endpoint.probe_path(link.provider, &link.place)?;
        match ping(&probe).await {
            Err(fabric::Error::Unreachable { source, .. })
                if source.kind() == ErrorKind::TimedOut && attempts < CONNECT_ATTEMPTS =>
            {
                attempts += 1
            }
            result => return Some(result.map(|()| probe)),
        }
    }
}

async fn path(
    endpoint: &Endpoint,
    probe: &PathProbe<'_>,
    request: PairRequest,
) -> Result<Measurement, TestError> {
    let lend = Operation::Lend(request.path_timeout().as_secs());
    let loan = Loan::decode(probe.call(PATH_TESTS, message(lend), STEP_TIMEOUT).await?.head)?;
    let key = loan.key[..].try_into().ok().and_then(|key| RemoteKey::decode(key).ok());
    let key = key.ok_or(TestError::NoBuffer(loan.error))?;
    let measured = measure(endpoint, probe, &key, request.duration()).await;
    // Over any path, since this one may have failed. A loan that is not returned expires.
    let _ = call::<()>(endpoint, request.to, Operation::Return(loan.number), STEP_TIMEOUT).await;
    match (measured, probe.first_loss()) {
        (Ok(_) | Err(TestError::Fabric(_)), Some(loss)) => Err(TestError::LinkLost(loss.to_string())),
        (measured, _) => measured,
    }
}

fn connect_error(error: fabric::Error, provider: Provider) -> TestError {
    const FIREWALL: &str = "; check the cable, the route and the firewall";
    match error {
        fabric::Error::Unreachable { source, .. } => {
            // Errors of the RDMA set-up carry their own explanation.
            let is_plain = source.get_ref().is_none() && provider != Provider::Shm;
            let remedy = match source.kind() {
                ErrorKind::ConnectionRefused if is_plain => {
                    "; a firewall rejects this port, or nothing listens"
                }
                _ if is_plain => FIREWALL,
                _ => "",
            };
            TestError::Connect(source.to_string(), remedy)
        }
        fabric::Error::Refused { why, .. } => TestError::Connect(why.to_string(), ""),
        fabric::Error::Deadline { stage, .. } => TestError::Connect(stage.to_string(), FIREWALL),
        error => error.into(),
    }
}

async fn ping(probe: &PathProbe<'_>) -> Result<(), fabric::Error> {
    probe.call(PATH_TESTS, message(Operation::Ping(())), STEP_TIMEOUT).await.map(drop)
}

async fn measure(
    endpoint: &Endpoint,
    probe: &PathProbe<'_>,
    key: &RemoteKey,
    duration: Duration,
) -> Result<Measurement, TestError> {
    let round_trip = median_round_trip(probe, duration).await?;
    let (source, copy) = (endpoint.register(BUFFER_BYTES)?, endpoint.register(BUFFER_BYTES)?);
    let mut sent = vec![0; BUFFER_BYTES];
    getrandom::fill(&mut sent).expect("the kernel has randomness once it has booted");
    source.span().fill(&sent);
    let streams = STREAMS.max(STREAMS_PER_THREAD * endpoint.io_threads());
    // One untimed round in each direction registers the memory, and shows whether full packets pass at all.
    for (direction, region) in [(Direction::Write, &source), (Direction::Read, &copy)] {
        rate(probe, key, direction, region, STREAMS, Duration::ZERO).await.map_err(|error| match error {
            fabric::Error::Deadline { .. } => TestError::LargeMessages(
                probe.first_loss().map_or("timed out".into(), |loss| loss.to_string()),
            ),
            error => error.into(),
        })?;
    }
    // Only a load opens the connections of further threads.
    if endpoint.io_threads() > 1 {
        rate(probe, key, Direction::Write, &source, streams, duration.min(WARM_UP)).await?;
    }
    let mut received = vec![0; BUFFER_BYTES];
    copy.span().fill(&received);
    let write_bytes_per_s = rate(probe, key, Direction::Write, &source, streams, duration).await?;
    let read_bytes_per_s = rate(probe, key, Direction::Read, &copy, streams, duration).await?;
    copy.span().copy_to(&mut received);
    if sent != received {
        let same = sent.iter().zip(&received).take_while(|(sent, received)| sent == received);
        return Err(TestError::Corrupted(same.count()));
    }
    Ok(Measurement {
        round_trip_ns: round_trip.as_nanos() as u64,
        write_bytes_per_s,
        read_bytes_per_s,
        threads: probe.threads() as u32,
    })
}

async fn median_round_trip(probe: &PathProbe<'_>, duration: Duration) -> Result<Duration, fabric::Error> {
    let (start, mut times) = (Instant::now(), Vec::new());
    while times.is_empty() || start.elapsed() < duration {
        let sent = Instant::now();
        ping(probe).await?;
        times.push(sent.elapsed());
    }
    times.sort_unstable();
    Ok(times[times.len() / 2])
}

#[derive(Clone, Copy)]
enum Direction {
    Write,
    Read,
}

/// Moves the whole buffer at least once, and goes on for `duration`. Returns bytes a second.
async fn rate(
    probe: &PathProbe<'_>,
    key: &RemoteKey,
    direction: Direction,
    region: &Region,
    streams: usize,
    duration: Duration,
) -> Result<u64, fabric::Error> {
    let start = Instant::now();
    let stream = |offset: usize| async move {
        let span = region.part(offset, TRANSFER_BYTES).expect("the buffer has a part for each stream");
        let mut bytes = 0;
        while bytes == 0 || start.elapsed() < duration {
            match direction {
                Direction::Write => probe.write(key, offset as u64, span.clone(), STEP_TIMEOUT).await?,
                Direction::Read => probe.read(key, offset as u64, span.clone(), STEP_TIMEOUT).await?,
            }
            bytes += TRANSFER_BYTES;
        }
        Ok::<usize, fabric::Error>(bytes)
    };
    let streams = Vec::from_iter((0..streams).map(|number| stream(number % STREAMS * TRANSFER_BYTES)));
    let bytes: usize = try_join_all(streams).await?.into_iter().sum();
    Ok((bytes as f64 / start.elapsed().as_secs_f64()) as u64)
}
