//! Whether a node would be fenced. The master runs the agents, so the voters' configurations count too.

use crate::daemon::Daemon;
use crate::requests::name_of;
use crate::wire::Problem;
use base::NodeId;
use membership::fencing::device::ANY;
use service::Duplicate;
use service::numbers::FENCING_CHECKS;
use std::sync::Arc;
use std::time::Duration;

const CALL_TIMEOUT: Duration = Duration::from_secs(3);
const REMEDY: &str = "add a [[fence]] table with a power agent to every node.toml, and run `ssi node reload`";

/// How a node is fenced. Of several devices, the last kind here decides.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fencing {
    /// By no agent.
    None,
    /// By an agent that resets the machine or switches it off.
    Power,
    /// By an agent that the node undoes at its start.
    Storage,
}

impl Fencing {
    /// By this node's configuration.
    pub(crate) fn of(daemon: &Daemon, node: NodeId) -> Fencing {
        let named = |name: &str| {
            daemon
                .config
                .fence_devices
                .iter()
                .filter(|(target, _)| target == name)
                .map(|(_, kind)| *kind)
                .max()
        };
        named(&name_of(&daemon.context.view(), node.0)).or_else(|| named(ANY)).unwrap_or(Fencing::None)
    }

    pub(crate) fn problem(self) -> Option<Problem> {
        let what = match self {
            Fencing::Power => return None,
            Fencing::None => {
                "no fencing agent is configured, and nothing else stops a failed node's kernel from writing"
            }
            Fencing::Storage => {
                "fencing with `unfence` would give the disk back to a kernel that has lost its locks"
            }
        };
        Some(Problem::new(what, REMEDY))
    }
}

pub fn serve(daemon: &Arc<Daemon>) -> Result<(), Duplicate> {
    let own = daemon.clone();
    daemon.context.serve(FENCING_CHECKS, move |from, (): ()| {
        std::future::ready(Fencing::of(&own, from) == Fencing::Power)
    })
}

/// The voters that cannot fence this node. One that does not reply is passed over.
pub async fn ask_voters(daemon: &Daemon) -> Vec<Problem> {
    let (view, mut problems) = (daemon.context.view(), Vec::new());
    for &voter in view.voters.iter().filter(|voter| **voter != daemon.host.node) {
        if let Ok(false) = daemon.context.call(NodeId(voter), FENCING_CHECKS, &(), CALL_TIMEOUT).await {
            problems.push(Problem::new(
                format!("the voter {} cannot fence this node", name_of(&view, voter)),
                REMEDY,
            ));
        }
    }
    problems
}
