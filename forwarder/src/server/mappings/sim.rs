//! Runs a lease in virtual time, with a process that maps a counter and others that open, read and write its file. Nobody may miss
//! an earlier increment; a read-only mapping on the host only none from before its open.

use super::lease::{Admission, Holder, Lease};
use super::watcher::Access;
use base::Prng;
use futures_util::future::{BoxFuture, join_all};
use parking_lot::Mutex;
use pm::loans::FileUse;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

const OTHERS: usize = 2;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Canary {
    UnreportedOpens,
    UnreportedReads,
    InvisibleUsers,
    ForgottenOpens,
}

struct World {
    prng: Mutex<Prng>,
    canary: Option<Canary>,
    /// As in the kernel, it is locked while it is read or written back.
    page: tokio::sync::Mutex<Option<u64>>,
    file: AtomicU64,
    increments: AtomicU64,
    stale_reads: AtomicU64,
    users: Mutex<[FileUse; OTHERS]>,
}

impl World {
    fn delay(&self, ms_max: u64) -> tokio::time::Sleep {
        tokio::time::sleep(Duration::from_millis(self.prng.lock().below(ms_max)))
    }

    fn check(&self, found: u64, earlier: u64) {
        self.stale_reads.fetch_add((found < earlier).into(), Relaxed);
    }

    async fn other_use(&self) -> FileUse {
        let users = self.users.lock().map(|usage| if usage == FileUse::Maps { FileUse::None } else { usage });
        self.delay(150).await;
        users.into_iter().max().filter(|_| self.canary != Some(Canary::InvisibleUsers)).unwrap_or_default()
    }
}

impl Holder for World {
    fn write_back(&self, drops_pages: bool) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            self.delay(150).await;
            let mut page = self.page.lock().await;
            page.iter().for_each(|value| self.file.store(*value, Relaxed));
            page.take_if(|_| drops_pages);
            drop(page);
            self.delay(150).await;
        })
    }

    fn fail(&self, reason: &'static str) -> BoxFuture<'_, ()> {
        panic!("{reason}")
    }
}

async fn map(lease: &Lease<World>, own: FileUse) {
    let world = &lease.holder;
    for _ in 0..100 {
        world.delay(200).await;
        let mut page = world.page.lock().await;
        while page.is_none() {
            world.delay(50).await;
            let admission = lease.admit(own, world.other_use()).await;
            *page = (admission == Admission::Now).then(|| world.file.load(Relaxed));
            world.delay(50).await;
        }
        let step = u64::from(own == FileUse::Writes);
        world.check(page.unwrap(), world.increments.fetch_add(step, Relaxed));
        *page = page.map(|value| value + step);
    }
}

async fn use_file(lease: &Lease<World>, index: usize) {
    let world = &lease.holder;
    for _ in 0..10 {
        world.delay(3_000).await;
        let mut usage = [FileUse::Reads, FileUse::Maps, FileUse::Writes][world.prng.lock().below(3) as usize];
        let before_open = world.increments.load(Relaxed);
        if world.canary != Some(Canary::UnreportedOpens) {
            let turn = lease.yield_to(Access::Opening).await;
            if turn.is_none() {
                usage = FileUse::Reads;
            }
            if world.canary != Some(Canary::ForgottenOpens) {
                // As `Openers` reports it.
                world.users.lock()[index] = FileUse::Writes;
            }
        }
        // The opener may not run for any time.
        world.delay(2_000).await;
        world.users.lock()[index] = usage;
        for _ in 0..3 {
            world.delay(400).await;
            let (earlier, step) = (world.increments.load(Relaxed), u64::from(usage == FileUse::Writes));
            if usage == FileUse::Reads && world.canary != Some(Canary::UnreportedReads) && lease.has_pages() {
                lease.yield_to(Access::Reading).await;
            }
            let due = if usage == FileUse::Maps { before_open } else { earlier };
            world.check(world.file.fetch_add(step, Relaxed), due);
            world.increments.fetch_add(step, Relaxed);
        }
        world.users.lock()[index] = FileUse::None;
    }
}

#[tokio::main(flavor = "current_thread", start_paused = true)]
async fn count_stale_reads(seed: u64, canary: Option<Canary>) -> u64 {
    let (page, file, increments, stale_reads, users) = Default::default();
    let lease = Lease::new(World {
        prng: Mutex::new(Prng::new(seed)),
        canary,
        page,
        file,
        increments,
        stale_reads,
        users,
    });
    let own = [FileUse::Writes, FileUse::Maps][seed as usize % 2];
    let all = futures_util::future::join(
        map(&lease, own),
        join_all((0..OTHERS).map(|index| use_file(&lease, index))),
    );
    tokio::time::timeout(Duration::from_secs(3_600), all).await.expect("no deadlock");
    lease.holder.stale_reads.load(Relaxed)
}

#[test]
fn nobody_misses_a_write() {
    simkit::seeds::sweep("LOANS", 0, 60).for_each(|seed| assert_eq!(count_stale_reads(seed, None), 0));
}

#[test]
fn each_canary_is_caught() {
    for canary in
        [Canary::UnreportedOpens, Canary::UnreportedReads, Canary::InvisibleUsers, Canary::ForgottenOpens]
    {
        assert!((0..60).any(|seed| count_stale_reads(seed, Some(canary)) > 0), "{canary:?}");
    }
}
