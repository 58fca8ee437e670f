//! Joining with a token: creating, checking and spending tokens, and replying with the cluster key.
//!
//! ```text
//!  machine  --Enter, under the joining key-->  any member: checks proof, expiry, uses
//!                                              --Enter-->  master: ticket spent and row added, in one transition
//!           <--view, wrapped cluster key-----
//! ```
//!
//! Invariants: a peer that has proved only a joining key may send `Operation::Enter` and nothing else; token joins are refused
//! during a rekey, so that no machine receives a key that is about to be retired.

use crate::command::{Command, Operation, TokenJoin};
use crate::handle::{ATTEMPT_INTERVAL, CHANGE_DEADLINE, Handle};
use crate::rpc::{ChangeReply, ChangeRequest, ReplyBody, Request, RequestBody, RpcReply};
use crate::runtime::{RuntimeState, random_number};
use crate::token::{MachineId, SEEDS_MAX, Ticket, TicketId, Token, TokenError, wrap_for};
use crate::wire::{Node, View};
use crate::{Error, clock};
use base::NodeId;
use bytes::Bytes;
use fabric::{ClusterKey, Endpoint, Message, NEWCOMER, Priority, Refusal, service};
use prost::Message as _;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, PoisonError};
use std::time::Duration;
use tokio::time::Instant;

/// How long a joining machine waits for one seed (a member whose address is in the token) before it tries the next.
const SEED_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a join is retried although every seed rejects its key, because the ticket may not have reached the seeds
/// yet.
const GRACE: Duration = Duration::from_secs(1);

/// The result of joining with a token.
#[derive(Clone, Debug)]
pub struct TokenJoinResult {
    /// The machine's node id.
    pub node: NodeId,
    /// A view that contains the node, which is DOWN until its membership starts.
    pub view: View,
    /// The cluster key.
    pub key: ClusterKey,
}

/// The wall clock, seconds since 1970.
fn now() -> u64 {
    clock::wall_ms() / 1_000
}

fn refused(error: TokenError) -> Error {
    Error::Refused(error.to_string())
}

impl Handle {
    /// Creates a token that admits `uses` machines until its lifetime ends. On return the ticket is committed and in this node's
    /// view.
    ///
    /// # Errors
    /// [`Error::Refused`] if there are too many tickets, the lifetime or `uses` is out of range, or a rekey is in progress;
    /// [`Error::Undecided`].
    pub async fn token_create(&self, lifetime: Duration, uses: u32) -> Result<Token, Error> {
        let key = stable_key(self.shared()).map_err(Error::Refused)?;
        let id = TicketId::generate().map_err(refused)?;
        let ticket = Ticket::new(id, now() + lifetime.as_secs(), uses);
        let view = self.commit_and_wait(Operation::Ticket(ticket.clone())).await?;
        Token::new(&key, &ticket, &view.cluster, &seeds(&view, self.local())).map_err(refused)
    }

    /// Revokes a ticket. Machines that already joined with it stay. On return the change is committed and in this node's view.
    ///
    /// # Errors
    /// [`Error::Refused`] if there is no such ticket; [`Error::Undecided`].
    pub async fn token_revoke(&self, id: TicketId) -> Result<(), Error> {
        self.commit_and_wait(Operation::Revoke(id.0.to_vec())).await.map(drop)
    }

    /// Commits an operation, and waits until this node's view includes it.
    async fn commit_and_wait(&self, operation: Operation) -> Result<Arc<View>, Error> {
        let number = self.commit(operation).await?.outcome.unwrap_or_default().number;
        let mut views = self.watch();
        let known = views.wait_for(|view| view.epoch >= number);
        let known = tokio::time::timeout(CHANGE_DEADLINE, known).await.ok().and_then(Result::ok);
        known
            .map(|view| view.clone())
            .ok_or_else(|| Error::Undecided("the change is committed but has not reached this node".into()))
    }
}

/// The seed addresses for a token: this node, then the voters, then other live nodes.
fn seeds(view: &View, local: &Node) -> Vec<SocketAddr> {
    let mut rows: Vec<&Node> = view.nodes.iter().filter(|row| row.is_alive()).collect();
    rows.sort_by_key(|row| (row.id != local.id, !view.voters.contains(&row.id), row.id));
    rows.into_iter().filter_map(Node::control_addr).take(SEEDS_MAX).collect()
}

/// The cluster key, unless a rekey is in progress.
fn stable_key(shared: &RuntimeState) -> Result<ClusterKey, String> {
    match shared.keys.lock().unwrap_or_else(PoisonError::into_inner).as_slice() {
        [key] => Ok(ClusterKey::from_bytes(*key)),
        _ => {
            Err("the cluster's key is being changed: try again when `ssi cluster rekey` has finished".into())
        }
    }
}

/// Handles the request of a machine that has proved a joining key.
pub(crate) async fn handle_request(shared: &Arc<RuntimeState>, request: Request) -> RpcReply {
    let admitted = match request.ask {
        Some(RequestBody::Change(ChangeRequest {
            command: Some(Command { act: Some(Operation::Enter(enter)), .. }),
            session,
            ..
        })) => admit(shared, enter, session).await,
        _ => Err(Error::Refused("a join token permits only joining".into())),
    };
    match admitted {
        Ok(decided) => ReplyBody::Decided(decided).answer(),
        Err(Error::Undecided(_)) => ReplyBody::NotMaster(0).answer(),
        Err(error) => ReplyBody::Refused(error.to_string()).answer(),
    }
}

async fn admit(shared: &Arc<RuntimeState>, enter: TokenJoin, session: u64) -> Result<ChangeReply, Error> {
    let key = stable_key(shared).map_err(Error::Refused)?;
    let (Some(id), Ok(machine)) =
        (TicketId::read(&enter.ticket), MachineId::try_from(enter.machine.as_slice()))
    else {
        return Err(Error::Malformed("ticket and machine ids must have 16 bytes".into()));
    };
    let tickets = shared.history.view().tickets.clone();
    tickets.check(&key, id, &machine, &enter.row, &enter.proof, now()).map_err(refused)?;
    let ticket = tickets.ticket(id).ok_or_else(|| refused(TokenError::Unknown(id)))?;
    let command = Some(Command { at_ms: 0, act: Some(Operation::Enter(enter)) });
    let body = RequestBody::Change(ChangeRequest { command, session, forwarded: false });
    let decided = Handle::new(shared.clone()).change(body).await?;
    tracing::info!(ticket = %id, node = decided.outcome.as_ref().map_or(0, |it| it.node), "a machine joined with a token");
    Ok(ChangeReply { key: wrap_for(&key, ticket).map_err(refused)?.into(), ..decided })
}

/// Joins the cluster as `row` (its id is ignored), through the token's seeds. `endpoint` must identify itself as [`NEWCOMER`] and
/// use the token's key.
///
/// # Errors
/// [`Error::Refused`] with the cluster's reason, or if every seed rejects the token; [`Error::Undecided`], with every address
/// tried, if the join was not committed in time.
pub async fn join_with_token(
    endpoint: &Endpoint,
    token: &Token,
    row: &Node,
    deadline: Duration,
) -> Result<TokenJoinResult, Error> {
    let (began, head) = (Instant::now(), encode_join_request(token, row)?);
    let mut tried: BTreeMap<SocketAddr, String> = BTreeMap::new();
    let mut locked_out = BTreeMap::new();
    let mut attempts = tokio::time::interval(ATTEMPT_INTERVAL);
    for seed in token.seeds.iter().copied().cycle() {
        attempts.tick().await;
        let left = deadline.saturating_sub(began.elapsed());
        if left.is_zero() {
            break;
        }
        let message = Message { head: head.clone(), bulk: Bytes::new() };
        let within = left.min(SEED_TIMEOUT);
        let call = endpoint.call_address(seed, service::MEMBERSHIP, Priority::Control, message, within);
        locked_out.remove(&seed);
        match call.await {
            Ok(reply) => match decode_join_reply(token, reply.head)? {
                Some(entered) => return Ok(entered),
                None => drop(tried.insert(seed, "has no quorum".into())),
            },
            Err(fabric::Error::Refused { why: Refusal::WrongCluster, .. }) => {
                let why = format!("the token is of cluster {}, and {seed} belongs to another", token.cluster);
                return Err(Error::Refused(why));
            }
            Err(error) => {
                if matches!(error, fabric::Error::Refused { why: Refusal::WrongKey, .. }) {
                    locked_out.insert(seed, ());
                }
                tried.insert(seed, error.to_string());
            }
        }
        if locked_out.len() == tried.len() && tried.len() == token.seeds.len() && began.elapsed() > GRACE {
            return Err(Error::Refused(rejection_message(token)));
        }
    }
    let tried: Vec<String> = tried.iter().map(|(seed, why)| format!("{seed} ({why})")).collect();
    Err(Error::Undecided(format!("tried {}", tried.join(", "))))
}

/// Encodes the join request, under a new random machine id.
fn encode_join_request(token: &Token, row: &Node) -> Result<Bytes, Error> {
    let TicketId(machine) = TicketId::generate().map_err(refused)?;
    let row = row.encode_to_vec();
    let proof = token.proof(&machine, &row).to_vec();
    let enter = TokenJoin { row, ticket: token.id.0.to_vec(), machine: machine.to_vec(), proof };
    let command = Some(Command { at_ms: 0, act: Some(Operation::Enter(enter)) });
    let body =
        Some(RequestBody::Change(ChangeRequest { command, session: random_number(), forwarded: false }));
    Ok(Request { sender: NEWCOMER.0, incarnation: 0, epoch: 0, ask: body }.encode_to_vec().into())
}

/// Decodes the reply to a join request. `None` means retry.
fn decode_join_reply(token: &Token, reply: Bytes) -> Result<Option<TokenJoinResult>, Error> {
    let malformed = |why: &str| Error::Malformed(why.into());
    match RpcReply::decode(reply).map_err(|error| Error::Malformed(error.to_string()))?.say {
        Some(ReplyBody::Decided(decided)) => Ok(Some(TokenJoinResult {
            node: NodeId(decided.outcome.unwrap_or_default().node),
            view: decided.view.ok_or_else(|| malformed("no view"))?,
            key: token.open(&decided.key).map_err(refused)?,
        })),
        Some(ReplyBody::Refused(why)) => Err(Error::Refused(why)),
        _ => Ok(None),
    }
}

/// The error message for a token that every seed rejects.
fn rejection_message(token: &Token) -> String {
    if now() >= token.expires {
        return TokenError::Expired(token.id).to_string();
    }
    format!(
        "no member of cluster {} accepts this token: it was revoked, or the cluster's key was changed since; \
            create a new one with `ssi addnode`",
        token.cluster
    )
}
