//! The data daemon's end of the service `files`.

use super::{StoresCall, StoresRequest};
use crate::Client;
use crate::Error;
use crate::Servers;
use crate::client::paths::{User, if_present};
use crate::model::{Quota, StoreNumber, Subject, SubjectKind, refused};
use crate::mount::Mount;
use crate::rpc::admin::{self, SurveyDepth};
use crate::rpc::local::{Call, CopyNodes, MigrateRequest, QuotaRequest, Request, Response, Stats};
use crate::rpc::{NamespaceOp, SetPattern, TrashCall};
use base::NodeId;
use rustix::io::Errno;
use service::local::{Connection, is_administrator};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::net::unix::UCred;

/// A client sends its request together with its hello.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);
const HEALTH_TIMEOUT_MAX: Duration = Duration::from_secs(60);

pub struct LocalFileService {
    pub node: NodeId,
    pub started: Instant,
    pub client: Client,
    pub servers: Servers,
    pub mount: Option<Arc<Mount>>,
}

/// A request that acts with its user's rights, and may have several responses.
pub(super) struct Session<'a> {
    pub client: Client,
    pub user: User,
    pub connection: &'a mut Connection,
}

/// Sends a response that another follows. It fails once the command has gone, which ends the work.
pub(super) async fn send_partial(connection: &mut Connection, response: Response) -> Result<(), Error> {
    Ok(connection.send(&Response { is_partial: true, ..response }).await.map_err(|_| Errno::PIPE)?)
}

/// Sends the `progress` of long work from time to time, and ends the work if the command has gone.
pub(super) async fn with_progress<T>(
    connection: &mut Connection,
    mut work: impl Future<Output = Result<T, Error>> + Unpin,
    progress: impl Fn() -> Response,
) -> Result<T, Error> {
    loop {
        match tokio::time::timeout(PROGRESS_INTERVAL, &mut work).await {
            Ok(result) => return result,
            Err(_) => send_partial(connection, progress()).await?,
        }
    }
}

impl Session<'_> {
    async fn subject(&self, of: &QuotaRequest) -> Result<Option<Subject>, Error> {
        let Some(path) = &of.path else { return Ok(of.subject) };
        let peer = self.connection.peer;
        let attr = self.client.resolve(path, peer.uid(), peer.gid()).await?.attr.ok_or(Errno::IO)?;
        Ok(Some(Subject::new(SubjectKind::Directory, attr.ino)))
    }

    /// A user sees its own usage, that of its groups, and that of the directories that it can reach.
    async fn quotas(&self, of: &QuotaRequest, groups: &[u32]) -> Result<Vec<Quota>, Error> {
        let peer = self.connection.peer;
        let gids: BTreeSet<u32> = groups.iter().copied().chain([peer.gid()]).collect();
        let mut own = vec![Subject::new(SubjectKind::User, peer.uid())];
        own.extend(gids.into_iter().map(|gid| Subject::new(SubjectKind::Group, gid)));
        let subjects = match self.subject(of).await? {
            Some(subject) if is_administrator(peer.uid()) || of.path.is_some() || own.contains(&subject) => {
                vec![subject]
            }
            Some(_) => return Err(Errno::PERM.into()),
            None if is_administrator(peer.uid()) => Vec::new(),
            None => own,
        };
        self.client.quotas(subjects).await
    }
}

impl LocalFileService {
    /// Answers the request of a client that has these supplementary groups.
    pub async fn serve_in_groups(self: Arc<Self>, mut connection: Connection, groups: Vec<u32>) {
        if let Ok(Some(request)) = tokio::time::timeout(REQUEST_TIMEOUT, connection.receive()).await {
            let response =
                self.execute(request, &mut connection, &groups).await.unwrap_or_else(|error| Response {
                    error: error.to_string(),
                    errno: error.errno().raw_os_error(),
                    ..Response::default()
                });
            let _ = connection.send(&response).await;
        }
    }

    async fn execute(
        &self,
        request: Request,
        connection: &mut Connection,
        groups: &[u32],
    ) -> Result<Response, Error> {
        let peer = connection.peer;
        let (mut response, is_owner) = (Response::default(), is_administrator(peer.uid()));
        let user = User { uid: if is_owner { 0 } else { peer.uid() }, gid: peer.gid() };
        let mut session = Session { client: self.client.in_groups(groups), user, connection };
        let with_sole = matches!(request.call, Some(Call::Health(_)));
        match request.call.ok_or(Errno::NOSYS)? {
            Call::SyncCluster(()) => self.client.sync_all().await?,
            Call::SyncMount(sync) => {
                if let Some(mount) = &self.mount {
                    mount.client().sync_mount(sync).await?;
                }
            }
            Call::SyncNode(()) => {
                if is_owner {
                    self.servers.hand_over();
                }
                self.servers.sync().await?
            }
            Call::Admin(request) if is_owner => response.admin = self.client.administer(request).await?,
            Call::Admin(request) if is_public(&request) => {
                response.admin = self.client.administer(request).await?;
                // The problems name other users' files.
                response.admin.findings.problems.clear();
            }
            Call::Copies(path) => {
                let copies = session.client.copies(&path, peer.uid(), peer.gid()).await?;
                let nodes = |stores: &Vec<StoreNumber>| CopyNodes {
                    nodes: stores.iter().map(|store| store.node().0).collect(),
                    stores: stores.iter().map(|store| store.0).collect(),
                };
                (response.copies, response.stripes) =
                    (copies.wanted, copies.stores.iter().map(nodes).collect());
            }
            Call::SetCopies(set) => {
                self.check_creation(peer, &session.client, &set.path).await?;
                session.client.set_copies(&set.path, set.copies, peer.uid(), peer.gid()).await?
            }
            Call::Migrate(migrate) if is_owner => self.migrate(migrate).await?,
            Call::ReplaceStores(node) if is_owner => {
                response.replaced = self.client.replace_stores(NodeId(node)).await?
            }
            Call::ReplaceStore(store) if is_owner => {
                response.replaced = self.client.replace_store(StoreNumber(store)).await?
            }
            Call::Spaces(()) => response.spaces = self.client.df_by_store().await,
            Call::Leave(()) if is_owner => {
                if let Some(mount) = &self.mount {
                    mount.leave().await?;
                }
            }
            Call::Stores(request) if is_owner || is_count(&request) => {
                response.admin = self.client.administer_stores(request).await?.admin.unwrap_or_default();
                response.admin.findings.problems.retain(|_| is_owner);
            }
            Call::Health(timeout_ms) | Call::Verdict(timeout_ms) => {
                let timeout = Duration::from_millis(timeout_ms).min(HEALTH_TIMEOUT_MAX);
                response.health = self.client.health_with(timeout, with_sole).await;
                response.health.problems.retain(|_| is_owner);
                // An error may name a record, and so a file.
                response
                    .health
                    .workers
                    .iter_mut()
                    .for_each(|worker| _ = worker.last_error.take_if(|_| !is_owner));
                response
                    .health
                    .leader
                    .iter_mut()
                    .for_each(|load| load.users.retain(|user| is_owner || user.id == peer.uid()));
            }
            Call::Rebalance(from) if is_owner => response.rebalanced = self.client.rebalance(from).await?,
            Call::SetScrubInterval(seconds) if is_owner => {
                self.client.set_scrub_interval(Duration::from_secs(seconds)).await?
            }
            Call::Quotas(of) => response.quotas = session.quotas(&of, groups).await?,
            Call::SetQuota(of) if is_owner => {
                self.client.set_quota(session.subject(&of).await?.ok_or(Errno::INVAL)?, of.change).await?
            }
            Call::TrashRetention(()) => {
                response.trash_retention_s =
                    self.client.call_trash(TrashCall::Retention(())).await?.retention_s
            }
            Call::SetTrashRetention(seconds) if is_owner => {
                self.client.call_trash(TrashCall::SetRetention(seconds)).await?;
            }
            Call::CreateSnapshot(of) => {
                response.snapshots = session.client.create_snapshot(user, of.path(), of.name.clone()).await?
            }
            Call::RemoveSnapshot(of) => {
                response.snapshots.snapshots =
                    vec![session.client.remove_snapshot(user, of.path(), &of.name).await?]
            }
            Call::ListSnapshots(of) => {
                response.snapshots = session.client.list_snapshots(user, of.path.as_deref()).await?
            }
            Call::SetSnapshotPolicy(policy) => session.client.set_snapshot_policy(user, policy).await?,
            Call::Changed(order) => session.changed(&order).await?,
            Call::Dump(()) if is_owner => session.dump().await?,
            Call::CheckUsage(repairs) if is_owner => {
                response.miscounts = session.check_usage(repairs).await?
            }
            Call::ListTrash(below) => session.list_trash(&below, false).await?,
            Call::EmptyTrash(below) => session.list_trash(&below, true).await?,
            Call::Restore(_) if self.is_in_job(peer) => {
                return Err(not_undoable("restore the files before the job"));
            }
            Call::Restore(order) => response.restored = session.restore(&order).await?,
            Call::Admin(_)
            | Call::Dump(())
            | Call::CheckUsage(_)
            | Call::SetTrashRetention(_)
            | Call::SetQuota(_)
            | Call::Rebalance(_)
            | Call::SetScrubInterval(_)
            | Call::Migrate(_)
            | Call::ReplaceStores(_)
            | Call::ReplaceStore(_)
            | Call::Stores(_)
            | Call::Leave(()) => {
                return Err(Errno::PERM.into());
            }
            Call::Stats(()) => {
                let traffic = self.servers.traffic();
                let cache = self.mount.as_ref().map(|mount| mount.cache_stats()).unwrap_or_default();
                response.stats = Stats {
                    cache_hits: cache.hits,
                    cache_misses: cache.misses,
                    revocations: cache.revocations,
                    flushes: cache.flushes,
                    cache_locks: cache.locks,
                    cache_bytes: cache.bytes,
                    dirty_bytes: cache.dirty_bytes,
                    uptime_ms: self.started.elapsed().as_millis() as u64,
                    node: self.node.0,
                    requests: traffic.requests,
                    local_bytes: traffic.local_bytes,
                    inline_bytes: traffic.inline_bytes,
                    one_sided_bytes: traffic.one_sided_bytes,
                    disk_io: traffic.disk_io.into(),
                    errors: self.servers.problems(),
                    is_disk_hung: self.servers.is_disk_hung(),
                };
            }
        }
        Ok(response)
    }

    fn is_in_job(&self, peer: UCred) -> bool {
        self.mount.as_ref().zip(peer.pid()).is_some_and(|(mount, pid)| mount.is_in_job(pid.cast_unsigned()))
    }

    /// Refuses to create a missing `path` for a job with undo records, because only the mount makes those.
    pub async fn check_creation(&self, peer: UCred, client: &Client, path: &str) -> Result<(), Error> {
        match self.is_in_job(peer)
            && if_present(client.resolve(path, peer.uid(), peer.gid()).await)?.is_none()
        {
            true => Err(not_undoable("give the layout to a directory, and create the file in that")),
            false => Ok(()),
        }
    }

    async fn migrate(
        &self,
        MigrateRequest { ino, place, copies, pattern }: MigrateRequest,
    ) -> Result<(), Error> {
        let client = &self.client;
        if let Some(copies) = copies {
            client.set_copies_of(ino, copies, 0).await?;
        }
        match (pattern, place) {
            (None, _) => Ok(()),
            (Some(pattern), Some(place)) => client.restripe(place, pattern).await,
            (pattern, None) => client
                .change(client.caller(0, 0), NamespaceOp::SetPattern(SetPattern { ino, pattern }))
                .await
                .map(drop),
        }
    }
}

fn not_undoable(remedy: &str) -> Error {
    refused("a job with --every cannot do this, because a recovery could not undo it", remedy)
}

/// Whether any user may send this request.
fn is_public(request: &admin::Request) -> bool {
    match &request.call {
        Some(admin::Call::Survey(survey)) => survey.depth() == SurveyDepth::Count,
        call => matches!(call, Some(admin::Call::Overview(()))),
    }
}

/// Whether the request only counts files, which any user may do.
fn is_count(request: &StoresRequest) -> bool {
    matches!(&request.call, Some(StoresCall::Survey(survey)) if survey.request.depth() == SurveyDepth::Count)
}
