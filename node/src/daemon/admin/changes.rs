//! Handles admin requests that change the cluster table.

use crate::daemon::admin::server::refuse_because;
use crate::daemon::keys::key_rotation::KeyRotation;
use crate::daemon::keys::keyed_endpoint::wall_seconds;
use admin::wire::{
    ChangeRequest, DescribeRequest, ErrorKind, JoinToken, Response, TableChange, TokenRequest,
};
use base::NodeId;
use membership::token::{Ticket, Tickets};
use membership::{Error, Handle};
use std::time::Duration;

/// Proposes the change and replies with the outcome.
pub async fn handle(membership: &Handle, rekeying: &KeyRotation, request: ChangeRequest) -> Response {
    let unknown =
        || refuse_because(ErrorKind::Unknown, "unsupported change: this ssid is older than the command");
    let Some(change) = request.wish else { return unknown() };
    if let TableChange::Token(request) = change {
        return token(rekeying, request).await;
    }
    if let TableChange::Revoke(name) = change {
        return revoke(membership, rekeying, &name).await;
    }
    match propose(membership, change).await {
        Ok(true) => Response::default(),
        Ok(false) => unknown(),
        Err(error) => refuse_because(kind(&error), error),
    }
}

/// Creates a join token.
async fn token(rekeying: &KeyRotation, request: TokenRequest) -> Response {
    match rekeying.create_token(Duration::from_secs(request.seconds.into()), request.uses).await {
        Ok(token) => Response { token: token.text(), ..Response::default() },
        Err(error) => refuse_because(kind(&error), error),
    }
}

/// Revokes a join token.
async fn revoke(membership: &Handle, rekeying: &KeyRotation, name: &str) -> Response {
    let view = membership.view();
    let ids = view.tickets.tickets.iter().filter_map(Ticket::ticket_id);
    let mut ids = ids.filter(|id| id.to_string() == name);
    let Some(id) = ids.next() else {
        return refuse_because(
            ErrorKind::Invalid,
            format!("there is no join token {name}: it has expired or never existed"),
        );
    };
    match rekeying.revoke(id).await {
        Ok(()) => Response::default(),
        Err(error) => refuse_because(kind(&error), error),
    }
}

/// The tokens that have not expired.
pub fn tokens(tickets: &Tickets) -> Vec<JoinToken> {
    let now = wall_seconds();
    let good = tickets.tickets.iter().filter(|ticket| now < ticket.expires);
    let told = |ticket: &Ticket| {
        let id = ticket.ticket_id()?.to_string();
        let nodes = ticket.used.iter().map(|used| used.node).collect();
        Some(JoinToken { id, expires: ticket.expires, uses: ticket.uses, nodes })
    };
    good.filter_map(told).collect()
}

/// Proposes the change to membership. Returns false for the kinds that are handled elsewhere.
async fn propose(membership: &Handle, change: TableChange) -> Result<bool, Error> {
    match change {
        TableChange::Remove(node) => membership.remove(NodeId(node)).await?,
        TableChange::Rename(change) => membership.rename(NodeId(change.node), &change.name).await?,
        TableChange::Drain(change) => {
            let (node, key) = (NodeId(change.node), batch::DRAIN_REASON_PROPERTY);
            let has_reason = membership
                .watch()
                .borrow()
                .node(node)
                .is_some_and(|row| row.info.iter().any(|own| own.key == key));
            if has_reason && !change.drain {
                membership.set_info(node, key, "").await?;
            }
            membership.drain(node, change.drain).await?
        }
        TableChange::Voters(count) => membership.set_voters(count).await?,
        TableChange::DirectMax(most) => membership.set_direct_max(most).await?,
        TableChange::ReplaceVoter(change) => {
            membership.replace_voter(NodeId(change.old), NodeId(change.new)).await?
        }
        TableChange::LimitUser(change) => membership.limit_user(change.uid, change.processes).await?,
        TableChange::Describe(DescribeRequest { node, property }) => {
            let property = property.unwrap_or_default();
            membership.set_info(NodeId(node), &property.key, &property.value).await?;
        }
        TableChange::Token(_) | TableChange::Revoke(_) => return Ok(false),
    }
    Ok(true)
}

fn kind(error: &Error) -> ErrorKind {
    match error {
        Error::Refused(_) => ErrorKind::Invalid,
        Error::Undecided(_) => ErrorKind::NoQuorum,
        _ => ErrorKind::Failed,
    }
}
