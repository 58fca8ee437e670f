//! Takes a new node view through its [`Stage`]s. A restarted `ssid` continues where the last one was.

use crate::Error;
use crate::config::StateDir;
use forwarder::NodeView;
use membership::View;
use pm::init::startup::{PENDING, Stage};
use provision::root::Agent;
use service::Context;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// A node without a quorum then goes by its saved membership view.
const ADMISSION_TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_DELAY: Duration = Duration::from_secs(2);

/// Holds back the tasks of a node view.
pub struct Gate(NodeView);

impl Gate {
    pub fn new(state: &StateDir, is_new_view: bool) -> Result<Gate, Error> {
        let view = NodeView(super::init_pid(state).map_err(Error::step("find ssi-init"))?);
        if is_new_view {
            Stage::Root.write(&view.path(PENDING)).map_err(Error::step("prepare the node view"))?;
        }
        Ok(Gate(view))
    }

    /// Mounts the root, then the exports and mounts, and lets the tasks run.
    pub async fn open(self, context: Context, root: Agent, mounts: exports::Mounts) {
        let stage = self.0.stage();
        if !stage.has_root() {
            self.mount_root(&context, &root).await;
            self.set(Stage::Mounts);
        }
        root.follow();
        mounts.follow();
        if stage != Stage::Ready {
            mounts.attempted().await;
            self.set(Stage::Ready);
        }
    }

    async fn mount_root(&self, context: &Context, root: &Agent) {
        let mut views = context.views.clone();
        let is_admitted = |view: &Arc<View>| {
            view.node(context.node).is_some_and(|own| own.incarnation() == context.incarnation)
        };
        let is_late = timeout(ADMISSION_TIMEOUT, views.wait_for(is_admitted)).await.is_err();
        if is_late && root.is_announced() {
            self.set(Stage::NoRoot("it waits for a quorum".into()));
            let _ = views.wait_for(is_admitted).await;
            self.set(Stage::Root);
        }
        if root.is_announced() {
            while let Err(error) = root.mount().await {
                self.set(Stage::NoRoot(error.to_string()));
                sleep(RETRY_DELAY).await;
            }
        }
    }

    fn set(&self, stage: Stage) {
        if let Err(error) = stage.write(&self.0.path(PENDING)) {
            tracing::error!("cannot update {PENDING} in the node view: {error}");
        }
    }
}
