//! The loans that this node hosts, and who holds them.

use super::child::LentChild;
use super::errno_of;
use super::stream::LentStream;
use super::wire::{Call, CallKind, CallResult, HoldId};
use crate::peers::Peers;
use crate::server::{LentTree, Server, SharedOffset};
use crate::wire::{Credentials, RunId, TreeId};
use base::NodeId;
use parking_lot::Mutex;
use pm::loans::ObjectId;
use rustix::io::{Errno, Result};
use std::collections::{HashMap, HashSet};
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::timeout;

const LOANS_MAX: usize = 16_384;
/// How often the host checks that the holders' forwarders still run.
const SWEEP_INTERVAL: Duration = Duration::from_secs(2);

/// One run of a node's forwarder.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub struct Borrower {
    pub node: NodeId,
    pub run: RunId,
}

#[derive(Clone)]
pub enum Lent {
    Tree(Arc<LentTree>),
    Stream(Arc<LentStream>),
    Child(Arc<LentChild>),
}

struct Entry {
    lent: Lent,
    holds: HashMap<HoldId, Borrower>,
    /// Dropping it ends the calls that wait.
    alive: watch::Sender<()>,
}

pub struct Host {
    server: Arc<Server>,
    entries: Mutex<HashMap<u64, Entry>>,
}

impl Host {
    pub fn start(peers: Arc<Peers>, server: Arc<Server>) -> Arc<Host> {
        let host = Arc::new(Host { server, entries: Mutex::default() });
        service::task::spawn(host.clone().sweep(peers));
        host
    }

    pub fn get(&self, loan: u64) -> Result<Lent> {
        self.entries.lock().get(&loan).map(|entry| entry.lent.clone()).ok_or(Errno::HOSTDOWN)
    }

    pub fn has_lent_offset(&self, file: ObjectId) -> bool {
        let entries = self.entries.lock();
        entries.values().any(|entry| matches!(&entry.lent, Lent::Tree(tree) if tree.shares_offset_in(file)))
    }

    pub fn insert(&self, loan: u64, lent: Lent, hold: HoldId, by: Borrower) -> Result<()> {
        let mut entries = self.entries.lock();
        if entries.len() >= LOANS_MAX {
            return Err(Errno::NFILE);
        }
        entries.entry(loan).or_insert_with(|| {
            if let Lent::Tree(tree) = &lent {
                self.server.lend(TreeId(loan), tree);
            }
            Entry { lent, holds: [(hold, by)].into(), alive: watch::Sender::new(()) }
        });
        Ok(())
    }

    pub async fn tree(root: OwnedFd, user: Credentials, offset: Option<Arc<SharedOffset>>) -> Result<Lent> {
        let tree = service::task::spawn_blocking(|| LentTree::new(root, user, offset))
            .await
            .map_err(|_| Errno::IO)?;
        Ok(Lent::Tree(Arc::new(tree.map_err(errno_of)?)))
    }

    fn release(&self, loan: u64, hold: HoldId) {
        let mut entries = self.entries.lock();
        let Some(entry) = entries.get_mut(&loan) else { return };
        entry.holds.remove(&hold);
        if let Lent::Stream(stream) = &entry.lent {
            stream.detach(hold);
        }
        if entry.holds.is_empty()
            && let Some(Entry { lent, .. }) = entries.remove(&loan)
        {
            self.server.end_loan(TreeId(loan));
            // Closing a removed file, or a socket that lingers, takes time.
            service::task::spawn_blocking(|| drop(lent));
        }
    }

    pub async fn answer(self: Arc<Self>, from: Borrower, call: Call) -> Result<CallResult> {
        if matches!(call.kind(), CallKind::LendOpenFile | CallKind::LendParent) {
            return self.derive(from, &call).await;
        }
        let mut alive = self.entries.lock().get(&call.loan).ok_or(Errno::HOSTDOWN)?.alive.subscribe();
        tokio::select! {
            biased;
            result = self.run(from, &call) => result,
            _ = alive.changed() => Err(Errno::HOSTDOWN),
        }
    }

    async fn run(&self, from: Borrower, call: &Call) -> Result<CallResult> {
        let (hold, mut result) = (HoldId(call.hold), CallResult::default());
        match (CallKind::try_from(call.kind).map_err(|_| Errno::PROTO)?, self.get(call.loan)?) {
            (CallKind::Probe, Lent::Stream(stream)) => result.number = stream.has_room().into(),
            (CallKind::Probe, Lent::Tree(_)) if call.number != 0 => {
                let mount = (from.run, call.number);
                result.number = self.server.has_failed_mapping(TreeId(call.loan), mount).await.into();
            }
            (CallKind::Probe, _) => {}
            (CallKind::Attach, lent) => {
                if let Lent::Stream(stream) = lent {
                    stream.attach(hold, call.number)?;
                }
                self.entries.lock().entry(call.loan).and_modify(|entry| _ = entry.holds.insert(hold, from));
            }
            (CallKind::Release, lent) => {
                drop(lent);
                self.release(call.loan, hold);
            }
            (CallKind::InspectLocks, Lent::Tree(tree)) => {
                result.number = tree.locks(from.run, call.number) as u64
            }
            (_, Lent::Stream(stream)) => result.data = stream.answer(hold, call).await?,
            (CallKind::Wait, Lent::Child(child)) => {
                result.number = child.wait(call.number as u32).await.into()
            }
            _ => return Err(Errno::PROTO),
        }
        Ok(result)
    }

    async fn derive(&self, from: Borrower, call: &Call) -> Result<CallResult> {
        let Lent::Tree(origin) = self.get(call.origin)? else { return Err(Errno::PROTO) };
        let root = match call.kind() {
            CallKind::LendParent => origin.parent()?,
            _ => origin.open_file(from.run, call.number)?,
        };
        let object = ObjectId::of(&root)?;
        let offset = origin.shared_offset().filter(|_| call.has_shared_offset).map(SharedOffset::try_clone);
        let tree = Host::tree(root, origin.user(), offset.transpose()?.map(Arc::new)).await?;
        self.insert(call.loan, tree, HoldId(call.hold), from)?;
        Ok(CallResult { object, ..CallResult::default() })
    }

    /// Releases the holds of forwarders that have ended.
    async fn sweep(self: Arc<Self>, peers: Arc<Peers>) {
        let mut map = peers.map.subscribe();
        loop {
            let _ = timeout(SWEEP_INTERVAL, map.changed()).await;
            let mut holds: Vec<(u64, HoldId, Borrower)> = Vec::new();
            for (&loan, entry) in self.entries.lock().iter() {
                holds.extend(entry.holds.iter().map(|(&hold, &by)| (loan, hold, by)));
            }
            for by in holds.iter().map(|hold| hold.2).collect::<HashSet<_>>() {
                let is_down = map.borrow().live(by.node).is_none();
                let located = timeout(SWEEP_INTERVAL / 2, peers.locate(by.node, false));
                if is_down || located.await.ok().flatten().is_some_and(|now| now.run != by.run.0) {
                    holds.iter().filter(|hold| hold.2 == by).for_each(|hold| self.release(hold.0, hold.1));
                }
            }
        }
    }
}
