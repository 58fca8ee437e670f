//! The acceptor: owns the listening sockets, accepts connections, and counts and logs refusals.
//!
//! Invariant: an unauthenticated connection costs one socket for at most the handshake timeout; there are at most
//! `Limits::half_open` of them, and the newest evicts the oldest; each address is logged once per cause; and a connection flood
//! gets a bounded share of the engine's time.

use super::devices::Devices;
use super::setups::{ConnectionSetup, SetupError, SetupOrigin, SetupPhase};
use super::{Engine, TimerEvent, TokenOwner};
use crate::provider::Provider;
use crate::reactor::Token;
use crate::setup::RailAddress;
use crate::{Error, Refusal, RefusalCounts};
use base::time::Time;
use rustix::net::{AddressFamily, SocketAddrUnix, SocketFlags, SocketType};
use std::collections::HashSet;
use std::io;
use std::net::{SocketAddr, TcpListener};
use std::os::fd::{AsFd, OwnedFd};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

/// Maximum of (address, cause) pairs remembered as logged. The set is cleared when it is full.
const LOGGED_MAX: usize = 1_024;
/// Maximum of connections accepted in one event loop iteration.
const ACCEPTS_MAX: usize = 8;
/// The pause after a full batch of accepts, so that a flood does not starve established links.
const ACCEPT_PAUSE: Duration = Duration::from_millis(2);
/// The pause after accept(2) failed (no descriptors left): no event tells when it would succeed.
const FAILED_PAUSE: Duration = Duration::from_millis(20);
const BACKLOG: i32 = 1_024;

struct Listener {
    socket: OwnedFd,
    token: Token,
    address: ListenAddress,
    paused: bool,
}

enum ListenAddress {
    Inet(SocketAddr),
    Unix(PathBuf),
}

/// The accepting side of an endpoint.
#[derive(Default)]
pub struct Acceptor {
    listeners: Vec<Listener>,
    refused: RefusalCounts,
    logged: HashSet<(String, Refusal)>,
}

impl Acceptor {
    /// The primary listening address.
    pub fn address(&self) -> SocketAddr {
        let first = self.listeners.iter().find_map(|listener| match listener.address {
            ListenAddress::Inet(address) => Some(address),
            ListenAddress::Unix(_) => None,
        });
        first.unwrap_or(SocketAddr::from(([0, 0, 0, 0], 0)))
    }

    /// The path of the Unix socket for local processes; empty if there is none.
    pub fn shm_path(&self) -> String {
        let path = self.listeners.iter().find_map(|listener| match &listener.address {
            ListenAddress::Unix(path) => path.to_str(),
            ListenAddress::Inet(_) => None,
        });
        path.unwrap_or_default().to_owned()
    }

    /// The listening addresses, without wildcard ones.
    pub fn inet_addresses(&self) -> Vec<SocketAddr> {
        let inet = self.listeners.iter().filter_map(|listener| match listener.address {
            ListenAddress::Inet(address) if !address.ip().is_unspecified() => Some(address),
            _ => None,
        });
        inet.collect()
    }

    /// The rails to advertise to peers, and which of them have RDMA.
    pub fn rails(&self, devices: &Devices) -> Vec<RailAddress> {
        let rail = |address: SocketAddr| RailAddress {
            address: address.to_string(),
            verbs: devices.has(address.ip()),
        };
        let rails: Vec<RailAddress> = self.inet_addresses().into_iter().map(rail).collect();
        // A single TCP rail need not be advertised: the peer is already connected to it.
        if rails.len() > 1 || rails.iter().any(|rail| rail.verbs) { rails } else { Vec::new() }
    }

    /// Connections refused so far.
    pub fn refused(&self) -> RefusalCounts {
        self.refused
    }

    /// Counts a refusal.
    pub fn count(&mut self, why: Refusal) {
        self.refused.count(why);
    }

    /// Counts a refusal, and logs the first one for each host and cause.
    pub fn refuse(&mut self, from: &str, why: Refusal) {
        self.count(why);
        if self.logged.len() >= LOGGED_MAX {
            self.logged.clear();
        }
        let host = from.rsplit_once(':').map_or(from, |(host, _)| host);
        if self.logged.insert((host.to_owned(), why)) {
            tracing::warn!(%from, "connection refused: {why}; repeats are only counted");
        }
    }
}

impl Engine {
    /// Listens at one more address.
    pub(super) fn listen(&mut self, address: SocketAddr) -> Result<(), Error> {
        let cannot = |source| Error::Listen { address, source: Arc::new(source) };
        let listening = || {
            let family = if address.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
            let flags = SocketFlags::NONBLOCK | SocketFlags::CLOEXEC;
            let socket = rustix::net::socket_with(family, SocketType::STREAM, flags, None)?;
            rustix::net::sockopt::set_socket_reuseaddr(&socket, true)?;
            rustix::net::bind(&socket, &address)?;
            rustix::net::listen(&socket, BACKLOG)?;
            let listener = TcpListener::from(socket);
            let address = listener.local_addr()?;
            Ok::<_, io::Error>((OwnedFd::from(listener), address))
        };
        let (socket, address) = listening().map_err(cannot)?;
        self.add_listener(socket, ListenAddress::Inet(address)).map_err(cannot)
    }

    /// Listens at a Unix socket in this directory, for processes of this host.
    pub(super) fn listen_locally(&mut self, directory: Option<PathBuf>) -> Result<(), Error> {
        let Some(directory) = directory.filter(|_| self.providers_allow(Provider::Shm)) else {
            return Ok(());
        };
        let path = directory.join(format!("fabric-{:016x}.sock", self.random()));
        let address = self.acceptor.address();
        let listening = || {
            let flags = SocketFlags::NONBLOCK | SocketFlags::CLOEXEC;
            let socket = rustix::net::socket_with(AddressFamily::UNIX, SocketType::STREAM, flags, None)?;
            rustix::net::bind(&socket, &SocketAddrUnix::new(&path)?)?;
            rustix::net::listen(&socket, BACKLOG)?;
            Ok::<_, io::Error>(socket)
        };
        let cannot = |error: io::Error| Error::Listen {
            address,
            source: Arc::new(io::Error::new(error.kind(), format!("{}: {error}", path.display()))),
        };
        let socket = listening().map_err(cannot)?;
        self.add_listener(socket, ListenAddress::Unix(path.clone())).map_err(cannot)
    }

    fn add_listener(&mut self, socket: OwnedFd, address: ListenAddress) -> io::Result<()> {
        let token = self.token(TokenOwner::Listener(self.acceptor.listeners.len()));
        self.reactor.watch_level(&socket, token)?;
        self.acceptor.listeners.push(Listener { socket, token, address, paused: false });
        Ok(())
    }

    /// Accepts a batch of pending connections.
    pub(super) fn accept(&mut self, at: usize, now: Time) {
        for _ in 0..ACCEPTS_MAX {
            let Some(listener) = self.acceptor.listeners.get(at) else { return };
            let flags = SocketFlags::NONBLOCK | SocketFlags::CLOEXEC;
            match rustix::net::acceptfrom_with(&listener.socket, flags) {
                Ok((stream, from)) => {
                    let local = matches!(listener.address, ListenAddress::Unix(_));
                    let from = from.and_then(|from| SocketAddr::try_from(from).ok());
                    let from = from.map_or_else(|| "this host".to_owned(), |from| from.to_string());
                    self.admit(stream, from, local, now);
                }
                Err(rustix::io::Errno::AGAIN) => return,
                Err(rustix::io::Errno::INTR | rustix::io::Errno::CONNABORTED) => {}
                Err(error) => {
                    tracing::warn!(%error, "cannot accept connections for the moment");
                    return self.pause(at, now + FAILED_PAUSE);
                }
            }
        }
        self.pause(at, now + ACCEPT_PAUSE);
    }

    fn pause(&mut self, at: usize, until: Time) {
        let Some(listener) = self.acceptor.listeners.get_mut(at) else { return };
        if !std::mem::replace(&mut listener.paused, true) {
            // Deregistering cannot fail: `add_listener` registered the socket.
            let _ = self.reactor.forget(&listener.socket);
            self.timers.set(until, TimerEvent::Accept);
        }
    }

    /// Resumes accepting after a pause.
    pub(super) fn resume_accepting(&mut self, now: Time) {
        for at in 0..self.acceptor.listeners.len() {
            let listener = &mut self.acceptor.listeners[at];
            if std::mem::take(&mut listener.paused)
                && let Err(error) = self.reactor.watch_level(&listener.socket, listener.token)
            {
                tracing::warn!(%error, "cannot watch for connections for the moment");
                listener.paused = true;
                self.timers.set(now + FAILED_PAUSE, TimerEvent::Accept);
            }
        }
    }

    fn admit(&mut self, stream: OwnedFd, from: String, local: bool, now: Time) {
        let number = self.setups.number();
        let token = self.token(TokenOwner::Setup(number));
        let deadline = now + self.limits.handshake;
        let setup = ConnectionSetup {
            number,
            token,
            stream: Some(stream),
            deadline,
            phase: SetupPhase::Accepting(Box::default()),
            origin: SetupOrigin::Inbound { from, local },
            input: Vec::new(),
            output: Vec::new(),
            ended: false,
        };
        let watched =
            setup.stream.as_ref().map_or(Ok(()), |stream| self.reactor.watch(stream.as_fd(), token));
        if let Err(error) = watched {
            return self.setup_failed(setup, SetupError::Io(error), now);
        }
        self.setups.insert(setup);
        self.timers.set(deadline, TimerEvent::Setup(number));
        if self.setups.half_open() > self.limits.half_open
            && let Some(oldest) = self.setups.oldest_half_open().and_then(|oldest| self.setups.take(oldest))
        {
            self.setup_failed(oldest, SetupError::Refused(Refusal::Crowded), now);
        }
    }

    /// Closes all listeners.
    pub(super) fn close_listeners(&mut self) {
        for listener in std::mem::take(&mut self.acceptor.listeners) {
            if !listener.paused {
                // Ignore a failure to deregister: the socket is closed right afterwards.
                let _ = self.reactor.forget(&listener.socket);
            }
            self.release(listener.token);
            if let ListenAddress::Unix(path) = &listener.address {
                // The file may already have been removed.
                let _ = std::fs::remove_file(path);
            }
        }
    }
}
