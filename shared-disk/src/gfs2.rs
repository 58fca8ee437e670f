//! The job of dlm_controld: the membership of the kernel's lockspaces, and `fcntl` locks.

pub mod controller;
mod error_policy;
mod kernel;
mod plock_device;
pub mod posix;
mod probe;
mod uevents;

use crate::daemon::{Daemon, Health, RETRY_DELAY};
use crate::error::Error;
use crate::process::Process;
use crate::store;
use crate::wire::{Feature, Problem};
use controller::{Controller, Effect, LocalSpace, Phase, Progress};
use plock_device::PlockDevice;
use std::time::Duration;
use tokio::time::sleep;
use uevents::{HOLDER, Uevents};

/// The file with the controller's [`Progress`]. It exists while the kernel's configuration is ours.
const PROGRESS: &str = "gfs2";
/// The kernel announces a lockspace's removal before it happens.
const REMOVAL_POLL: Duration = Duration::from_millis(200);

pub async fn serve(daemon: &Daemon) -> Result<(), Error> {
    check_alone()?;
    let (uevents, mut device) = (Uevents::open()?, PlockDevice::open()?);
    store::save(PROGRESS, &store::load::<Progress>(PROGRESS)?)?;
    kernel::configure(&daemon.host, &daemon.context.view().cluster)?;
    // An error here must not cancel the controller in the middle of an effect.
    let locks = async {
        loop {
            if let Err(error) = serve_lock(daemon, &mut device).await {
                tracing::warn!("gfs2: fcntl locks have to wait: {error}");
                sleep(RETRY_DELAY).await;
            }
        }
    };
    tokio::select! {
        result = control(daemon, &uevents) => result,
        () = locks => Ok(()),
    }
}

async fn control(daemon: &Daemon, uevents: &Uevents) -> Result<(), Error> {
    let (mut probe, mut is_probed) = (std::pin::pin!(probe::check()), false);
    loop {
        let (records, state) = daemon.read().await?;
        // In this order, no event of an earlier mount is taken for one of a new lockspace with the same name.
        let (spaces, mut progress) = (kernel::lockspaces()?, store::load::<Progress>(PROGRESS)?);
        let has_events = uevents.drain(|name, is_withdrawn| {
            progress.on_offline(name, is_withdrawn);
            store::save(PROGRESS, &progress)
        })?;
        let holder = (!spaces.is_empty()).then(|| uevents.hold()).transpose()?;
        if holder.is_none() {
            Process::kill(HOLDER).await;
        }
        let (host, fencing, node) = (&daemon.host, daemon.fencing(), daemon.context.node);
        let is_new = |(name, space): (&String, &LocalSpace)| {
            space.phase() == Phase::Joining && state.member(name, node).is_none() && name != probe::LOCKSPACE
        };
        let lacks_panic = progress.spaces.iter().any(is_new)
            && kernel::can_withdraw(node)?
            && error_policy::waiting_mounts_lack_panic("/proc".as_ref());
        let effects =
            Controller { host, fencing, lacks_panic, state: &state, progress: &progress, kernel: &spaces }
                .plan();
        if effects.is_empty() && !has_events {
            if is_probed {
                daemon.worker(Feature::Gfs2).health.send_replace(Health::Ready);
            }
            tokio::select! {
                probed = &mut probe, if !is_probed => is_probed = probed.map(|()| true)?,
                () = daemon.changed(&records) => {}
                arrived = uevents.arrived() => arrived?,
                Some(()) = async { holder?.exited().await; Some(()) } => {}
                () = sleep(REMOVAL_POLL), if progress.spaces.values().any(|space| space.phase() == Phase::Released) => {}
            }
        }
        for effect in effects {
            if let Effect::Commit(state) = effect {
                daemon.commit(state.replacing(&records)).await?;
            } else {
                let applied = service::task::spawn_blocking(move || kernel::apply(node, effect));
                applied.await.map_err(std::io::Error::other)??;
            }
        }
    }
}

/// Takes one step for the pending `fcntl` requests, or waits for news.
async fn serve_lock(daemon: &Daemon, device: &mut PlockDevice) -> Result<(), Error> {
    let pending = device.pending();
    if pending.is_empty() {
        return Ok(device.receive().await?);
    }
    let (records, state) = daemon.read().await?;
    if let Some(step) = posix::next(daemon.context.node, &records, &state, &pending)? {
        if step.transaction.is_empty() || daemon.commit(step.transaction).await? {
            device.reply(&step.replies)?;
        }
        return Ok(());
    }
    let mut copy = daemon.config.table.watch();
    tokio::select! {
        received = device.receive() => Ok(received?),
        _ = copy.wait_for(|copy| copy.revision() > records.revision()) => Ok(()),
    }
}

pub fn check_alone() -> Result<(), Error> {
    if kernel::is_configured() && !store::path(PROGRESS).exists() {
        Err(Error::Foreign("dlm_controld"))
    } else {
        Ok(())
    }
}

pub fn check_unused() -> Result<(), Error> {
    let names = Vec::from_iter(kernel::lockspaces()?.into_keys());
    if names.is_empty() { Ok(()) } else { Err(Error::Mounted(names.join(", "))) }
}

pub async fn shut_down() -> Result<(), Error> {
    check_unused()?;
    if store::path(PROGRESS).exists() {
        store::save(PROGRESS, &Progress::default())?;
        kernel::unconfigure()?;
        std::fs::remove_file(store::path(PROGRESS))?;
    }
    Process::kill(HOLDER).await;
    Ok(())
}

pub fn problems(own: base::NodeId) -> Result<Vec<Problem>, Error> {
    let spaces = store::load::<Progress>(PROGRESS)?.spaces;
    let expelled = spaces.iter().filter(|(_, space)| space.phase() == Phase::Expelled);
    let remedy = "reset this machine, check the filesystem, and repair the fencing";
    let mut problems = Vec::from_iter(
        expelled.map(|(name, _)| Problem::new(format!("{name} was recovered without this node"), remedy)),
    );
    let mounts = String::from_utf8_lossy(&std::fs::read("/proc/self/mounts")?).into_owned();
    let unsafe_mounts = Vec::from_iter(error_policy::mounts_that_withdraw(&mounts));
    if !unsafe_mounts.is_empty() && kernel::can_withdraw(own)? {
        problems.extend(unsafe_mounts.into_iter().map(|path| {
            let what = format!(
                "{path} would withdraw after a disk error, and recovery from that is untested on this kernel"
            );
            Problem::new(what, "mount it with -o errors=panic")
        }));
    }
    Ok(problems)
}
