//! Request handlers of the two admin sockets.

use super::report;
use super::{changes, history, table};
use crate::daemon::admin::server::{Handler, ReplyFuture, is_owner, not_permitted, refuse, refuse_because};
use crate::daemon::keys::key_rotation::KeyRotation;
use crate::daemon::keys::keyed_endpoint::KeyedEndpoint;
use admin::wire::{
    ErrorKind, Layout, Load, ObjectServerSpace, PlacementRequest, RequestKind, Response, SetStripe,
};
use base::{NodeId, Pid};
use fabric::Endpoint;
use lustre_like_fs::layout::{
    STRIPE_BYTES_DEFAULT, STRIPE_BYTES_MAX, STRIPE_BYTES_MIN, STRIPE_COUNT_DEFAULT,
};
use lustre_like_fs::{ServerSpace, StripePattern, Striping};
use pm::rights::{Right, Rights};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::net::unix::UCred;

/// The handler of `ssid`.
pub struct ControlHandler {
    pub membership: membership::Handle,
    pub pm: pm::Handle,
    pub load: loadlevel::Handle,
    pub endpoint: Endpoint,
    pub node: NodeId,
    /// When this daemon started.
    pub started: Instant,
    pub rekeying: Arc<KeyRotation>,
    pub state: crate::config::StateDir,
}

/// False if the peer has dropped the `cluster` right with `ssi cap`.
pub fn sees_cluster(peer: UCred) -> bool {
    Rights::of(peer.pid().unwrap_or(0).cast_unsigned()).is_none_or(|rights| rights.include(Right::Cluster))
}

impl Handler for ControlHandler {
    fn answer(&self, ask: RequestKind, peer: UCred) -> ReplyFuture<'_> {
        Box::pin(async move {
            let pid = peer.pid().and_then(|pid| u32::try_from(pid).ok()).unwrap_or(0);
            if !sees_cluster(peer) {
                return refuse_because(
                    ErrorKind::NotPermitted,
                    "this process may not see the cluster (ssi cap)",
                );
            }
            match ask {
                RequestKind::Nodes(()) => self.nodes().await,
                RequestKind::Loads(()) => self.loads(),
                RequestKind::WherePid(pid) => match self.pm.where_pid(Pid(pid)).await {
                    Some(node) => Response { nodes: vec![node.0], ..Response::default() },
                    None => Response::default(),
                },
                RequestKind::Processes(request) => {
                    let requester = pm::Requester { uid: peer.uid(), gid: peer.gid(), pid };
                    Response {
                        processes: Some(self.pm.census(request, requester).await),
                        ..Response::default()
                    }
                }
                RequestKind::Placement(request) => self.placement(&request),
                RequestKind::Fabric(()) => Response {
                    fabric: Some(report::fabric(&self.endpoint, self.started)),
                    ..Response::default()
                },
                RequestKind::Rekey(request) if is_owner(peer) => self.rekeying.rotate(&request).await,
                RequestKind::Rekey(_) => not_permitted("change the cluster's key"),
                RequestKind::Stop(()) if is_owner(peer) => self.stop().await,
                RequestKind::Stop(()) => not_permitted("stop it"),
                RequestKind::Transitions(request) => {
                    history::handle(&self.membership.history(), request).await
                }
                RequestKind::Usage(request) => {
                    let uid = if is_owner(peer) { request.uid } else { Some(peer.uid()) };
                    report::usage(
                        self.pm.usage(pm::wire::usage::UsageRequest { uid, max: request.max }).await,
                    )
                }
                RequestKind::Tokens(()) if is_owner(peer) => Response {
                    tokens: changes::tokens(&self.membership.view().tickets),
                    ..Response::default()
                },
                RequestKind::Tokens(()) => not_permitted("list join tokens"),
                RequestKind::Change(request) if is_owner(peer) => {
                    changes::handle(&self.membership, &self.rekeying, request).await
                }
                RequestKind::Change(_) => not_permitted("change the cluster table"),
                RequestKind::Stripe(_)
                | RequestKind::SetStripe(_)
                | RequestKind::Space(())
                | RequestKind::ReadKeys(()) => refuse("this request must go to ssid --data"),
            }
        })
    }
}

/// How long to wait for the cluster to commit this node's departure. Without a majority the node stops anyway.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(2);

impl ControlHandler {
    /// Stops the node. Its processes are killed first, so that none is left when other nodes get their locks. Then it leaves the
    /// cluster, and sends SIGTERM to the supervisor, which ends the rest; if the supervisor is dead, it shuts the node view down
    /// itself. The reply is an error if volumes or files could not be written.
    async fn stop(&self) -> Response {
        // `ssi node stop` has stopped the services already, but a caller of the cluster API has not.
        let sockets = admin::SocketPaths { run_dir: self.state.run_dir(), in_view: false };
        let leave = move || crate::client::services::leaving::leave(&[sockets]);
        let departure = match self.membership.lease().is_held() {
            true => service::task::spawn_blocking(leave).await.ok(),
            false => None,
        };
        let mut losses = Vec::from_iter(departure.iter().flat_map(|departure| departure.losses.clone()));
        batch::announce_node_stop();
        self.pm.end_processes().await;
        crate::daemon::forwarder::hand_over(&self.state).await;
        let unmounted = crate::supervisor::volumes::unmount(&self.state, self.membership.lease()).await;
        losses.extend(unmounted.err().map(|loss| format!("node {}: {loss}", self.node)));
        // Flush before leaving: once the node has left the cluster, the file servers refuse its buffered writes.
        let state = self.state.clone();
        match service::task::spawn_blocking(move || crate::supervisor::flush::sync_nodes(&[state])).await {
            Ok(unsynced) => losses.extend(unsynced.iter().map(|(_, loss)| loss.to_string())),
            Err(error) => losses.push(format!("the files were not synced: {error}")),
        }
        losses.iter().for_each(|loss| tracing::error!("stopping: {loss}"));
        if let Err(error) = tokio::time::timeout(LEAVE_TIMEOUT, self.membership.leave()).await {
            tracing::warn!(%error, "timed out waiting for the cluster to commit this node's departure");
        }
        match crate::daemon::supervisor_pid() {
            Some(supervisor) => {
                if let Err(error) = rustix::process::kill_process(supervisor, rustix::process::Signal::TERM) {
                    return refuse(format!("the keeper (pid {}): {error}", supervisor.as_raw_nonzero()));
                }
            }
            None => self.pm.shutdown_view(),
        }
        if losses.is_empty() { Response::default() } else { refuse(losses.join("; ")) }
    }

    async fn nodes(&self) -> Response {
        let status = self.membership.status().await;
        let mut view = table::view(&self.membership.view());
        if let Some(status) = &status {
            view.unconfirmed = table::unconfirmed(&view, self.membership.local(), status);
        }
        let quorum = status.as_ref().is_some_and(|status| status.quorum);
        let lease = status.and_then(|status| status.lease).unwrap_or_default();
        let lease_ms = u64::try_from(lease.as_millis()).unwrap_or(u64::MAX);
        Response { view: Some(view), local: self.node.0, quorum, lease_ms, ..Response::default() }
    }

    fn loads(&self) -> Response {
        let row = |load: &loadlevel::NodeLoad| Load {
            node: load.sample.node,
            busy_permille: load.sample.busy_permille,
            memory_used: load.sample.memory_used,
            memory_total: load.sample.memory_total,
            cpus: load.sample.cpus,
            speed: load.sample.speed,
            runnable: load.sample.runnable,
            age_ms: u64::try_from(load.age.as_millis()).unwrap_or(u64::MAX),
            cost: load.cost,
        };
        let table = self.load.table();
        let fastest = self.load.fastnode().map_or(0, |node| node.0);
        Response { loads: table.iter().map(row).collect(), fastest, ..Response::default() }
    }

    fn placement(&self, request: &PlacementRequest) -> Response {
        let view = self.membership.view();
        match loadlevel::placement(request.ranks, request.per_node, &request.hosts, &view, &self.load.table())
        {
            Ok(mut nodes) => {
                let named: Vec<_> =
                    request.hosts.iter().filter_map(|host| view.find(host)).map(|row| row.id).collect();
                let is_wanted = |node: base::NodeId| named.is_empty() || named.contains(&node.0);
                let is_single = (request.ranks, request.per_node) == (1, 0);
                match is_single.then(|| self.load.claim_fastest(is_wanted)).flatten() {
                    Some(node) => nodes = vec![node],
                    None => self.load.placed(&nodes),
                }
                Response {
                    nodes: nodes.iter().map(|node| node.0).collect(),
                    view: Some(table::view(&view)),
                    ..Response::default()
                }
            }
            Err(error) => refuse(error),
        }
    }
}

/// The handler of `ssid --data`.
pub struct DataHandler {
    pub files: Arc<lustre_like_fs::local::LocalFileService>,
    pub keyed_endpoint: KeyedEndpoint,
    /// When this daemon started.
    pub started: Instant,
}

impl Handler for DataHandler {
    fn answer(&self, ask: RequestKind, peer: UCred) -> ReplyFuture<'_> {
        self.answer_in_groups(ask, peer, &[])
    }

    fn answer_in_groups<'a>(&'a self, ask: RequestKind, peer: UCred, groups: &'a [u32]) -> ReplyFuture<'a> {
        Box::pin(async move {
            match ask {
                RequestKind::Stripe(path) => self.stripe(&path, peer, groups).await,
                RequestKind::SetStripe(request) => self.set_stripe(&request, peer, groups).await,
                RequestKind::Space(()) => self.space().await,
                RequestKind::Fabric(()) => {
                    let fabric = report::fabric(self.keyed_endpoint.endpoint(), self.started);
                    Response { fabric: Some(fabric), ..Response::default() }
                }
                RequestKind::ReadKeys(()) if is_owner(peer) => match self.keyed_endpoint.reload().await {
                    Ok(()) => Response::default(),
                    Err(error) => refuse(error),
                },
                _ => refuse("this request must go to ssid"),
            }
        })
    }
}

impl DataHandler {
    async fn stripe(&self, path: &[u8], peer: UCred, groups: &[u32]) -> Response {
        let Ok(path) = std::str::from_utf8(path) else { return refuse("the path is not UTF-8") };
        let striping = match self.files.client.in_groups(groups).getstripe(path, peer.uid(), peer.gid()).await
        {
            Ok(striping) => striping,
            Err(error) => return refuse(format!("/ssi/{path}: {error}")),
        };
        let layout = match striping {
            Striping::File(layout) => Layout {
                size: layout.stripe_size,
                count: layout.count(),
                nodes: layout
                    .osts
                    .iter()
                    .map(|store| lustre_like_fs::local::StoreNumber(*store).node().0)
                    .collect(),
                directory: false,
            },
            Striping::Directory(None) => {
                let servers = self.files.client.object_servers().await.unwrap_or_default();
                let count =
                    if servers.len() as u32 > STRIPE_COUNT_DEFAULT { STRIPE_COUNT_DEFAULT } else { u32::MAX };
                Layout { size: STRIPE_BYTES_DEFAULT, count, nodes: Vec::new(), directory: true }
            }
            Striping::Directory(Some(pattern)) => {
                let size = if pattern.stripe_size == 0 { STRIPE_BYTES_DEFAULT } else { pattern.stripe_size };
                let count = if pattern.stripe_count == 0 { u32::MAX } else { pattern.stripe_count };
                Layout { size, count, nodes: Vec::new(), directory: true }
            }
        };
        Response { layout: Some(layout), ..Response::default() }
    }

    async fn set_stripe(&self, request: &SetStripe, peer: UCred, groups: &[u32]) -> Response {
        let Ok(path) = std::str::from_utf8(&request.path) else { return refuse("the path is not UTF-8") };
        let start = match self.start_on(request.first).await {
            Ok(start) => start,
            Err(why) => return refuse(why),
        };
        let count = if request.count == u32::MAX { 0 } else { request.count };
        let pattern = StripePattern { stripe_size: request.size, stripe_count: count, start };
        if !pattern.is_valid() {
            return refuse(format!(
                "a stripe size of {} bytes: multiples of {STRIPE_BYTES_MIN} up to {STRIPE_BYTES_MAX} can be",
                request.size
            ));
        }
        let client = self.files.client.in_groups(groups);
        let set = async {
            self.files.check_creation(peer, &client, path).await?;
            client.setstripe(path, pattern, peer.uid(), peer.gid()).await
        };
        match set.await {
            Ok(()) => Response::default(),
            Err(error) => refuse(format!("/ssi/{path}: {error}")),
        }
    }

    /// The [`StripePattern::start`] for `node`; 0 for node 0.
    async fn start_on(&self, node: u32) -> Result<u32, String> {
        if node == 0 {
            return Ok(0);
        }
        let start =
            self.files.client.start_on(base::NodeId(node)).await.map_err(|error| error.to_string())?;
        start.ok_or_else(|| format!("node {node} has no object server that is there"))
    }

    async fn space(&self) -> Response {
        let row = |server: ServerSpace| match server.space {
            Ok(space) => ObjectServerSpace {
                node: server.node.0,
                total: space.total,
                free: space.available,
                error: String::new(),
            },
            Err(error) => {
                ObjectServerSpace { node: server.node.0, total: 0, free: 0, error: error.to_string() }
            }
        };
        Response { space: self.files.client.df().await.into_iter().map(row).collect(), ..Response::default() }
    }
}
