//! The client through which commands call the job registry.

use super::SERVICE;
use super::wire::{JobControl, JobInfo, JobListing, LaunchLockRequest, Operation, Query, Reply, Request};
use crate::allocation::Allocation;
use crate::rpc::Error;
use base::NodeId;
use loadlevel::PlacementDemand;
use std::collections::{BTreeMap, BTreeSet};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

const RECONNECT_INTERVAL: Duration = Duration::from_millis(200);

/// A connection to the registry.
#[derive(Debug)]
pub struct Client(base::Client);

impl Client {
    /// Connects to the `ssid` at `socket`.
    pub fn connect(socket: &Path) -> Result<Client, Error> {
        Ok(Client(base::Client::open(socket, SERVICE)?))
    }

    /// Connects for a launch with `width` cores a rank, and orders the slots of its allocation so that the free ones come
    /// first. Pass the client to [`crate::LaunchSpec::run`] soon: the batch job's other launches wait for that.
    pub fn for_launch(
        socket: &Path,
        allocation: Option<&mut Allocation>,
        width: u32,
    ) -> Result<Client, Error> {
        let mut client = Client::connect(socket)?;
        if let Some(allocation) = allocation {
            let used = client.take_turn(socket, allocation, None)?;
            allocation.prefer_free(&used, width);
        }
        Ok(client)
    }

    /// Takes the batch job's launch lock, and returns the cores that its launches other than `launch` occupy, by node. The
    /// lock is held until this connection registers a job or closes.
    pub(crate) fn take_turn(
        &mut self,
        socket: &Path,
        allocation: &Allocation,
        launch: Option<u64>,
    ) -> Result<BTreeMap<u32, u64>, Error> {
        if allocation.job.is_empty() {
            return Ok(BTreeMap::new());
        }
        let nodes: BTreeSet<u32> = allocation.hosts.iter().map(|host| host.node.0).collect();
        let turn =
            LaunchLockRequest { batch_job: allocation.job.clone(), nodes: Vec::from_iter(nodes), launch };
        if let Ok(reply) = self.call(Operation::TakeTurn(turn)) {
            return Ok(reply.cores);
        }
        // A daemon of an older release closes the connection on this request, so reconnect.
        *self = Client::connect(socket)?;
        Ok(BTreeMap::new())
    }

    fn call(&mut self, operation: Operation) -> Result<Reply, Error> {
        let reply: Reply = self.0.call(&Request { operation: Some(operation) })?;
        if reply.error.is_empty() { Ok(reply) } else { Err(Error::Refused(reply.error)) }
    }

    /// The node of each rank. Their cores stay reserved while this connection lives.
    pub fn place(&mut self, demand: PlacementDemand) -> Result<Vec<NodeId>, Error> {
        Ok(self.call(Operation::Place(demand))?.nodes.into_iter().map(NodeId).collect())
    }

    /// Finds jobs on all nodes.
    pub fn query(&mut self, query: Query) -> Result<JobListing, Error> {
        Ok(self.call(Operation::Query(query))?.listing.unwrap_or_default())
    }

    /// Moves this process into the cgroups of the Slurm step that has the host's process `member`.
    pub(crate) fn join_step(&mut self, member: u32) -> Result<(), Error> {
        self.call(Operation::JoinStep(member)).map(drop)
    }

    pub(crate) fn host_pid(&mut self) -> Result<u32, Error> {
        Ok(self.call(Operation::HostPid(()))?.pid)
    }
}

/// Keeps a job registered, also across a restart of the daemon.
pub(crate) struct Registration {
    socket: PathBuf,
    info: JobInfo,
    client: Option<Client>,
    last_attempt: Instant,
}

impl Registration {
    pub fn new(socket: &Path, client: Option<Client>, info: JobInfo) -> Registration {
        let mut registration =
            Registration { socket: socket.into(), info, client, last_attempt: Instant::now() };
        registration.register();
        registration
    }

    fn register(&mut self) {
        let request = Request { operation: Some(Operation::Register(self.info.clone())) };
        self.last_attempt = Instant::now();
        self.client = self.client.take().or_else(|| Client::connect(&self.socket).ok());
        self.client.take_if(|client| client.0.send(&request).is_err());
    }

    pub fn set_shares(&mut self, ranks: u32, shares: Vec<super::NodeShare>) {
        (self.info.ranks, self.info.shares) = (ranks, shares);
        self.register();
    }

    pub fn set_save_status(&mut self, status: super::SaveStatus) {
        self.info.save_status = Some(status);
        self.register();
    }

    pub fn set_stopped(&mut self, stopped: bool) {
        self.info.stopped = stopped;
        self.register();
    }

    pub fn fd(&self) -> Option<BorrowedFd<'_>> {
        self.client.as_ref().map(|client| client.0.as_fd())
    }

    pub fn deadline(&self) -> Option<Instant> {
        self.client.is_none().then(|| self.last_attempt + RECONNECT_INTERVAL)
    }

    /// Reconnects if that is due, and reads if our descriptor is in `ready`.
    pub fn poll(&mut self, ready: &[i32]) -> Vec<JobControl> {
        let mut controls = Vec::new();
        if self.deadline().is_some_and(|at| at <= Instant::now()) {
            self.register();
        } else if let Some(Client(connection)) = &mut self.client
            && ready.contains(&connection.as_fd().as_raw_fd())
        {
            let mut next = connection.receive::<Reply>().map(Some);
            while let Ok(Some(reply)) = next {
                controls.extend(reply.control);
                next = connection.buffered();
            }
            self.client.take_if(|_| next.is_err());
        }
        controls
    }
}
