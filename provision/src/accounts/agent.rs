//! The task of `ssid` that publishes the accounts on its machine. A copy in the state directory serves until there is a quorum.

use super::{Accounts, LocalAccounts, userdb};
use crate::daemon::{Daemon, setting};
use crate::error::{Error, step};
use crate::system;
use crate::wire::NodeReport;
use base::status::StatusFile;
use pm::init::view::root::NAME;
use prost::Message;
use std::collections::BTreeSet;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

const SAVED: &str = "accounts";
const DIRECTORY: &str = "/run/userdb";
const TREE_TIMEOUT: Duration = Duration::from_secs(3);
const RETRY_INTERVAL: Duration = Duration::from_secs(10);
/// A new entry of the host's /run shows in the view within this time.
const MIRROR_TIMEOUT: Duration = Duration::from_secs(3);

pub async fn run(daemon: Arc<Daemon>) {
    let mut copy = daemon.config.table.watch();
    loop {
        copy.mark_unchanged();
        if let Err(error) = refresh(&daemon).await {
            tracing::warn!("cannot publish the cluster's accounts: {error}");
            tokio::time::sleep(RETRY_INTERVAL).await;
        } else if copy.changed().await.is_err() {
            return;
        }
    }
}

/// Publishes the latest accounts that this node knows, and returns them.
async fn refresh(daemon: &Arc<Daemon>) -> Result<Arc<Accounts>, Error> {
    // The blocking task keeps the lock, also if this future is dropped.
    let mut published = daemon.accounts.clone().lock_owned().await;
    let (daemon, records) = (daemon.clone(), daemon.config.table.watch().borrow().clone());
    let version = crate::daemon::version::<Accounts>(&records);
    if let Some((_, accounts)) = published.as_ref().filter(|(known, _)| *known == version) {
        return Ok(accounts.clone());
    }
    let work = move || {
        let (file, current) = (daemon.context.state_dir.join(SAVED), setting::<Accounts>(&records));
        let saved =
            current.iter().try_for_each(|accounts| system::write(&file, &accounts.encode_to_vec(), 0o600));
        let accounts = current.or_else(|| Accounts::decode(&*std::fs::read(&file).ok()?).ok());
        accounts.iter().try_for_each(|accounts| publish(&daemon, accounts)).and(saved)?;
        Ok(published.insert((version, Arc::new(accounts.unwrap_or_default()))).1.clone())
    };
    service::task::spawn_blocking(work).await.map_err(step("publish the accounts"))?
}

fn publish(daemon: &Daemon, accounts: &Accounts) -> Result<(), Error> {
    let view = daemon.config.view;
    if !daemon.config.is_local_cluster {
        userdb::publish(DIRECTORY.as_ref(), accounts)?;
        system::wait_until(MIRROR_TIMEOUT, || view.path(DIRECTORY).join(".ssi").exists());
        return Ok(());
    }
    // A local cluster must not give its host any accounts, so it takes a directory that only the view has.
    let places = [(DIRECTORY, DIRECTORY), ("/run/host", "/run/host/userdb")];
    let private = places.into_iter().find(|(top, _)| !Path::new(top).exists());
    let (_, directory) = private
        .ok_or_else(|| step("make a private /run/userdb")(io::Error::from(ErrorKind::AlreadyExists)))?;
    userdb::publish(&view.path(directory), accounts)
}

/// This node's accounts, and what keeps it from knowing the cluster's.
pub async fn report(daemon: &Arc<Daemon>, has_cluster: bool) -> NodeReport {
    let (view, mut report) = (daemon.config.view, NodeReport::default());
    let accounts = refresh(daemon)
        .await
        .inspect_err(|error| report.problem = Some(error.to_string()))
        .unwrap_or_default();
    report.cluster = (has_cluster && accounts.is_enabled).then(|| LocalAccounts::of(&accounts));
    let read = |etc: PathBuf| service::task::spawn_blocking(move || LocalAccounts::read(&etc));
    let has_tree = view.path(NAME).exists();
    if has_tree || !view.stage().has_root() {
        report.host = read("/etc".into()).await.ok();
    }
    let own = match has_tree {
        _ if !view.stage().has_root() => return report,
        true => read_tree(&view.path("/etc")).await,
        false => read(view.path("/etc")).await.ok(),
    };
    let Some(own) = own else {
        return NodeReport { problem: Some("its /etc cannot be read".into()), ..report };
    };
    if accounts.is_enabled && !own.knows_cluster {
        report.problem =
            Some("/etc/nsswitch.conf lacks systemd for passwd and group; install libnss-systemd".into());
    } else if accounts.is_enabled && !own.knows_shadow {
        let problem = "they cannot log in, because /etc/nsswitch.conf lacks systemd for shadow; make that line \
                       \"shadow: files systemd\"";
        report.problem = Some(problem.into());
    }
    NodeReport { accounts: own, ..report }
}

/// Reads in child processes, so that `ssid` never waits in the kernel for the cluster's filesystem.
async fn read_tree(etc: &Path) -> Option<LocalAccounts> {
    let [passwd, group, nsswitch] = LocalAccounts::FILES.map(async |name| {
        let mut cat = tokio::process::Command::new(system::program("cat").ok()?);
        let output = tokio::time::timeout(TREE_TIMEOUT, cat.arg(etc.join(name)).kill_on_drop(true).output());
        Some(String::from_utf8_lossy(&output.await.ok()?.ok()?.stdout).into_owned())
    });
    let (passwd, group, nsswitch) = tokio::join!(passwd, group, nsswitch);
    Some(LocalAccounts::parse([passwd?, group?, nsswitch?]))
}

/// The uids that have processes on this node, or on a host that knows the accounts.
pub async fn active_users(daemon: &Daemon) -> NodeReport {
    let config = &daemon.config;
    let procfs =
        if config.is_local_cluster { config.view.path("/run/ssi/localproc") } else { "/proc".into() };
    let scan = move || {
        let mut uids = BTreeSet::new();
        for process in std::fs::read_dir(procfs)?.flatten() {
            let status = StatusFile(super::local::text(&process.path().join("status")));
            if !status.has_ended() {
                uids.extend(status.ids("Uid"));
            }
        }
        io::Result::Ok(uids.into_iter().collect())
    };
    match service::task::spawn_blocking(scan).await.unwrap_or_else(|error| Err(error.into())) {
        Ok(active_uids) => NodeReport { active_uids, ..NodeReport::default() },
        Err(error) => NodeReport { problem: Some(error.to_string()), ..NodeReport::default() },
    }
}
