//! Reports which replicas of each group run, for `ssi doctor` and `ssi rmnode`.

use super::wire::{self, ControlRequest};
use crate::local::{Access, Connection};
use crate::{Context, Duplicate};
use base::NodeId;
use fabric::ServiceId;
use futures_util::future::join_all;
use prost::Message;
use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::time::Duration;

const SERVICE: &str = "replicas";
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
const REPLY_TIMEOUT: Duration = Duration::from_secs(10);

/// The replicas of one group.
#[derive(Clone, PartialEq, Message)]
pub struct GroupHealth {
    /// The group's [`super::Replicated::NAME`].
    #[prost(string, tag = "1")]
    pub name: String,
    /// The nodes that vote in the group, and whether the replica of each runs. They follow the cluster's voters with a delay.
    #[prost(btree_map = "uint32, bool", tag = "2")]
    pub voters: BTreeMap<u32, bool>,
    /// Why replicas do not run, by node.
    #[prost(btree_map = "uint32, string", tag = "3")]
    pub problems: BTreeMap<u32, String>,
}

impl GroupHealth {
    /// True if the node's replica runs, and the others that do are no majority.
    pub fn depends_on(&self, node: NodeId) -> bool {
        let others = self.voters.iter().filter(|&(id, runs)| *runs && *id != node.0).count();
        self.voters.get(&node.0) == Some(&true) && 2 * others <= self.voters.len()
    }
}

#[derive(Clone, PartialEq, Message)]
struct Reply {
    #[prost(string, tag = "1")]
    error: String,
    #[prost(message, repeated, tag = "2")]
    groups: Vec<GroupHealth>,
}

/// Asks the daemon at `socket` about all groups. Blocks.
///
/// # Errors
/// The daemon does not reply, or refuses.
pub fn fetch(socket: &Path) -> io::Result<Vec<GroupHealth>> {
    let mut client = base::Client::open(socket, SERVICE)?;
    client.set_timeout(Some(REPLY_TIMEOUT))?;
    let reply: Reply = client.call(&())?;
    if reply.error.is_empty() { Ok(reply.groups) } else { Err(io::Error::other(reply.error)) }
}

/// Answers [`fetch`] for as long as the daemon runs.
///
/// # Errors
/// It does already.
pub fn serve(context: &Context) -> Result<(), Duplicate> {
    let shared = context.clone();
    context.local.register(SERVICE, Access::Cluster, move |connection: Connection| {
        let context = shared.clone();
        connection.reply_to_each(move |(): ()| survey_all(context.clone()))
    })
}

async fn survey_all(context: Context) -> Reply {
    let mut surveys = Vec::new();
    for &(name, number) in &*context.groups.lock() {
        surveys.push(survey(&context, name, number));
    }
    Reply { groups: join_all(surveys).await, error: String::new() }
}

async fn survey(context: &Context, name: &str, number: ServiceId) -> GroupHealth {
    let asked = context.view().voters.clone();
    let mut replies = probe(context, number, &asked).await;
    let best = replies
        .values()
        .max_by_key(|reply| (reply.problem.is_none() && reply.is_leader, reply.members.len()));
    let members = best.map(|reply| reply.members.clone()).unwrap_or_default();
    let others: Vec<u32> = members.iter().copied().filter(|node| !asked.contains(node)).collect();
    replies.extend(probe(context, number, &others).await);
    let runs = |node| replies.get(&node).is_some_and(|reply| reply.knows_group() && reply.problem.is_none());
    GroupHealth {
        name: name.into(),
        voters: members.into_iter().map(|node| (node, runs(node))).collect(),
        problems: replies.into_iter().filter_map(|(node, reply)| Some((node, reply.problem?))).collect(),
    }
}

async fn probe(context: &Context, number: ServiceId, nodes: &[u32]) -> BTreeMap<u32, wire::Reply> {
    let request = wire::Request { control: Some(ControlRequest::Probe(())), ..Default::default() };
    let replies =
        join_all(nodes.iter().map(|node| context.call(NodeId(*node), number, &request, PROBE_TIMEOUT))).await;
    nodes.iter().zip(replies).filter_map(|(node, reply)| Some((*node, reply.ok()?))).collect()
}
