//! Client connections: identifies the client, and passes its messages to the core in batches.

use super::core::home::failed;
use super::outbox::Outbox;
use super::runtime::{Error, RuntimeState, machine};
use super::syscalls::caller::{CallerStatus, credentials};
use super::{ClientId, Event};
use crate::batch_job::JobMark;
use crate::cgroup::{self, limits_in};
use crate::init::Stat;
use crate::rights::{Right, Rights, is_of_service};
use crate::sys::kernel_file::read_text;
use crate::sys::limits;
use crate::sys::socket::peer_groups;
use crate::sys::stream::LocalStream;
use crate::wire::client::{Hello, Request, Spawn, ToDaemon};
use crate::wire::placeholder::Ancestry;
use crate::wire::{CgroupLimits, Credentials, InheritedAttributes, SchedulingAttributes};
use base::FrameReader;
use rustix::io::Errno;
use rustix::process::{Pid, getpriority_process};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::net::UnixStream;

/// The timeout for a client's `Hello`.
const HELLO_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a disconnected client may take to read its remaining messages.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

static CLIENTS: AtomicU64 = AtomicU64::new(1);

/// Takes over a client's connection, or drops it if the kernel cannot identify the peer.
pub(super) fn attach(shared: &Arc<RuntimeState>, stream: UnixStream, read: FrameReader) {
    if let Err(error) = identify(shared, stream, read) {
        tracing::warn!("client rejected: {error}");
    }
}

fn identify(shared: &Arc<RuntimeState>, stream: UnixStream, read: FrameReader) -> Result<(), Error> {
    let peer = stream.peer_cred().map_err(machine("a client's credentials"))?;
    let stream = stream.into_std().and_then(LocalStream::new).map_err(machine("the socket of a client"))?;
    let groups = peer_groups(&stream).map_err(machine("a client's groups"))?;
    let host_pid = u32::try_from(peer.pid().unwrap_or(0)).unwrap_or(0);
    // The peer pid dates from connect(2). It may now belong to another user's process, which must not become this client's
    // shadow.
    let itself = |caller: &CallerStatus| !caller.nested && caller.who.euid == peer.uid();
    let caller = CallerStatus::read(host_pid);
    if host_pid != 0 && caller.is_none() {
        return Err(gone());
    }
    let attributes = caller.as_ref().map(|caller| InheritedAttributes {
        no_new_privs: caller.no_new_privs,
        bounding: caller.bounding,
        real_uid: Some(caller.who.uid),
        real_gid: Some(caller.who.gid),
        ..InheritedAttributes::default()
    });
    let pid = caller.filter(itself).and_then(|caller| caller.pid());
    let conversation = ClientConnection {
        shared: shared.clone(),
        client: ClientId(CLIENTS.fetch_add(1, Ordering::Relaxed)),
        stream: Arc::new(stream),
        reader: read,
        credentials: credentials(
            peer.uid(),
            peer.gid(),
            shared.job_rules.groups_of(host_pid, peer.uid(), groups),
        ),
        pid: pid.unwrap_or(0),
        host_pid,
        attributes,
        bounds: read_text(format!("/proc/{host_pid}/cgroup"))
            .ok()
            .and_then(|text| limits_in(cgroup::ROOT.as_ref(), &text)),
        confined: Rights::of(host_pid).is_some_and(|rights| !rights.include(Right::Rfork))
            || is_of_service(host_pid),
    };
    shared.spawn(conversation.run());
    Ok(())
}

/// The error for a client that has exited: the process that now holds its socket must not escape its restrictions.
fn gone() -> Error {
    machine("a client's saved identity")(Errno::SRCH.into())
}

/// The daemon's end of one client's connection.
struct ClientConnection {
    shared: Arc<RuntimeState>,
    client: ClientId,
    stream: Arc<LocalStream>,
    reader: FrameReader,
    credentials: Credentials,
    pid: u32,
    /// The client's pid in this daemon's namespace.
    host_pid: u32,
    attributes: Option<InheritedAttributes>,
    /// The cgroup limits of the command that the client belongs to.
    bounds: Option<CgroupLimits>,
    confined: bool,
}

impl ClientConnection {
    async fn run(mut self) {
        let Ok(Some((hello, rest))) = tokio::time::timeout(HELLO_TIMEOUT, self.hello()).await else { return };
        let outbox = Arc::new(Outbox::new(self.stream.clone()));
        self.shared.clients.lock().insert(self.client, outbox.clone());
        let (client, shared) = (self.client, self.shared.clone());
        let credentials = self.credentials.clone();
        shared.drive(Event::ClientOpened {
            client,
            hello,
            credentials,
            pid: self.pid,
            confined: self.confined,
        });
        if !rest.is_empty() {
            self.submit(rest).await;
        }
        let writing = {
            let (shared, outbox) = (shared.clone(), outbox.clone());
            async move {
                let told = |bytes| {
                    if bytes > 0 {
                        shared.drive(Event::ClientWritten { client, bytes });
                    }
                };
                outbox.run(told).await
            }
        };
        tokio::pin!(writing);
        let broken = tokio::select! {
            _ = &mut writing => true,
            () = self.listen() => false,
            () = outbox.closed() => false,
        };
        outbox.close();
        if !broken {
            // Flush the queued messages, if the client reads them.
            let _ = tokio::time::timeout(FLUSH_TIMEOUT, writing).await;
        }
        shared.clients.lock().remove(&client);
        shared.drive(Event::ClientClosed(client));
    }

    /// Reads the client's `Hello`, and any messages that arrived with it.
    async fn hello(&mut self) -> Option<(Hello, Vec<ToDaemon>)> {
        let mut batch = self.batch().await?.into_iter();
        match batch.next()?.request {
            Some(Request::Hello(hello)) => Some((hello, batch.collect())),
            _ => None,
        }
    }

    async fn listen(&mut self) {
        while let Some(batch) = self.batch().await {
            self.submit(batch).await;
        }
    }

    /// Passes a batch to the core. Messages for other nodes leave first, because `ssi-init` preempts us as soon as it gets one.
    async fn submit(&self, batch: Vec<ToDaemon>) {
        self.shared.take(Event::ClientSaid { client: self.client, batch });
        tokio::task::yield_now().await;
        self.shared.send_frames();
    }

    /// All complete messages available, at least one. `None`: the client is gone or sent a malformed message.
    async fn batch(&mut self) -> Option<Vec<ToDaemon>> {
        loop {
            let mut batch = Vec::new();
            while let Some(message) = self.reader.next::<ToDaemon>().inspect_err(log_malformed).ok()? {
                batch.push(message);
            }
            if !batch.is_empty() {
                self.complete_specs(&mut batch)
                    .inspect_err(|error| tracing::warn!("client rejected: {error}"))
                    .ok()?;
                self.shared.check_restored_ids(&mut batch).await;
                self.check_job_nodes(&mut batch);
                return Some(batch);
            }
            if !matches!(self.stream.read(&mut self.reader).await, Ok(1..)) {
                return None;
            }
        }
    }
}

impl ClientConnection {
    /// Completes each spawn with the client's limits and restrictions, and with its ancestry if the task keeps its pid.
    fn complete_specs(&self, batch: &mut [ToDaemon]) -> Result<(), Error> {
        for ToDaemon { request, .. } in batch {
            let Some(Request::Spawn(spawn)) = request else { continue };
            if let Some(spec) = &mut spawn.spec {
                let own = spec.keep_pid != 0 && spec.keep_pid == self.pid;
                spec.family = own.then(|| self.ancestry()).flatten();
                // Reread the scheduling attributes: other processes may have changed them since the client connected.
                spec.standing = self.attributes.map(|attributes| attributes.now(self.host_pid));
                spec.limits = match self.host_pid {
                    0 => Vec::from_iter(
                        Some(crate::system_v::opt_in()).filter(|own| spec.limits.contains(own)),
                    ),
                    pid => Some(limits::of(pid)).filter(|limits| !limits.is_empty()).ok_or_else(gone)?,
                };
                if let Some(agent) = &mut spec.agent {
                    agent.launcher = self.pid;
                    spec.limits.retain(|limit| limit.resource != libc::RLIMIT_MEMLOCK);
                }
                spec.allowance = match (spec.allowance, self.bounds) {
                    (Some(wanted), Some(bounds)) => Some(wanted.within(bounds)),
                    (wanted, bounds) => bounds.or(wanted),
                };
            }
        }
        Ok(())
    }

    /// Fails the spawns on nodes that the client's batch job may not use.
    fn check_job_nodes(&self, batch: &mut [ToDaemon]) {
        let job = JobMark::among(&self.credentials.groups);
        for ToDaemon { request, .. } in batch {
            if let Some(Request::Spawn(spawn)) = request
                && let Spawn { node, spec: Some(spec) } = &mut **spawn
                && !self.shared.job_rules.allows(job, base::NodeId(*node))
            {
                let what = "start a command outside the nodes of its batch job";
                spec.id_conflict = Some(failed(Errno::PERM, what, base::NodeId(*node)));
            }
        }
    }

    fn ancestry(&self) -> Option<Ancestry> {
        let procfs = self.shared.view_procfs()?;
        let Stat { parent, group, session, terminal, foreground, .. } = procfs.stat(self.pid)?;
        Some(Ancestry { parent, group, session, terminal, foreground })
    }
}

impl InheritedAttributes {
    /// Refreshes the attributes of process `pid` that other processes can change.
    fn now(self, pid: u32) -> InheritedAttributes {
        let nice = Pid::from_raw(pid.cast_signed()).and_then(|pid| getpriority_process(Some(pid)).ok());
        let schedule = Some(SchedulingAttributes::of(pid))
            .filter(|schedule| *schedule != SchedulingAttributes::default());
        InheritedAttributes { nice: nice.unwrap_or(0), schedule, ..self }
    }
}

fn log_malformed(error: &base::FrameError) {
    tracing::warn!("client rejected: {error}");
}
