//! One RDMA device at one of its addresses, as an endpoint uses it.
//!
//! Owns the open device, its protection domain, the receive buffer pools, and the failure state of its connections, and attaches
//! registrations to memory. Invariant: peers can access memory only through its exposed registrations, one for each set of
//! rights, so ending those revokes all remote access.
//!
//! The device does not know to which peer an rkey was given: any connected peer that knew it could use it. So it is sent to one
//! peer only, over an authenticated channel, and masked with that peer's identity (`RemoteKey::turned`).

use super::attached::AttachedRegistration;
use super::memory::{ProtectionDomain, RemoteAccess};
use super::pool::ReceivePools;
use super::port::{AddressKind, PortAddress};
use super::receive_share::{DrainingConnection, QueuePairStatus};
use super::selection::pkey_index;
use super::tuning::{self, ServingThread};
use super::worker::Worker;
use super::{Device, DeviceEvent, Error, QueuePairConfig};
use crate::provider::RemoteMemoryAddress;
use crate::region::{DeviceRegistration, Memory, RegistrationId, Rights};
use crate::{DevicePort, RdmaSettings, RdmaStatus};
use parking_lot::Mutex;
use std::any::Any;
use std::net::IpAddr;
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, OnceLock, Weak};

/// The next adapter's number in this process.
static NEXT: AtomicU32 = AtomicU32::new(0);

/// A device at one address.
pub struct Adapter {
    device: Arc<Device>,
    domain: Arc<ProtectionDomain>,
    ip: IpAddr,
    gid: PortAddress,
    settings: RdmaSettings,
    number: u32,
    pub(super) pools: ReceivePools,
    /// Routes have their own, so that they and the lasting links do not make each other's windows small.
    pub(super) route_pools: ReceivePools,
    /// Routes have a builder of their own, so that a burst of them delays no lasting link.
    builders: [Worker; 2],
    /// Destroys queues.
    pub(crate) reaper: Worker,
    draining: Arc<Mutex<Vec<DrainingConnection>>>,
    /// The status of the adapter's connections, by queue pair number.
    connections: Mutex<Vec<(u32, Weak<QueuePairStatus>)>>,
    pub(super) counters: Arc<RdmaByteCounters>,
    /// How often the memory of a region was registered.
    registrations: AtomicU64,
    /// The first failure to register a region.
    registration_failure: OnceLock<String>,
}

/// Bytes of the completed one-sided operations of an adapter's links.
#[derive(Default)]
pub(super) struct RdmaByteCounters {
    pub read: AtomicU64,
    pub written: AtomicU64,
    /// Work requests that were posted to the links' send queues, messages included.
    pub work_requests: AtomicU64,
}

/// A summary of a device's asynchronous events.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct EventSummary {
    /// Some connections have failed; their links notice at the next poll.
    pub failed: bool,
    /// The port has come up.
    pub up: bool,
}

impl Adapter {
    /// An adapter that serves the listening address `ip` from this GID.
    pub(super) fn new(
        device: Arc<Device>,
        gid: PortAddress,
        ip: IpAddr,
        mut settings: RdmaSettings,
    ) -> Result<Arc<Adapter>, Error> {
        if settings.traffic_class == 0 && gid.kind == AddressKind::RoceV2 {
            settings.traffic_class =
                tuning::port_traffic_class(tuning::read_sysfs, device.name(), gid.port).unwrap_or(0);
        }
        Ok(Arc::new(Adapter {
            domain: ProtectionDomain::create(&device)?,
            device,
            ip,
            gid,
            settings,
            number: NEXT.fetch_add(1, Relaxed),
            pools: ReceivePools::default(),
            route_pools: ReceivePools::default(),
            builders: Default::default(),
            reaper: Worker::default(),
            draining: Arc::default(),
            connections: Mutex::default(),
            counters: Arc::default(),
            registrations: AtomicU64::new(0),
            registration_failure: OnceLock::new(),
        }))
    }

    /// The adapter's device and port.
    pub(crate) fn port(&self) -> DevicePort {
        DevicePort { device: self.device.name().to_owned(), port: Some(self.gid.port) }
    }

    /// Adds the adapter's port, counters and problems to `status`.
    pub(crate) fn report(&self, status: &mut RdmaStatus) {
        status.ports.push((self.ip, self.port()));
        status.problems.extend(self.registration_failure.get().cloned());
        status.read_bytes += self.counters.read.load(Relaxed);
        status.write_bytes += self.counters.written.load(Relaxed);
        status.registrations += self.registrations.load(Relaxed);
    }

    /// How many work requests the adapter's links have posted to their send queues.
    pub(crate) fn work_requests(&self) -> u64 {
        self.counters.work_requests.load(Relaxed)
    }

    /// True on RoCE if neither the DSCP nor the VLAN priority sets the packets apart from ordinary traffic.
    pub(crate) fn is_best_effort(&self) -> bool {
        let RdmaSettings { traffic_class, service_level, .. } = self.settings;
        self.gid.kind == AddressKind::RoceV2 && traffic_class >> 2 == 0 && service_level == 0
    }

    /// The completion vector for a link of this thread.
    pub(super) fn completion_vector(&self, thread: ServingThread) -> u32 {
        tuning::completion_vector(
            tuning::read_sysfs,
            self.device.name(),
            self.device.completion_vectors(),
            thread,
        )
    }

    /// True if the settings allow encrypted links.
    pub(super) fn may_encrypt(&self) -> bool {
        self.settings.encrypted
    }

    /// Partition and quality of service for a new connection. The pkey table is read each time, because the subnet
    /// manager may change it.
    pub(super) fn queue_pair_defaults(&self) -> Result<QueuePairConfig, Error> {
        let RdmaSettings { pkey, service_level, traffic_class, .. } = self.settings;
        let pkey_index = match (pkey_index(self.device.pkeys(self.gid.port), pkey), pkey) {
            (None, Some(pkey)) => {
                let why = format!("port {} is not a member of partition {pkey:#06x}", self.port());
                return Err(Error::Unavailable { why });
            }
            (index, _) => index.unwrap_or(0),
        };
        Ok(QueuePairConfig { pkey_index, service_level, traffic_class, ..QueuePairConfig::default() })
    }

    /// The listening address that this adapter serves.
    pub fn ip(&self) -> IpAddr {
        self.ip
    }

    /// The device.
    pub fn device(&self) -> &Arc<Device> {
        &self.device
    }

    pub(super) fn domain(&self) -> &Arc<ProtectionDomain> {
        &self.domain
    }

    /// The adapter's current GID entry, for new connections.
    ///
    /// # Errors
    /// `NoAddress` if the device no longer has it, `Unavailable` if its port is down.
    pub(super) fn address(&self) -> Result<PortAddress, Error> {
        // A RoCE GID may move in the table, and an InfiniBand GID may get another prefix.
        let is_ours = |now: &PortAddress| {
            (now.port, now.kind, now.ip()) == (self.gid.port, self.gid.kind, self.gid.ip())
                && now.gid[8..] == self.gid.gid[8..]
        };
        let address = self.device.addresses()?.into_iter().find(is_ours);
        let address = address
            .ok_or_else(|| Error::NoAddress { device: self.device.name().to_owned(), address: self.ip })?;
        if self.device.is_gone() || !self.device.port(address.port)?.active {
            let why = format!("port {} is down", self.port());
            return Err(Error::Unavailable { why });
        }
        Ok(address)
    }

    /// True if the adapter's port is up and still has the adapter's GID.
    pub(crate) fn is_active(&self) -> bool {
        self.address().is_ok()
    }

    /// Marks all of the adapter's connections as failed.
    pub(crate) fn fail_connections(&self) {
        self.fail(|_| true);
    }

    /// Keeps a closed connection until it has drained.
    pub(super) fn drain(&self, connection: DrainingConnection) {
        self.draining.lock().push(connection);
        self.reap();
    }

    /// Has the reaper destroy the closed connections that have drained.
    pub(super) fn reap(&self) {
        if self.draining.try_lock().is_none_or(|draining| !draining.is_empty()) {
            let draining = self.draining.clone();
            self.reaper.run(move || draining.lock().retain_mut(|connection| !connection.finish()));
        }
    }

    /// The worker that creates and connects queues.
    pub(crate) fn builder(&self, is_route: bool) -> &Worker {
        &self.builders[usize::from(is_route)]
    }

    /// Registers a connection, and returns the status through which device events are reported to it.
    pub(super) fn register_connection(&self, queue_pair: u32) -> Arc<QueuePairStatus> {
        let status = Arc::default();
        let mut connections = self.connections.lock();
        connections.retain(|(_, other)| other.strong_count() > 0);
        connections.push((queue_pair, Arc::downgrade(&status)));
        status
    }

    /// Processes the pending asynchronous events.
    ///
    /// # Errors
    /// `Device` if the device is gone.
    pub fn news(&self) -> Result<EventSummary, Error> {
        let mut events = EventSummary::default();
        while let Some(event) = self.device.next_event()? {
            tracing::debug!(device = self.device.name(), ?event, "an RDMA device tells");
            match event {
                DeviceEvent::PortUp { port } => events.up |= port == self.gid.port,
                DeviceEvent::PortDown { port } if port == self.gid.port => {
                    tracing::warn!(device = self.device.name(), address = %self.ip, "an RDMA port is down");
                    events.failed |= self.fail(|_| true);
                }
                DeviceEvent::QueuePairDrained { queue_pair } => {
                    for status in self.statuses(|other| other == queue_pair) {
                        status.drained.store(true, Relaxed);
                        events.failed |= !status.failed.swap(true, Relaxed);
                    }
                }
                DeviceEvent::QueuePairFailed { queue_pair } => {
                    events.failed |= self.fail(|other| other == queue_pair);
                }
                DeviceEvent::Fatal
                | DeviceEvent::CompletionQueueFailed
                | DeviceEvent::SharedReceiveQueueFailed => {
                    events.failed |= self.fail(|_| true);
                }
                DeviceEvent::PortDown { .. }
                | DeviceEvent::AddressesChanged { .. }
                | DeviceEvent::Other { .. } => {}
            }
        }
        self.reap();
        Ok(events)
    }

    fn statuses(&self, predicate: impl Fn(u32) -> bool) -> Vec<Arc<QueuePairStatus>> {
        let connections = self.connections.lock();
        let meant = connections.iter().filter(|(number, _)| predicate(*number));
        meant.filter_map(|(_, status)| status.upgrade()).collect()
    }

    fn fail(&self, predicate: impl Fn(u32) -> bool) -> bool {
        let statuses = self.statuses(predicate);
        statuses.iter().for_each(|status| status.failed.store(true, Relaxed));
        !statuses.is_empty()
    }

    /// Registers the first `length` bytes of a memory for remote access with these rights, until `Memory::conceal`. Returns their
    /// RDMA address.
    ///
    /// # Errors
    /// `Device` if the registration fails.
    pub fn expose(
        &self,
        memory: &Arc<Memory>,
        length: u64,
        rights: Rights,
    ) -> Result<RemoteMemoryAddress, Error> {
        let access = RemoteAccess { read: rights.read, write: rights.write, ..RemoteAccess::LOCAL };
        let length = usize::try_from(length).unwrap_or(usize::MAX).min(memory.length());
        let (address, rkey) = self.attached(memory, length, access, true)?.place();
        Ok(RemoteMemoryAddress { address, rkey })
    }

    /// A memory's registration for local access.
    pub(crate) fn local_registration(
        &self,
        memory: &Arc<Memory>,
    ) -> Result<Arc<AttachedRegistration>, Error> {
        self.attached(memory, memory.length(), RemoteAccess::LOCAL, false)
    }

    fn attached(
        &self,
        memory: &Arc<Memory>,
        length: usize,
        access: RemoteAccess,
        exposed: bool,
    ) -> Result<Arc<AttachedRegistration>, Error> {
        // Each set of rights has a registration of its own.
        let paths = u32::from(access.read) | u32::from(access.write) << 1;
        let which = RegistrationId { device: self.number << 2 | paths, exposed };
        if let Some(attached) = memory.attached(which) {
            let attached: Arc<dyn Any + Send + Sync> = attached;
            // A registration whose deregistration failed may still be attached, but must not be reused.
            return attached
                .downcast::<AttachedRegistration>()
                .ok()
                .filter(|known| known.is_registered())
                .ok_or(Error::Revoked);
        }
        let attached =
            AttachedRegistration::register(&self.domain, memory, length, access).inspect_err(|error| {
                self.registration_failure.get_or_init(|| {
                    let problem = format!("some transfers were copied instead of one-sided: {error}");
                    tracing::warn!("{problem}");
                    problem
                });
            })?;
        self.registrations.fetch_add(1, Relaxed);
        if !memory.attach(which, attached.clone()) {
            if !attached.end() {
                // The memory may still be registered, so it must never be unmapped.
                std::mem::forget(memory.clone());
            }
            if memory.attached(which).is_some() {
                // Another thread has registered the same memory meanwhile.
                return self.attached(memory, length, access, exposed);
            }
            return Err(Error::TooMuch { what: "registrations of one memory", value: 1, limit: 0 });
        }
        Ok(attached)
    }
}

impl AsFd for Adapter {
    /// Readable when the device has an asynchronous event.
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.device.as_fd()
    }
}
