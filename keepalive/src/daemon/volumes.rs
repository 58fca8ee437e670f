//! Mounts an instance's volumes before its start, and releases them before its end is reported.

use super::Daemon;
use crate::model::{Duty, UNWRITTEN};
use crate::runner::Assignment;
use crate::situation::Situation;
use tokio::sync::watch;
use volume::Owner;

const RELEASE_ATTEMPTS: u32 = 3;

fn owner(assignment: &Assignment) -> Owner {
    Owner(format!("service {}", assignment.name))
}

/// Gives up as soon as the instance must stop. Volumes that an earlier daemon has mounted stay as they are.
pub async fn mount(
    daemon: &Daemon,
    assignment: &Assignment,
    mut duties: watch::Receiver<Duty>,
) -> Result<(), volume::Error> {
    let mount_all = async {
        for (directory, name) in assignment.program.mounts() {
            daemon.config.mounter.mount(&name, directory, &owner(assignment)).await?;
        }
        Ok(())
    };
    tokio::select! {
        biased;
        _ = duties.wait_for(|duty| *duty == Duty::Stop) => Ok(()),
        mounted = mount_all => mounted,
    }
}

/// Goes by the owner, since the definition may have changed. A volume that cannot be released keeps its lock, so the
/// successor fails and names this node. The last failure is left in the instance's report, and for `ssi node stop`.
pub async fn release(daemon: &Daemon, assignment: &mut Assignment) {
    let mut failure = None;
    for _ in 0..RELEASE_ATTEMPTS {
        let Err(error) = daemon.config.mounter.release(&owner(assignment)).await else { break };
        tracing::warn!("service {}: {error}", assignment.name);
        failure = Some(error);
    }
    let Some(error) = failure else { return };
    assignment.report.message = format!("{UNWRITTEN}: {error}");
    if *daemon.leaving.borrow() > 0 || Situation::new(&daemon.state(), &daemon.context.view()).is_halted {
        daemon.unwritten.lock().push(format!("service {}: {error}", assignment.name));
    }
}
