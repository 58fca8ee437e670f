//! The task of `ssid` that gives a new node view its root, keeps it mounted, and reports it in the node's properties.

use super::helper::{ARGUMENT, PLAN, Plan};
use super::record::{ERROR_PROPERTY, PROPERTY};
use super::{HOST, Refusal, Roots, layout};
use crate::daemon::{Daemon, setting};
use crate::error::{Error, step};
use pm::init::view::root::NAME;
use prost::Message;
use sha2::{Digest, Sha256};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;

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
        if let Err(error) = &result {
            self.0.report(ERROR_PROPERTY, &error.to_string()).await;
        }
        result
    }

    /// Keeps and reports the root that the view has.
    pub fn follow(self) {
        match plan_in_use(&self.0) {
            Some(plan) => tokio::spawn(async move { keep_mounted(&self.0, plan).await }),
            None => tokio::spawn(async move { report_host(&self.0).await }),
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
        daemon.report(PROPERTY, &name).await;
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

/// The kernel detaches a mount whose mount point another node has replaced, so the helper runs again when one is gone.
async fn keep_mounted(daemon: &Daemon, plan: Plan) {
    let copy = daemon.config.table.watch();
    let generation = || Some(setting::<Roots>(&copy.borrow())?.trees.get(&plan.name)?.generation);
    let mounted = || {
        let mounts = daemon.config.view.mounts().unwrap_or_default();
        let paths = plan.tree.paths.keys().map(String::as_str).chain([layout::HOSTS]);
        paths.filter(|path| mounts.iter().any(|mount| mount.point == Path::new(path))).count()
    };
    let mut settled = (Some(plan.tree.generation), plan.tree.paths.len() + 1);
    loop {
        let (current, mut error) = (generation(), String::new());
        if (current, mounted()) != settled {
            match run_helper(daemon).await {
                Ok(()) => settled = (current, mounted()),
                Err(failure) => error = failure.to_string(),
            }
        }
        daemon.report(PROPERTY, &plan.name).await;
        daemon.report(ERROR_PROPERTY, &error).await;
        sleep(CHECK_INTERVAL).await;
    }
}

async fn report_host(daemon: &Daemon) {
    let mut copy = daemon.config.table.watch();
    loop {
        let roots: Option<Roots> = setting(&copy.borrow_and_update());
        if let Some(value) = roots.map(|roots| if roots.has_choice() { HOST } else { "" })
            && !(daemon.report(PROPERTY, value).await && daemon.report(ERROR_PROPERTY, "").await)
        {
            sleep(CHECK_INTERVAL).await;
        } else if copy.changed().await.is_err() {
            return;
        }
    }
}
