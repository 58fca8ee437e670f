//! Holds rebuilds, moves and scrubs to the rate of each store that takes part, and to that of the cluster if it has
//! one.

use super::Stores;
use crate::model::{BLOCK, Error, StoreNumber};
use crate::rpc::COPIES_PER_STORE;
use futures_util::future::join_all;
use parking_lot::Mutex;
use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{OwnedMutexGuard, OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, sleep_until};

/// A store that programs keep busy gets this much less than its rate.
const BUSY_DIVISOR: u32 = 4;
/// Time that was not used counts for this long, so that the timer's granularity does not lower the rate.
const CARRY_OVER: Duration = Duration::from_millis(50);

/// The weight of an object whose calls are not in pages.
pub const WEIGHT_MAX: usize = 16;

#[derive(Default)]
pub struct Throttle {
    stores: Mutex<HashMap<StoreNumber, Arc<Lane>>>,
    cluster: Lane,
}

struct Lane {
    /// When the bytes so far will have been paid for. Those who wait for the mutex are served in order.
    paid: tokio::sync::Mutex<Instant>,
    copies: Arc<Semaphore>,
    page: Arc<tokio::sync::Mutex<()>>,
}

impl Default for Lane {
    fn default() -> Lane {
        Lane {
            paid: Instant::now().into(),
            copies: Arc::new(Semaphore::new(WEIGHT_MAX * COPIES_PER_STORE)),
            page: Arc::default(),
        }
    }
}

impl Lane {
    /// The rate is asked for when the turn has come, so that a new setting takes effect at once.
    async fn pay(&self, bytes: u64, mib_s: impl FnOnce() -> Result<Option<f64>, Error>) -> Result<(), Error> {
        let mut paid = self.paid.lock().await;
        let Some(mib_s) = mib_s()? else { return Ok(()) };
        let now = Instant::now();
        let until = now.checked_sub(CARRY_OVER).unwrap_or(now).max(*paid)
            + Duration::from_secs_f64(bytes as f64 / f64::from(1 << 20) / mib_s);
        if until > now {
            sleep_until(until).await;
        }
        // A wait that is given up leaves no debt.
        *paid = until;
        Ok(())
    }
}

impl Stores {
    fn lane(&self, store: StoreNumber) -> Arc<Lane> {
        self.throttle.stores.lock().entry(store).or_default().clone()
    }

    /// Waits until the stores can take part in one more copy. They are taken in order, so no two wait for each other.
    pub async fn admit(&self, weight: usize, stores: &BTreeSet<StoreNumber>) -> Vec<OwnedSemaphorePermit> {
        let mut permits = Vec::new();
        for store in stores {
            permits.extend(self.lane(*store).copies.clone().acquire_many_owned(weight as u32).await);
        }
        permits
    }

    /// A store sends one page at a time, which bounds its buffers.
    pub(super) async fn turn_as_source(&self, store: StoreNumber) -> OwnedMutexGuard<()> {
        self.lane(store).page.clone().lock_owned().await
    }

    /// Returns when each of the stores has had the time for a step that has gone through so many bytes.
    pub async fn pay_for(&self, stores: &BTreeSet<StoreNumber>, bytes: u64) -> Result<(), Error> {
        let bytes = bytes.max(BLOCK);
        let of_store = async |store: &StoreNumber| {
            let rate = || {
                let rate = self.leader.index(|index| index.storage.store_rebuild_mib_s())?;
                let is_busy = self.last_report(*store).is_some_and(|report| report.is_busy);
                Ok(Some(f64::from(rate) / f64::from(if is_busy { BUSY_DIVISOR } else { 1 })))
            };
            self.lane(*store).pay(bytes, rate).await
        };
        let rate = || self.leader.index(|index| index.cluster_rebuild_mib_s().map(f64::from));
        let (stores, cluster) = tokio::join!(biased; join_all(stores.iter().map(of_store)), self.throttle.cluster.pay(bytes, rate));
        stores.into_iter().chain([cluster]).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_lane_keeps_its_rate_for_large_and_tiny_steps() {
        for step in [4 << 10, 4 << 20] {
            let (lane, started) = (Lane::default(), Instant::now());
            join_all((0..(40 << 20) / step).map(|_| lane.pay(step, || Ok(Some(20.0))))).await;
            assert!((1_999..2_010).contains(&started.elapsed().as_millis()), "{:?}", started.elapsed());
        }
    }
}
