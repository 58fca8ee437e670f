//! The server's callbacks, and dropping what the kernel has cached.

mod sizes;

use super::names::KernelDentry;
use super::state::RevocationStep;
use super::turn::{IDLE, Turn};
use super::{Backend, Cache, now};
use crate::host::has_canary;
use crate::model::{EntryName, Error, NamesVersion};
use crate::peers::until_executed;
use crate::rpc::{
    self, Callback, CallbackRequest, CallbackResponse, KeptLock, LockRef, MetadataCall, NamespaceOp,
    PROTOCOL, RemovedSince, idempotent,
};
use base::limits::shrinkable;
use fabric::{Message, Peer, Reply, Service};
use prost::Message as _;
use rustix::io::Errno;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout, timeout_at};

/// How long a revocation that arrives before its lock's grant waits for that grant, so that the lock is used at least once.
const REPLY_WAIT: Duration = Duration::from_millis(20);
/// How long a new leader's revocation waits for I/O under a lock. Locks still in use then are reported as kept, because the
/// leader serves no request until all caches have answered.
const IO_WAIT: Duration = Duration::from_secs(1);
/// The records of dropped locks are freed after this time, so that the rest of a failover does not compete with that.
const FREE_DELAY: Duration = Duration::from_secs(3);

/// Handles the callbacks to a client's cache.
pub struct CallbackService<B>(pub B, pub Arc<Cache>, pub sizes::SizeUpdates);

impl<B: Backend> Service for CallbackService<B> {
    fn handle(self: Arc<Self>, from: Peer, request: Message) -> Reply {
        Reply::later(async move {
            let (errno, kept) = self
                .execute(from, request)
                .await
                .map_or_else(|error| (rpc::code(&error), Vec::new()), |kept| (0, kept));
            Message {
                head: CallbackResponse { errno, protocol: PROTOCOL, kept }.encode_to_vec().into(),
                ..Message::default()
            }
        })
    }
}

impl<B: Backend> CallbackService<B> {
    async fn execute(&self, from: Peer, message: Message) -> Result<Vec<KeptLock>, Error> {
        let CallbackService(client, cache, size_updates) = self;
        let request = CallbackRequest::decode(message.head).map_err(|_| Errno::PROTO)?;
        cache.peers.admit(from.node, request.sender)?;
        // The kernel of an earlier incarnation may still have a mount, which this daemon cannot reach.
        if request.incarnation != 0 && request.incarnation != cache.peers.incarnation() {
            return Err(Errno::STALE.into());
        }
        cache.predecessor.resumed.wait().await;
        match request.call.ok_or(Errno::NOSYS)? {
            Callback::Revoke(rpc::Revoke { turn: Some(directory), .. }) => cache.finish_turn(directory).await,
            Callback::Revoke(rpc::Revoke { idle: Some(count @ 1..), .. }) => {
                cache.recall(client, count).await?
            }
            Callback::Revoke(revoke) => cache.revoke(client, &revoke.locks).await?,
            Callback::RevokeCaching(()) => return cache.revoke_all(client, true, request.accepts_kept).await,
            Callback::RevokeAll(()) => return cache.revoke_all(client, false, request.accepts_kept).await,
            Callback::Flush(()) => {
                // The reply brings the current settings, so the second flush covers all that was placed under the old ones.
                cache.send_changes(true).await?;
                cache.drain_all(client).await;
                cache.flush().await?
            }
            Callback::WriteBack(()) => {
                cache.kernel.write_back_mappings().await;
                cache.drain_all(client).await;
                cache.flush().await?
            }
            Callback::Confirm(seen) => return cache.confirm(&seen.files).await,
            Callback::Freeze(freeze) => cache.freeze(client, freeze).await?,
            Callback::FlushMetadata(()) => cache.flush().await?,
            Callback::Thaw(attempt) => {
                client.on_thaw();
                cache.gate.thaw(attempt)?
            }
            Callback::FlushFile(ino) => {
                cache.drain(client, ino).await;
                client.on_flushed(ino);
            }
            Callback::Grown(ino) => cache.follow_growth(client, size_updates, ino).await?,
            Callback::Moved(moved) => {
                cache.due.moved.lock().extend(moved.directories);
                cache.due.has_moved.notify_one();
            }
            Callback::Settle(round) => {
                client.on_settle(round).await;
                cache.drain_all(client).await;
                cache.flush().await?
            }
        }
        Ok(Vec::new())
    }
}

impl Cache {
    /// Waits until nothing of a turn is left.
    async fn outlast(&self, mut rest_at: impl FnMut(Duration) -> Option<Duration>) {
        loop {
            let changed = self.changed.notified();
            match rest_at(now().steady) {
                None => return,
                Some(rest) if rest > IDLE / 2 => drop(timeout(rest / 2, changed).await),
                Some(rest) => crate::host::sleep_exactly_until(now().steady + rest).await,
            }
        }
    }

    /// A directory's turn is counted from the leader's call, which may overtake the grant.
    async fn finish_turn(&self, directory: u64) {
        let (mut turn, mut used) = (Turn::default(), now().steady - IDLE / 2);
        turn.begin(now().steady, Turn::DIRECTORY);
        let rest_at = |now| {
            let is_checking = self.exclusions.name_checks.try_write().is_err();
            used = if is_checking { now } else { used.max(self.state().last_use(now, directory)) };
            turn.io_ended = Some(used);
            turn.rest(now, used)
        };
        self.outlast(rest_at).await
    }

    async fn revoke(self: &Arc<Self>, client: &impl Backend, locks: &[LockRef]) -> Result<(), Error> {
        self.counters.revocations.fetch_add(locks.len() as u64, Relaxed);
        let has_arrived = || {
            let state = self.state();
            !locks.iter().any(|lock| state.requests.is_under_way(lock.number))
        };
        let _ =
            timeout(shrinkable(REPLY_WAIT, Duration::ZERO), crate::host::until(&self.changed, has_arrived))
                .await;
        // The kernel caches nothing under a delegation of file locks.
        if locks.iter().any(|lock| rpc::delegated_file(lock.ino).is_none()) {
            self.predecessor.outlive().await;
        }
        self.outlast(|now| locks.iter().find_map(|lock| self.state().rest_of_turn(now, lock.ino))).await;
        locks.iter().for_each(|lock| self.state().begin_revocation(*lock));
        self.give_up(client, locks.iter().map(|lock| lock.ino).collect(), false).await
    }

    /// Returns the locks under which the confirmations have been recorded.
    async fn confirm(&self, files: &[rpc::Confirmation]) -> Result<Vec<KeptLock>, Error> {
        let confirm = |seen: &rpc::Confirmation| {
            let mut state = self.state();
            if state.confirm(seen)? {
                let _ = self.notifier().invalidate_attributes(seen.ino);
            }
            state.kept(seen.ino)
        };
        let kept = files.iter().filter_map(confirm).collect();
        self.due.flush_soon.notify_one();
        self.flush().await.map(|()| kept)
    }

    /// Gives up so many idle locks, and tells the leader.
    pub async fn recall(self: &Arc<Self>, client: &impl Backend, count: u32) -> Result<(), Error> {
        self.predecessor.outlive().await;
        let inos = self.state().begin_recall(count as usize);
        self.give_up(client, inos, true).await?;
        let has_releases = self.state().requests.has_releases();
        self.send_changes(has_releases).await
    }

    pub(super) async fn revoke_all(
        self: &Arc<Self>,
        client: &impl Backend,
        only_caching: bool,
        may_keep: bool,
    ) -> Result<Vec<KeptLock>, Error> {
        self.predecessor.outlive().await;
        let inos = {
            let mut state = self.state();
            let unused = state.drop_unused_locks(now().steady);
            service::task::spawn(async move {
                sleep(FREE_DELAY).await;
                crate::host::spawn_blocking(move || drop(unused));
            });
            state.begin_revoking_all(only_caching)
        };
        let deadline = may_keep.then(|| Instant::now() + shrinkable(IO_WAIT, Duration::ZERO));
        let kept = self.give_up_by(client, inos, false, deadline).await?;
        for ino in kept.iter().map(|kept| kept.lock.ino) {
            let (cache, client) = (self.clone(), client.clone());
            service::task::spawn(async move { cache.give_up(&client, vec![ino], true).await });
        }
        self.flush().await.map(|()| kept)
    }

    /// Completes revocations that have begun.
    pub(super) async fn give_up(
        self: &Arc<Self>,
        client: &impl Backend,
        inos: Vec<u64>,
        tell: bool,
    ) -> Result<(), Error> {
        self.give_up_by(client, inos, tell, None).await.map(drop)
    }

    /// Like `give_up`, but keeps and returns the locks that are still in use at `deadline`.
    async fn give_up_by(
        self: &Arc<Self>,
        client: &impl Backend,
        inos: Vec<u64>,
        tell: bool,
        deadline: Option<Instant>,
    ) -> Result<Vec<KeptLock>, Error> {
        let mut kept = Vec::new();
        inos.iter().for_each(|&ino| self.start_writes(client, ino));
        for ino in inos {
            tokio::task::coop::consume_budget().await;
            loop {
                let changed = self.changed.notified();
                let step = self.state().revocation_step(now().steady, ino, tell);
                match step {
                    RevocationStep::Wait => {
                        self.start_writes(client, ino);
                        match deadline {
                            None => changed.await,
                            Some(deadline) if Instant::now() < deadline => {
                                drop(timeout_at(deadline, changed).await)
                            }
                            Some(_) => break kept.extend(self.state().kept(ino)),
                        }
                        continue;
                    }
                    RevocationStep::Hold(until) => crate::host::sleep_exactly_until(until).await,
                    RevocationStep::InvalidatePages { range, read_only } => {
                        self.changed.notify_waiters();
                        if read_only {
                            self.secure_size(client, ino).await;
                        }
                        self.kernel.invalidate_pages(ino, range).await;
                        self.state().pages_invalidated(ino);
                    }
                    RevocationStep::InvalidateAttributes { until, listing } => {
                        self.kernel.invalidate_attributes(ino, until, listing).await;
                        self.state().attributes_invalidated(ino, listing);
                    }
                    RevocationStep::Flush => until_executed(|| self.flush()).await?,
                    RevocationStep::Done => break,
                }
                self.changed.notify_waiters();
            }
            self.changed.notify_waiters();
        }
        Ok(kept)
    }

    /// Drops those of the kernel's names in a directory that have changed since its lock was lost.
    pub async fn check_names(&self, parent: u64, version: NamesVersion) -> Result<(), Error> {
        let unknown_for = self.state().names.unknown_for(parent, now().steady);
        if let Some(rest) = unknown_for {
            sleep(rest).await;
        }
        let _checking = self.exclusions.name_checks.read().await;
        let (since, mut removed) = (self.state().names.outdated_since(parent, version), None);
        if let Some(since) = since {
            let call = MetadataCall::RemovedSince(RemovedSince { directory: parent, removed: since });
            let response = Box::pin(self.peers.metadata(call)).await;
            removed = response.ok().map(|response| (since, response.removed_names.into_iter().collect()));
        }
        let doubtful = self.state().names.doubtful(parent, version, now().steady, removed);
        for (name, KernelDentry { ino, until }) in doubtful {
            let Some(rest) = until.checked_sub(now().steady) else { continue };
            let lookup = idempotent(NamespaceOp::Lookup(EntryName { parent, name: name.clone() }));
            let current = match Box::pin(self.call(&lookup, false)).await {
                Err(Error::Errno(Errno::NOENT)) => 0,
                found => found?.reply.attr.map_or(0, |attr| attr.ino),
            };
            if current != ino && !has_canary!(KeepsChangedNames) {
                self.state().names.set_contended(parent, now().steady);
                let dropped = name.clone();
                // The caller may hold the directory's kernel lock, which blocks the invalidation. The name then has to
                // expire.
                let invalidated = timeout(
                    rest,
                    self.kernel.notify_blocking(move |notifier| notifier.invalidate_name(parent, &dropped)),
                )
                .await;
                let mut state = self.state();
                state.names.dropped(parent, &name, until);
                if invalidated.is_ok() {
                    state.sightings.invalidated(ino, &EntryName { parent, name }, until);
                }
            }
        }
        self.state().names.checked(parent, version, now().steady);
        Ok(())
    }
}
