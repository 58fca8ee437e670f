//! Cluster-wide keys and listings. There is no name server: the nodes' kernels are asked, and a lock keeps two from creating one key.

use super::file_keys::{FileKeys, with_device};
use super::lookup::{self, CallOutcome, Inquiry, NextStep};
use super::memory::{Attachments, Segments};
use super::namespace::{Inside, Namespace};
use super::setting::Setting;
use super::wire::{Found, Get, Kind, Query};
use base::NodeId;
use futures_util::future::join_all;
use rustix::io::{Errno, Result};
use service::Context;
use service::numbers::SYSTEM_V_OBJECTS;
use service::rpc::Error;
use std::sync::Arc;
use std::time::{Duration, Instant};

const LOCKSPACE: &[u8] = b"ssi.system-v";
const RETRY_DELAY: Duration = Duration::from_millis(50);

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

    /// Waits until the node has answered or is DOWN.
    pub async fn ask(self: &Arc<Self>, node: NodeId, query: &Query) -> Result<Found> {
        if node == self.namespace.node {
            return self.answer_here(query.clone()).await;
        }
        let (mut inquiry, began) = (Inquiry::begin(), Instant::now());
        loop {
            let start = Instant::now();
            let outcome = match self.context.call(node, SYSTEM_V_OBJECTS, query, inquiry.timeout).await {
                Ok(found) => CallOutcome::Reply(found),
                Err(Error::Down(_)) => CallOutcome::Down,
                Err(Error::Fabric(_, fabric::Error::Refused { why: fabric::Refusal::NoService, .. })) => {
                    CallOutcome::NoService
                }
                Err(_) => CallOutcome::Failed(start.elapsed()),
            };
            match inquiry.after(outcome, began.elapsed()) {
                NextStep::Return(result) => return result,
                NextStep::Retry => {}
                NextStep::WarnAndRetry => tracing::warn!(
                    "a System V call waits for node {node}, whose ssid is starting or is too old to share keys; \
                     upgrade or stop that node"
                ),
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

    /// This node's object with the key, or else another node's.
    async fn find(self: &Arc<Self>, get: &Get) -> Result<i32> {
        let search = lookup::without_creation(get);
        let mut found = self.get_here(search.clone()).await;
        if found == Err(Errno::NOENT) {
            found =
                lookup::first_found(self.ask_others(Query { find: Some(search), ..Query::default() }).await);
        }
        lookup::result_of(get, found)
    }
}
