//! Brings every object to its number of copies, in the background and at a limited rate: after a failure, for a drain, and
//! when the number has changed. Files stay in use meanwhile.

pub mod plan;

use super::background::logged;
use super::namespace::Copies;
use super::record::Inode;
use super::server::MetadataServer;
use crate::admin::StoreState;
use crate::error::Error;
use crate::rpc::{ObjectCall, ObjectId, ObjectList, RebuildStep};
use base::NodeId;
use futures_util::StreamExt;
use parking_lot::Mutex;
use plan::{Health, Step, Stores};
use rustix::io::Errno;
use std::collections::{BTreeSet, HashMap};
use std::ops::Bound;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep_until, timeout};

const OBJECTS_AT_ONCE: usize = 8;
/// With more files in the backlog, all are looked at.
const BACKLOG_MAX: usize = 1 << 16;
/// Failures of one object before it waits for the next retry.
const FAILURES_MAX: usize = 2;
/// The pause before failed work is repeated doubles from the first to the second.
const RETRY: [Duration; 2] = [Duration::from_secs(1), Duration::from_secs(300)];
const IDLE_CHECK: Duration = Duration::from_secs(1);
const MARKS_PER_PAGE: usize = 256;

/// The files that may need a step.
#[derive(Default)]
pub struct Backlog {
    due: Mutex<Files>,
    changed: Notify,
    /// Since when stores have been out of service, as far as this leader knows.
    away: Mutex<HashMap<NodeId, Instant>>,
}

#[derive(Default)]
struct Files {
    all: bool,
    inos: BTreeSet<u64>,
}

impl Files {
    fn add(&mut self, ino: u64) {
        self.all |= self.inos.len() == BACKLOG_MAX;
        self.inos.extend((!self.all).then_some(ino));
    }

    fn is_empty(&self) -> bool {
        !self.all && self.inos.is_empty()
    }
}

impl Backlog {
    pub fn add(&self, ino: u64) {
        self.due.lock().add(ino);
        self.wake();
    }

    pub fn add_all(&self) {
        self.due.lock().all = true;
        self.wake();
    }

    pub fn wake(&self) {
        self.changed.notify_one();
    }
}

impl MetadataServer {
    pub(super) fn stores(&self) -> Result<Stores, Error> {
        let delay = self.namespace(|namespace| Ok(namespace.index.settings.rebuild_delay_s()))?;
        let mut stores = Stores::default();
        for node in self.peers.view().nodes.iter().map(membership::Node::node_id) {
            let (record, state) =
                (self.namespace(|namespace| Ok(namespace.node(node)))?, self.store_state(node));
            let mut away = self.backlog.away.lock();
            let health = if state == StoreState::Up {
                away.remove(&node);
                if record.draining { Health::Draining } else { Health::Good }
            } else {
                let is_late =
                    away.entry(node).or_insert_with(Instant::now).elapsed().as_secs() >= delay.into();
                if is_late || record.draining { Health::Lost } else { Health::Away }
            };
            stores.health.insert(node, health);
            stores.eligible.extend((record.accepts_objects && !record.draining).then_some(node));
        }
        Ok(stores)
    }
}

/// Runs until it is dropped.
pub async fn run(server: &MetadataServer) {
    let rebuilder = Rebuilder { server, next_transfer: Mutex::new(Instant::now()), failed: Mutex::default() };
    let (mut stores, mut retry_at, mut pause) = (Stores::default(), Instant::now(), RETRY[0]);
    loop {
        let mut due = std::mem::take(&mut *server.backlog.due.lock());
        let before = std::mem::replace(&mut stores, logged(server.stores()));
        if before != stores {
            (due.all, pause) = (true, RETRY[0]);
        }
        if Instant::now() >= retry_at && !rebuilder.failed.lock().is_empty() {
            let failed = std::mem::take(&mut *rebuilder.failed.lock());
            due.all |= failed.all;
            due.inos.extend(failed.inos);
            (retry_at, pause) = (Instant::now() + pause, (pause * 2).min(RETRY[1]));
        }
        if !due.is_empty() {
            logged(rebuilder.pass(due).await);
        }
        let _ = timeout(IDLE_CHECK, server.backlog.changed.notified()).await;
    }
}

struct Rebuilder<'a> {
    server: &'a MetadataServer,
    next_transfer: Mutex<Instant>,
    failed: Mutex<Files>,
}

impl Rebuilder<'_> {
    async fn pass(&self, due: Files) -> Result<(), Error> {
        if !due.all {
            let inos: Vec<u64> = due.inos.into_iter().collect();
            for inos in inos.chunks(MARKS_PER_PAGE) {
                self.rebuild_files(self.server.namespace(|namespace| namespace.inodes(inos))?).await?;
            }
            for ino in inos {
                self.remove_garbage(ino, ino).await?;
            }
            return Ok(());
        }
        let mut next = 0;
        loop {
            let inodes = self.server.namespace(|namespace| namespace.inodes_from(next))?;
            let Some(last) = inodes.last() else { return self.remove_garbage(0, u64::MAX).await };
            next = last.ino + 1;
            self.rebuild_files(inodes).await?;
            tokio::task::yield_now().await;
        }
    }

    async fn rebuild_files(&self, inodes: Vec<Inode>) -> Result<(), Error> {
        let (stores, mut objects) = (self.server.stores()?, Vec::new());
        self.server.namespace(|namespace| {
            for inode in &inodes {
                let wanted = namespace.wanted_copies(inode);
                let is_due = |copies: &Copies| {
                    stores.next_step(&copies.listed, &copies.current, wanted, &[], 0).is_some()
                };
                objects.extend(
                    namespace.copies_in(inode).filter(is_due).map(|copies| (copies.object.into(), wanted)),
                );
            }
            Ok(())
        })?;
        let rebuild = |(object, wanted)| async move { logged(self.rebuild(object, wanted).await) };
        futures_util::stream::iter(objects).for_each_concurrent(OBJECTS_AT_ONCE, rebuild).await;
        Ok(())
    }

    async fn rebuild(&self, object: ObjectId, wanted: usize) -> Result<(), Error> {
        let (server, mut failed) = (self.server, Vec::new());
        while failed.len() < FAILURES_MAX
            && let Some(copies) = server.namespace(|namespace| namespace.copies_of(object))?
        {
            let (stores, spread) = (server.stores()?, object.ino as usize + object.stripe as usize);
            let (node, result) =
                match stores.next_step(&copies.listed, &copies.current, wanted, &failed, spread) {
                    None => break,
                    Some(Step::CopyTo(node)) => (node, self.copy(&copies, node, &stores).await),
                    Some(Step::Remove(node)) => (node, self.unlist(object, node).await),
                };
            match result {
                Ok(()) | Err(Error::Errno(Errno::NOENT)) => {}
                Err(Error::Stopped) => return Ok(()),
                Err(error) => {
                    tracing::warn!(object.ino, object.stripe, %node, %error, "cannot rebuild a copy; it is tried again later");
                    self.failed.lock().add(object.ino);
                    failed.push(node);
                }
            }
        }
        Ok(())
    }

    async fn unlist(&self, object: ObjectId, node: NodeId) -> Result<(), Error> {
        if !self.server.mark_stale(object, &[node]).await? {
            return Err(Errno::AGAIN.into());
        }
        self.server.run(|change| change.move_stale_copy(object, node, false)).await
    }

    async fn copy(&self, copies: &Copies, target: NodeId, stores: &Stores) -> Result<(), Error> {
        let (server, object) = (self.server, ObjectId::from(copies.object));
        let lost: Vec<NodeId> =
            copies.current.iter().copied().take_while(|node| !stores.serves(*node)).collect();
        let has_source = lost.is_empty() || server.mark_stale(object, &lost).await?;
        if !has_source || !server.namespace(|namespace| namespace.mark_stale(object, &[target]))? {
            return Err(Errno::AGAIN.into());
        }
        server.run(|change| change.move_stale_copy(object, target, true)).await?;
        let (placement, rebuild) = server.begin_rebuild(object, target).await?;
        let mut step = RebuildStep { rebuild, offset: None };
        let copied = async {
            let source = placement.primary().ok_or(Errno::NOENT)?;
            loop {
                let response = server.peers.copy(source, copies.object, ObjectCall::Rebuild(step)).await?;
                self.throttle(response.length).await?;
                step.offset = response.offset;
                if step.offset.is_none() {
                    return Ok::<(), Error>(());
                }
            }
        };
        let copied = copied.await;
        match server.end_rebuild(object, rebuild, copied.is_ok()).await? {
            true => Ok(()),
            false => copied.and(Err(Errno::AGAIN.into())),
        }
    }

    async fn throttle(&self, bytes: u64) -> Result<(), Error> {
        let mib_s = self.server.namespace(|namespace| Ok(namespace.index.settings.rebuild_mib_s()))?;
        let until = {
            let mut next = self.next_transfer.lock();
            *next = Instant::now()
                .max(*next + Duration::from_secs_f64(bytes as f64 / f64::from(1 << 20) / f64::from(mib_s)));
            *next
        };
        sleep_until(until).await;
        Ok(())
    }

    /// Destroys the stale copies of these files that no inode lists.
    async fn remove_garbage(&self, first: u64, last: u64) -> Result<(), Error> {
        let (server, view) = (self.server, self.server.peers.view());
        let end = Bound::Included((ObjectId { ino: last, stripe: u32::MAX }, NodeId(u32::MAX)));
        let mut start = Bound::Included((ObjectId { ino: first, stripe: 0 }, NodeId(0)));
        loop {
            let marks: Vec<(ObjectId, NodeId)> = server.namespace(|namespace| {
                Ok(namespace.index.stale.range((start, end)).take(MARKS_PER_PAGE).copied().collect())
            })?;
            let Some(&mark) = marks.last() else { return Ok(()) };
            start = Bound::Excluded(mark);
            for (object, node) in marks {
                let is_removed = view.node(node).is_none();
                if !is_removed && server.store_state(node) != StoreState::Up {
                    continue;
                }
                let copies = server.namespace(|namespace| namespace.copies_of(object))?;
                if copies.is_some_and(|copies| copies.listed.contains(&node)) {
                    continue;
                }
                server.sync().await?;
                let destroy = ObjectCall::Destroy(ObjectList { objects: vec![object.into()] });
                match is_removed || server.peers.store(node, destroy).await.is_ok() {
                    true => server.namespace(|namespace| namespace.unmark(object, node))?,
                    false => self.failed.lock().add(object.ino),
                }
            }
            tokio::task::yield_now().await;
        }
    }
}
