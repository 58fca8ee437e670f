//! Cluster-wide keys and listings. There is no name server: the nodes' kernels are asked, and a lock keeps two from creating one key.

use super::file_keys::{FileKeys, with_device};
use super::memory::{Attachments, Segments};
use super::namespace::{Inside, Namespace};
use super::setting::Setting;
use super::wire::{Found, Get, Kind, Query};
use crate::wire::Reply;
use base::NodeId;
use futures_util::future::join_all;
use rustix::io::{Errno, Result};
use service::Context;
use service::numbers::SYSTEM_V_OBJECTS;
use service::rpc::Error;
use std::sync::Arc;
use std::time::{Duration, Instant};

const LOCKSPACE: &[u8] = b"ssi.system-v";
const CALL_TIMEOUT: Duration = Duration::from_secs(2);
const RETRY_DELAY: Duration = Duration::from_millis(50);
/// When a wait for a daemon that lacks the service is logged. A starting daemon lacks it too, for a moment.
const REPORT_AFTER: Duration = Duration::from_secs(5);

pub struct Directory {
    pub context: Context,
    pub locks: dlm::Handle,
    pub namespace: Arc<Namespace>,
    pub file_keys: Arc<FileKeys>,
    pub setting: Setting,
    pub segments: Arc<Segments>,
    pub attachments: Arc<Attachments>,
}

impl Directory {
    pub async fn answer(self: Arc<Self>, query: Query) -> Found {
        self.answer_here(query)
            .await
            .unwrap_or_else(|errno| Found { errno: errno.raw_os_error(), ..Found::default() })
    }

    async fn answer_here(self: &Arc<Self>, query: Query) -> Result<Found> {
        let kind = query.find.as_ref().map_or(query.list(), Get::kind);
        let reachable =
            |ids: Vec<i32>| ids.into_iter().filter(|id| self.namespace.is_reachable(kind, *id)).collect();
        let mut found = Found::default();
        match query {
            Query { find: Some(get), .. } => {
                // A node-local object must not fail the call with its size or permissions.
                found.ids = reachable(vec![
                    self.get_here(Get { count: 0, bytes: 0, flags: 0, ..get.clone() }).await?,
                ]);
                if !found.ids.is_empty() {
                    found.ids = reachable(vec![self.get_here(get).await?]);
                } else if kind == Kind::Memory {
                    return Err(Errno::REMOTE);
                }
            }
            Query { list: Some(_), .. } => {
                found.ids = reachable(self.inside(move |own, inside| own.namespace.list(inside, kind)).await?)
            }
            Query { reloads_setting: true, .. } => _ = self.setting.reload().await.map_err(|_| Errno::IO)?,
            Query { segment: Some(call), .. } => {
                let reply = self.inside(move |own, inside| own.segments.execute(inside, &call)).await?;
                (found.ids, found.status) = (vec![reply.value as i32], reply.data);
            }
            Query { destroy: Some(id), .. } => {
                self.inside(move |own, inside| own.segments.destroy(inside, id)).await?
            }
            Query { lists_attachments: true, .. } => {
                found.ids = self.inside(|own, _| Ok(own.attachments.all())).await?
            }
            _ => return Err(Errno::AGAIN),
        }
        Ok(found)
    }

    /// Runs `work` on a thread in the view's IPC namespace.
    pub async fn inside<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&Directory, Inside) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let own = self.clone();
        self.namespace.spawn(move |inside| work(&own, inside?)).await.map_err(|_| Errno::IO)?
    }

    async fn get_here(self: &Arc<Self>, get: Get) -> Result<i32> {
        self.inside(move |own, inside| {
            own.file_keys.get(inside, &get, || match get.kind() {
                Kind::Memory if get.may_create() => own.segments.create(inside, &get),
                _ => own.namespace.get(inside, &get),
            })
        })
        .await
    }

    /// Waits until every other node has replied or is DOWN.
    pub async fn ask_others(self: &Arc<Self>, query: Query) -> Vec<Result<Vec<i32>>> {
        let mut others = Vec::from_iter(self.context.view().lives().map(|(node, ..)| node));
        others.retain(|node| *node != self.namespace.node);
        let mut calls = Vec::new();
        for node in others {
            calls.push(self.ask(node, &query));
        }
        join_all(calls).await.into_iter().map(|found| Ok(found?.ids)).collect()
    }

    /// Waits until the node has answered or is DOWN. Only then is it known to have nothing: going on without its answer could
    /// give one key two objects.
    pub async fn ask(self: &Arc<Self>, node: NodeId, query: &Query) -> Result<Found> {
        if node == self.namespace.node {
            return self.answer_here(query.clone()).await;
        }
        let (mut report_at, mut limit) = (Some(Instant::now() + REPORT_AFTER), CALL_TIMEOUT);
        loop {
            let start = Instant::now();
            match self.context.call::<Found>(node, SYSTEM_V_OBJECTS, query, limit).await {
                Ok(Found { errno: libc::EAGAIN, .. }) => {}
                Ok(found) => {
                    return Reply { errno: found.errno, ..Reply::default() }.checked().map(|_| found);
                }
                Err(Error::Down(_)) => return Ok(Found::default()),
                Err(Error::Fabric(_, fabric::Error::Refused { why: fabric::Refusal::NoService, .. })) => {
                    if report_at.take_if(|at| *at < start).is_some() {
                        tracing::warn!(
                            "a System V call waits for node {node}, whose ssid is starting or is too old to share \
                             keys; upgrade or stop that node"
                        );
                    }
                }
                // A node with many processes needs long to list its attachments.
                Err(_) => limit = limit.max(2 * start.elapsed()),
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    /// The ids on all other nodes.
    pub async fn list(self: Arc<Self>, kind: Kind) -> Result<Vec<i32>> {
        let lists = self.ask_others(Query { list: Some(kind.into()), ..Query::default() }).await;
        Ok(lists.into_iter().collect::<Result<Vec<_>>>()?.concat())
    }

    /// A segment's id for each attachment in the cluster.
    pub async fn attached(self: &Arc<Self>) -> Result<Vec<i32>> {
        let query = Query { lists_attachments: true, ..Query::default() };
        let (own, others) = tokio::join!(self.answer_here(query.clone()), self.ask_others(query));
        Ok(others.into_iter().chain([Ok(own?.ids)]).collect::<Result<Vec<_>>>()?.concat())
    }

    pub async fn get(self: Arc<Self>, get: Get) -> Result<i32> {
        if get.key == libc::IPC_PRIVATE {
            return self.get_here(get).await;
        }
        match self.find(&get).await {
            Err(Errno::NOENT) if get.may_create() => {}
            found => return found,
        }
        // All keys of one file share the lock.
        let name = dlm::Name::new(format!("{:?} {:#x}", get.kind(), with_device(get.key, 0)).as_bytes())
            .map_err(|_| Errno::INVAL)?;
        let lock = self.locks.lock(dlm::server::lockspace(LOCKSPACE), name, dlm::Mode::EX, dlm::Flags::NONE);
        let _lock = lock.await.map_err(|_| Errno::NOMEM)?;
        match self.find(&get).await {
            Err(Errno::NOENT) => self.get_here(get).await,
            found => found,
        }
    }

    /// Programs with per-node keys may have created the key on several nodes. Then this node's counts, or else the lowest node's.
    async fn find(self: &Arc<Self>, get: &Get) -> Result<i32> {
        const EXCLUSIVE: i32 = libc::IPC_CREAT | libc::IPC_EXCL;
        let is_exclusive = get.flags & EXCLUSIVE == EXCLUSIVE;
        let (count, bytes, flags) =
            if is_exclusive { (0, 0, 0) } else { (get.count, get.bytes, get.flags & !EXCLUSIVE) };
        let lookup = Get { count, bytes, flags, ..get.clone() };
        let mut found = self.get_here(lookup.clone()).await;
        if found == Err(Errno::NOENT) {
            let replies = self.ask_others(Query { find: Some(lookup), ..Query::default() }).await;
            let ids = replies.into_iter().map(|ids| ids?.pop().ok_or(Errno::NOENT));
            found = ids
                .filter(|id| *id != Err(Errno::NOENT))
                .min_by_key(|id| *id == Err(Errno::REMOTE))
                .unwrap_or(found);
        }
        if is_exclusive && matches!(found, Ok(_) | Err(Errno::REMOTE)) { Err(Errno::EXIST) } else { found }
    }
}
