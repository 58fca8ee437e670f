//! An address that follows a service. No election is needed: the service is on one node, and stays there as long as its lease.

use crate::host::{self, Installed, LoadedRules, Role};
use crate::{Cidr, Problem};
use membership::Lease;
use std::path::PathBuf;
use std::time::{Duration, Instant};
use tokio::sync::{oneshot, watch};
use tokio::task::JoinHandle;

const RENEWAL_MIN: Duration = Duration::from_millis(50);
const RENEWAL_MAX: Duration = Duration::from_millis(750);
/// A sole voter's lease has no end, but gets one when other nodes join.
const HORIZON: Duration = Duration::from_secs(3);
/// A shorter failure, such as a link that flaps, is not worth moving a service.
const FAILURE_MIN: Duration = Duration::from_secs(3);

/// Keeps an address on this node while the node has its lease. Dropping it releases the address shortly.
pub struct Holding {
    stop: oneshot::Sender<()>,
    task: JoinHandle<()>,
    problem: watch::Receiver<Option<String>>,
}

struct Holder {
    run_dir: PathBuf,
    cidr: Cidr,
    lease: Lease,
}

impl Holder {
    /// Renews the address, and first installs its rules if they are missing.
    fn renew(&self, installed: Option<Installed>) -> Result<Installed, Problem> {
        let mut installed = installed
            .map_or_else(|| Installed::new(&self.run_dir, self.cidr, &[], LoadedRules::default()), Ok)?;
        // The clock is read first, so that a delay can only shorten the lease.
        let (now, left) = (membership::now(), self.lease.left());
        let left = if left > Duration::from_secs(3_600) { HORIZON } else { left };
        installed.apply(Role { until: now + left, ..Role::default() })?;
        Ok(installed)
    }
}

/// Runs blocking work on another thread.
pub async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    service::task::spawn_blocking(work).await.expect("the work does not panic")
}

impl Holding {
    /// Returns once the node has the address. `run_dir` is the node's run directory.
    ///
    /// # Errors
    /// This node cannot have it.
    pub async fn start(run_dir: PathBuf, cidr: Cidr, lease: Lease) -> Result<Holding, Problem> {
        let (holder, (stop, mut stopped)) =
            (std::sync::Arc::new(Holder { run_dir, cidr, lease }), oneshot::channel());
        let first = holder.clone();
        let mut installed = Some(blocking(move || first.renew(None)).await?);
        let ((reported, problem), mut renewed_at) = (watch::channel(None), Instant::now());
        let task = service::task::spawn(async move {
            loop {
                let interval = (holder.lease.left() / 4).clamp(RENEWAL_MIN, RENEWAL_MAX);
                let (pause, holder) =
                    (if installed.is_some() { interval } else { RENEWAL_MAX }, holder.clone());
                if tokio::time::timeout(pause, &mut stopped).await.is_ok() {
                    let withdraw = move || {
                        drop(installed);
                        host::withdraw(&holder.run_dir, cidr.ip());
                    };
                    return blocking(withdraw).await;
                }
                let had_it = installed.is_some();
                let renewed = blocking(move || holder.renew(installed)).await;
                if let Some(problem) = renewed.as_ref().err().filter(|_| had_it) {
                    tracing::warn!("address {cidr}: {problem}");
                }
                if renewed.is_ok() {
                    renewed_at = Instant::now();
                }
                let lasting = renewed.as_ref().err().filter(|_| renewed_at.elapsed() >= FAILURE_MIN);
                let lasting = lasting.map(Problem::to_string);
                reported.send_if_modified(|known| std::mem::replace(known, lasting) != *known);
                installed = renewed.ok();
            }
        });
        Ok(Holding { stop, task, problem })
    }

    /// Why the node has been without the address for some seconds; `None` while it has it.
    pub fn problem(&self) -> watch::Receiver<Option<String>> {
        self.problem.clone()
    }

    /// Returns once the address and its rules are gone.
    pub async fn release(self) {
        drop(self.stop);
        let _ = self.task.await;
    }
}
