//! Keeps a store in service while it works: it registers, proves that its disk works, reports, and after any trouble starts
//! over as a new daemon would.

use super::ObjectError;
use super::server::{ObjectServer, ServingState};
use super::store::Store;
use super::watchdog::DiskFailure;
use crate::host::now_ns;
use crate::model::{DiskNumber, Error};
use crate::rpc::{Registration, RegistrationStatus, StoreReport, VERSIONS_FORMAT};
use base::NodeId;
use futures_util::future::join_all;
use rustix::io::Errno;
use std::future::pending;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

const REPORT_INTERVAL: Duration = Duration::from_secs(5);
/// How often a store is looked at, to report early that it fills up or empties quickly, or that its load has changed.
const SPACE_INTERVAL: Duration = Duration::from_secs(1);
const RETRY: Duration = Duration::from_secs(1);
/// The minimum and maximum time that a repeatedly failing store stays out of service. It doubles with each failure.
const FLAP_PAUSE: [Duration; 2] = [Duration::from_secs(5), Duration::from_secs(120)];
/// After this long in service, a store's next failure no longer counts as a repeated one.
const STABLE: Duration = Duration::from_secs(600);

impl ObjectServer {
    pub fn is_in_service(&self) -> bool {
        self.serving_store().is_ok()
    }

    pub fn is_disk_hung(&self) -> bool {
        self.trouble().is_some() && self.registration.lock().is_stalled
    }

    /// Ends a server whose disk has got another. It must not run any more.
    pub(super) fn retire(&self) {
        self.state.send_replace(ServingState::Out("it has been replaced".into()));
    }

    pub fn directory(&self) -> &str {
        &self.setting.directory
    }

    /// Why the store could not be opened, or has gone out of service since.
    pub fn problem(&self) -> Option<String> {
        let refused = self.copies.as_ref().err().filter(|_| self.registration.lock().has_failed);
        self.trouble().or(refused.map(ObjectError::to_string))
    }

    /// Why the store has gone out of service since it was opened.
    pub fn trouble(&self) -> Option<String> {
        if let ServingState::Out(why) | ServingState::ReadOnly(why) = &*self.state.borrow() {
            Some(why.clone())
        } else {
            None
        }
    }

    pub async fn registered(&self) {
        let _ = self.state.subscribe().wait_for(|state| *state != ServingState::Registering).await;
    }

    /// Makes the objects durable. If nothing changes them afterwards, a crash loses nothing, and the next daemon knows that.
    pub async fn sync_open_objects(&self) -> Result<(), Errno> {
        let Ok(copies) = &self.copies else { return Ok(()) };
        let (mut state, store) = (self.state.subscribe(), &copies.store);
        let now = state.borrow_and_update().clone();
        match now {
            ServingState::Registering => Ok(()),
            ServingState::Out(_) | ServingState::ReadOnly(_) => Err(Errno::IO),
            ServingState::Serving => tokio::select! {
                biased;
                _ = state.changed() => Err(Errno::IO),
                synced = store.sync_and_mark_clean(store.superblock.quiet()) => synced.map_err(|fault| fault.errno()),
            },
        }
    }

    /// Registers the store, serves, and recovers from failures, until it is dropped.
    pub async fn run(&self) {
        let store = self.copies.as_ref().ok().map(|copies| &*copies.store);
        if let Some(store) = store {
            let mut registration = self.registration.lock();
            registration.was_dirty = store.superblock.contents().is_dirty;
            registration.has_lost_writes = store.has_inherited_failure;
            registration.location = store.superblock.location;
        }
        let mut pause = Duration::ZERO;
        loop {
            let started = Instant::now();
            let trouble = tokio::select! {
                biased;
                trouble = self.watch(store) => Some(trouble),
                () = self.serve_until_recalled(store) => None,
            };
            let had_registered = self.state.send_replace(ServingState::Registering) == ServingState::Serving;
            let Some(store) = store else { continue };
            if started.elapsed() >= STABLE {
                pause = Duration::ZERO;
            }
            if self.recover(store, trouble, had_registered, pause).await {
                pause = (pause * 2).clamp(FLAP_PAUSE[0], FLAP_PAUSE[1]);
            }
        }
    }

    /// Takes the place of [`ObjectServer::run`], and keeps the store out of service until it is dropped.
    pub async fn withdraw(&self, why: &str) {
        let Ok(copies) = &self.copies else { return self.run().await };
        tracing::error!("the object store is out of service: {why}");
        {
            let mut registration = self.registration.lock();
            (registration.has_failed, registration.is_stalled) = (true, false);
        }
        self.state.send_replace(ServingState::Out(why.into()));
        self.report_trouble(&copies.store).await;
    }

    async fn watch(&self, store: Option<&Store>) -> DiskFailure {
        let Some(store) = store else { return pending().await };
        store.disk.trouble(|| self.peers.hang_limit(), || store.volume.completed_writes()).await
    }

    /// Serves until the metadata server wants the store to register again.
    async fn serve_until_recalled(&self, store: Option<&Store>) {
        let mut standing = self.register(store).await;
        // Report the new generation before serving, so that a rollback to a snapshot from before this start is always detected.
        let _ = self.report(store).await;
        self.state.send_replace(ServingState::Serving);
        let reports = async {
            let mut adopted = VERSIONS_FORMAT - 1;
            loop {
                if standing.format > adopted {
                    adopted = standing.format;
                    (self.setting.adopt_format)(adopted);
                }
                standing = self.report(store).await.unwrap_or_default();
                if standing.must_register && self.reaches(&standing.must_reach).await {
                    return;
                }
                self.until_report_is_due(store).await;
            }
        };
        let upkeep = async {
            let Some(store) = store else { return pending().await };
            tokio::join!(biased; store.sync_periodically(), probe(store));
        };
        tokio::select! {
            biased;
            () = reports => {}
            () = upkeep => {}
        }
    }

    async fn register(&self, store: Option<&Store>) -> RegistrationStatus {
        let registration = {
            let mut registration = self.registration.lock();
            registration.run = (registration.run + 1).max(now_ns().unsigned_abs());
            registration.generation = store.map_or(0, |store| store.superblock.contents().generation);
            registration.has_failed &= store.is_none();
            registration.is_stalled = false;
            *registration
        };
        self.copies.iter().for_each(|copies| copies.placements.invalidate_all());
        self.copies.iter().for_each(|copies| copies.new_lives.begin_run());
        let mut views = self.peers.watch();
        loop {
            // After lost writes, first check that the metadata server knows reports: one of format 2 would ignore the loss
            // and leave the copies current.
            let is_understood = !registration.has_lost_writes || self.report(store).await.is_ok();
            if is_understood && let Ok(response) = self.peers.metadata(registration.into_call()).await {
                let standing = response.standing.unwrap_or_default();
                if let Some(store) = store {
                    // Ignore an error: the watchdog reports disk failures.
                    let _ = store.superblock.advance(standing.generation).await;
                    if registration.has_lost_writes {
                        let _ = store.superblock.forget_failure().await;
                    }
                }
                let mut registered = self.registration.lock();
                (registered.was_dirty, registered.has_lost_writes) = (false, false);
                return standing;
            }
            let _ = timeout(RETRY, views.changed()).await;
        }
    }

    async fn report(&self, store: Option<&Store>) -> Result<RegistrationStatus, Error> {
        let run = self.registration.lock().run;
        let report = StoreReport {
            knows_delegations: true,
            run,
            generation: store.map_or(0, |store| store.superblock.contents().generation),
            space: store.and_then(|store| store.room().ok()),
            trouble: self.problem().unwrap_or_default(),
            slow: if self.peers.disk == DiskNumber::FIRST { self.peers.waits.slow() } else { Vec::new() },
            disk: self.peers.disk.0.into(),
            directory: self.setting.directory.clone(),
            machine: self.setting.machine,
            is_busy: self.activity.is_busy(),
        };
        Ok(self.peers.metadata(report.into_call()).await?.standing.unwrap_or_default())
    }

    async fn until_report_is_due(&self, store: Option<&Store>) {
        let Some(store) = store else { return sleep(REPORT_INTERVAL).await };
        let room = || store.room().map_or(0, |space| space.available);
        let (before, was_busy, mut views) = (room(), self.activity.is_busy(), self.peers.watch());
        views.mark_unchanged();
        let has_moved = async {
            while (before / 2..=before.saturating_mul(2)).contains(&room())
                && self.activity.is_busy() == was_busy
            {
                sleep(SPACE_INTERVAL).await;
            }
        };
        tokio::select! {
            biased;
            () = store.superblock.dirtied.notified() => {}
            Ok(()) = views.changed() => {}
            () = has_moved => {}
            () = sleep(REPORT_INTERVAL) => {}
        }
    }

    async fn reaches(&self, nodes: &[u32]) -> bool {
        let alive = nodes.iter().copied().map(NodeId).filter(|node| self.peers.is_alive(*node));
        join_all(alive.map(|node| self.peers.ping(node, REPORT_INTERVAL)))
            .await
            .into_iter()
            .all(|works| works)
    }

    /// Returns when the store works again, and has stayed out for the `pause` if it was in trouble. True if it was.
    async fn recover(
        &self,
        store: &Store,
        mut trouble: Option<DiskFailure>,
        may_read: bool,
        pause: Duration,
    ) -> bool {
        let (started, mut was_out) = (Instant::now(), false);
        loop {
            let failure = store.disk.watchdog.take_failure();
            if let Some(trouble) = trouble.take().or(failure.map(DiskFailure::Failed)) {
                self.leave_service(&trouble, failure.is_some(), may_read);
                was_out = true;
            }
            let reset = async {
                if was_out {
                    sleep(pause.saturating_sub(started.elapsed()).max(RETRY)).await;
                }
                store.reset().await
            };
            let is_hung = self.registration.lock().is_stalled;
            tokio::select! {
                biased;
                found = self.watch(Some(store)), if !is_hung => trouble = Some(found),
                reset = reset => if reset.is_ok() && !store.disk.watchdog.has_failed() {
                    break;
                } else {
                    was_out = true;
                },
                () = self.report_trouble(store), if was_out => {}
            }
        }
        if self.state.send_replace(ServingState::Registering) != ServingState::Registering {
            tracing::info!("the object store works again");
        }
        was_out
    }

    fn leave_service(&self, trouble: &DiskFailure, has_lost_writes: bool, may_read: bool) {
        let mut registration = self.registration.lock();
        registration.has_failed = true;
        registration.is_stalled = matches!(trouble, DiskFailure::Hung(_));
        registration.has_lost_writes |= has_lost_writes;
        let why = trouble.to_string();
        let new = if may_read && !registration.is_stalled {
            ServingState::ReadOnly(why)
        } else {
            ServingState::Out(why)
        };
        drop(registration);
        if *self.state.borrow() != new {
            tracing::error!("the object store is out of service until it works again: {trouble}");
            self.state.send_replace(new);
        }
    }

    /// Keeps registering the failed store with the metadata server until it is dropped.
    async fn report_trouble(&self, store: &Store) {
        loop {
            let registration: Registration = *self.registration.lock();
            let is_told = self.peers.metadata(registration.into_call()).await.is_ok();
            let _ = self.report(Some(store)).await;
            sleep(if is_told { REPORT_INTERVAL } else { RETRY }).await;
        }
    }
}

/// Runs until it is dropped. While the store is written its generation grows, so that a rollback to any time shows.
async fn probe(store: &Store) {
    loop {
        sleep(REPORT_INTERVAL).await;
        let superblock = &store.superblock;
        let _ = if superblock.contents().is_dirty {
            superblock.advance(0).await
        } else {
            superblock.probe().await
        };
    }
}
