//! Finds out which nodes can have an address, whether they share one link, and whether a host has it already.

use crate::holding::blocking;
use crate::network::{from_octets, octets};
use crate::wire::{Inspect, Inspection};
use crate::{Cidr, Problem, host};
use futures_util::future::join_all;
use membership::{Node, NodeState};
use service::numbers::ADDRESS_INSPECTIONS;
use service::{Context, Duplicate};
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(5);
/// The nodes' problems that a message names.
const SHOWN_MAX: usize = 3;

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("no node can have {0}: {1}")]
    NoNode(Cidr, String),
    #[error(
        "{0} does not reach {1} by ARP or neighbour discovery; the nodes of an address must share one layer-2 network"
    )]
    Apart(String, String),
}

pub struct Findings {
    /// A host on the link has the address.
    pub is_taken: bool,
    /// Why some nodes cannot have it.
    pub warnings: Vec<String>,
}

pub fn serve(context: &Context) -> Result<(), Duplicate> {
    context.serve(ADDRESS_INSPECTIONS, |_, request| inspect(request))
}

async fn inspect(request: Inspect) -> Inspection {
    let failed = |problem: String| Inspection { problem, ..Inspection::default() };
    let Ok(cidr) = request.cidr.parse::<Cidr>() else { return failed("the request is malformed".into()) };
    let work = move || -> Result<Inspection, Problem> {
        let (link, neighbours) = (
            host::check(cidr, !request.has_no_ports)?,
            request.neighbours.iter().filter_map(|ip| from_octets(ip)),
        );
        let found = host::probe(&link, neighbours.collect())?.into_iter().map(octets).collect();
        let has_address = host::has_address(cidr.ip());
        Ok(Inspection { problem: String::new(), own_ip: octets(link.own_ip), has_address, found })
    };
    blocking(work).await.unwrap_or_else(|problem| failed(problem.to_string()))
}

async fn ask(context: &Context, node: &Node, request: Inspect) -> Result<Inspection, String> {
    let reply = match node.node_id() == context.node {
        true => Ok(inspect(request).await),
        false => context.call(node.node_id(), ADDRESS_INSPECTIONS, &request, TIMEOUT).await,
    };
    let inspection = reply.map_err(|error| error.to_string());
    let usable =
        inspection.and_then(|found| if found.problem.is_empty() { Ok(found) } else { Err(found.problem) });
    usable.map_err(|problem| format!("{}: {problem}", node.name))
}

/// Asks all nodes that are UP, and then has one of them probe the link.
pub async fn survey(context: &Context, cidr: Cidr, is_levelled: bool) -> Result<Findings, Error> {
    let request = |neighbours| Inspect { cidr: cidr.to_string(), neighbours, has_no_ports: !is_levelled };
    let view = context.view();
    let nodes: Vec<&Node> = view.nodes.iter().filter(|node| node.state() == NodeState::Up).collect();
    let replies = join_all(nodes.iter().map(|node| ask(context, node, request(Vec::new())))).await;
    let warnings: Vec<String> = replies.iter().filter_map(|reply| reply.clone().err()).collect();
    let usable: Vec<_> =
        nodes.into_iter().zip(replies).filter_map(|(node, reply)| Some((node, reply.ok()?))).collect();
    let Some(((first, _), others)) = usable.split_first() else {
        return Err(Error::NoNode(cidr, warnings[..warnings.len().min(SHOWN_MAX)].join("; ")));
    };
    let sought = others.iter().map(|(_, other)| other.own_ip.clone()).chain([octets(cidr.ip())]).collect();
    let found = ask(context, first, request(sought)).await.map_err(|why| Error::NoNode(cidr, why))?.found;
    if let Some((apart, _)) = others.iter().find(|(_, other)| !found.contains(&other.own_ip)) {
        return Err(Error::Apart(first.name.clone(), apart.name.clone()));
    }
    let is_taken = found.contains(&octets(cidr.ip())) || usable.iter().any(|(_, node)| node.has_address);
    Ok(Findings { is_taken, warnings })
}
