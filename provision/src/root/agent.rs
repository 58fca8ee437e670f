//! The task of `ssid` that gives a new node view its root, keeps it mounted, and reports it in the node's properties.

use super::helper::{ARGUMENT, PLAN, Plan};
use super::record::{DAMAGE_PROPERTY, ERROR_PROPERTY, PROPERTY};
use super::{HOST, Refusal, Roots, layout};
use crate::daemon::{Daemon, setting};
use crate::error::{Error, step};
use pm::init::startup::Stage;
use pm::init::view::root::NAME;
use prost::Message;
use sha2::{Digest, Sha256};
use std::fs::File;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::time::{sleep, timeout};

const CHECK_TIMEOUT: Duration = Duration::from_secs(10);
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// The root of this node's view.
pub struct Agent(pub(crate) Arc<Daemon>);

impl Agent {
    /// False if no tree is chosen. It goes by the membership view, so that such a cluster does not wait for the table of records.
    pub fn is_announced(&self) -> bool {
        self.0.context.view().nodes.iter().flat_map(|node| &node.info).any(|each| each.key == PROPERTY)
    }

    /// Gives a new view its chosen root.
    ///
    /// # Errors
    /// The tree is broken. The node's properties say so too.
    pub async fn mount(&self) -> Result<(), Error> {
        let result = enter(&self.0).await;
        match &result {
            Ok(()) => {}
            Err(error @ Error::Root(Refusal::NeedsRestart)) => {
                _ = report_errors(&self.0, "", &error.to_string()).await
            }
            Err(error) => _ = report_errors(&self.0, &error.to_string(), "").await,
        }
        result
    }

    /// Keeps and reports the root that the view has.
    pub fn follow(self) {
        match plan_in_use(&self.0) {
            Some(plan) => service::task::spawn(async move { keep_mounted(&self.0, plan).await }),
            None => service::task::spawn(async move { report_host(&self.0).await }),
        };
    }
}

fn plan_in_use(daemon: &Daemon) -> Option<Plan> {
    let view = daemon.config.view;
    Plan::of(view).ok().filter(|_| view.stage().has_root() && view.path(NAME).exists())
}

/// Mounts the chosen root. A new choice interrupts it, since it may be waiting for the filesystem.
async fn enter(daemon: &Daemon) -> Result<(), Error> {
    let (view, node, mut copy) = (daemon.config.view, daemon.context.node, daemon.config.table.watch());
    let chosen = |roots: &Roots| roots.chosen(node.0, std::env::consts::ARCH).to_owned();
    loop {
        let mut roots: Roots = setting(&*daemon.config.table.read().await?).unwrap_or_default();
        let name = chosen(&roots);
        if name == HOST {
            return if view.path(NAME).exists() { Err(Refusal::NeedsRestart.into()) } else { Ok(()) };
        }
        // From here on the tree cannot be removed.
        report_name(daemon, &name).await;
        let tree = roots.complete(&name.parse()?)?.clone();
        let plan = Plan { name, tree, machine_id: machine_id(daemon) };
        crate::system::write(&view.path(PLAN), &plan.encode_to_vec(), 0o600)?;
        tokio::select! {
            biased;
            _ = copy.wait_for(|records| setting(records).is_some_and(|roots| chosen(&roots) != plan.name)) => {}
            result = run_helper(daemon) => return result,
        }
    }
}

/// Derived rather than random, so that a diskless node keeps it.
fn machine_id(daemon: &Daemon) -> String {
    let (view, own) = (daemon.context.view(), daemon.config.membership.local());
    let digest = Sha256::digest(format!("{} {} {}", view.cluster, own.id, own.control_address));
    digest[..16].iter().map(|byte| format!("{byte:02x}")).collect()
}

async fn run_helper(daemon: &Daemon) -> Result<(), Error> {
    let _turn = daemon.helper.lock().await;
    let mut helper = tokio::process::Command::new("/proc/self/exe");
    helper.arg0("ssi").args([ARGUMENT, &daemon.config.view.0.to_string()]);
    helper.args([&daemon.config.mount, &daemon.context.state_dir]).kill_on_drop(true);
    let output = helper.output().await.map_err(step("start the helper for the root"))?;
    match String::from_utf8_lossy(&output.stderr).trim() {
        _ if output.status.success() => Ok(()),
        "" => Err(Error::Program(ARGUMENT.into(), output.status)),
        message => Err(Error::Relayed(message.into())),
    }
}

/// Runs the helper again after `ssi root chroot`, when the kernel has detached a mount because another node replaced its mount point,
/// and for as long as the tree is damaged.
async fn keep_mounted(daemon: &Daemon, plan: Plan) {
    let (view, copy) = (daemon.config.view, daemon.config.table.watch());
    let is_ours = |point: &Path| {
        let mut paths = plan.tree.paths.keys().map(String::as_str).chain([layout::HOSTS]);
        point.parent() == Some("/".as_ref()) || paths.any(|path| point == Path::new(path))
    };
    let state = || {
        let roots = setting::<Roots>(&copy.borrow());
        let mounts = view.mounts().unwrap_or_default().into_iter().filter(|mount| is_ours(&mount.point));
        (
            roots.and_then(|roots| Some(roots.trees.get(&plan.name)?.generation)),
            Vec::from_iter(mounts.map(|mount| mount.root)),
        )
    };
    #[expect(
        deprecated,
        reason = "its replacement is unsafe for descriptors that may be closed, which a File's is not"
    )]
    let table = File::open(format!("/proc/{}/mountinfo", view.0))
        .and_then(|file| AsyncFd::with_interest(file, Interest::PRIORITY));
    let mut settled = None;
    loop {
        let (current, mut damage) = (Some(state()), String::new());
        if current != settled || daemon.is_root_damaged.swap(false, Relaxed) {
            let result = run_helper(daemon).await.map_err(|error| damage = error.to_string());
            settled = current.filter(|_| result.is_ok());
        }
        report_name(daemon, &plan.name).await;
        report_errors(daemon, "", &damage).await;
        tokio::select! {
            Some(mut change) = async { table.as_ref().ok()?.ready(Interest::PRIORITY).await.ok() }, if damage.is_empty() => change.clear_ready(),
            () = sleep(CHECK_INTERVAL) => {}
        }
    }
}

/// Brings a view with a shared root up to date, and returns what is wrong with the root.
pub async fn check(daemon: &Daemon) -> Option<String> {
    if let Stage::NoRoot(reason) = daemon.config.view.stage() {
        return Some(reason);
    }
    plan_in_use(daemon)?;
    let problem = match timeout(CHECK_TIMEOUT, run_helper(daemon)).await {
        Ok(result) => result.err()?.to_string(),
        Err(_) => "the filesystem does not answer".into(),
    };
    daemon.is_root_damaged.store(true, Relaxed);
    Some(problem)
}

async fn report_name(daemon: &Daemon, name: &str) -> bool {
    let value = format!("{name} {}", daemon.context.incarnation.0);
    daemon.report(PROPERTY, if name.is_empty() { "" } else { &value }).await
}

async fn report_errors(daemon: &Daemon, error: &str, damage: &str) -> bool {
    daemon.report(ERROR_PROPERTY, error).await && daemon.report(DAMAGE_PROPERTY, damage).await
}

async fn report_host(daemon: &Daemon) {
    let mut copy = daemon.config.table.watch();
    loop {
        let roots: Option<Roots> = setting(&copy.borrow_and_update());
        if let Some(value) = roots.map(|roots| if roots.has_choice() { HOST } else { "" })
            && !(report_name(daemon, value).await && report_errors(daemon, "", "").await)
        {
            sleep(CHECK_INTERVAL).await;
        } else if copy.changed().await.is_err() {
            return;
        }
    }
}
