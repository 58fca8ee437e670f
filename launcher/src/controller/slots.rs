//! Warns when the launches of one batch job share slots.
//!
//! A launch takes the free slots if it finds any. But there may be none, and two launches that start at the same moment
//! on different nodes do not see each other. So each looks again when it has run for a while.

use super::Controller;
use crate::registry;
use base::limits::shrinkable;
use std::time::Duration;

/// How long a launch runs before it looks. The look costs a request to each node, which a short launch is spared.
pub(super) fn check_delay() -> Duration {
    shrinkable(Duration::from_secs(1), Duration::ZERO)
}

impl Controller<'_> {
    pub(super) fn check_slots(&mut self) {
        let Some(allocation) = &self.launch.allocation else { return };
        let others = registry::Client::connect(self.socket)
            .and_then(|mut client| client.take_turn(self.socket, allocation, Some(self.plan.job)))
            .unwrap_or_default();
        let is_shared = |share: &&registry::NodeShare| {
            let cores = allocation
                .hosts
                .iter()
                .find(|host| host.node.0 == share.node)
                .and_then(|host| host.max_slots);
            let theirs = others.get(&share.node).copied().unwrap_or(0);
            theirs > 0 && cores.is_some_and(|cores| theirs + u64::from(share.cores) > cores.into())
        };
        let shares = super::shares(self.launch, &self.agents.links);
        let shared = shares.iter().find(is_shared);
        let agent =
            shared.and_then(|share| self.agents.links.iter().position(|link| link.node.0 == share.node));
        if let Some(agent) = agent {
            let text =
                "these ranks share cores with another ssirun of the batch job; run fewer ranks at once";
            self.warn(agent as u32, text.into());
        }
    }
}
