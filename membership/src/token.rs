//! Join tokens, which let a machine join without having the cluster key.
//!
//! ```text
//!   ssi addnode            adds a ticket {id, expires, uses} to the cluster table, and prints the token
//!   every member           accepts the joining key of each open ticket, besides the cluster key (Tickets::keys)
//!   ssi node join --token  dials a seed under the joining key; sends {row, ticket id, machine id, proof}
//!   seed and master        check proof, expiry and uses; spend the ticket and add the row in one transition; reply with
//!                          the cluster key wrapped under the joining key
//! ```
//!
//! The joining key is HMAC-SHA256(cluster key, purpose, id, expiry). Any holder of the cluster key can derive it from the ticket,
//! so the table holds no secret, and reading the table does not allow joining. The cluster key cannot be derived from it.
//!
//! Unlike the key file, a token is worthless once it is used, expired or revoked. Until then its holder can only join: the fabric
//! offers it only membership, and membership accepts only its join request. But a machine that has joined has the cluster key, so
//! an open token must be guarded like a password. A rekey voids all tokens.
//!
//! Invariant: a ticket admits at most as many machines as it has uses; each of them may retry any number of times.

mod text;
mod ticket;

pub use text::{PREFIX, TEXT_BYTES_MAX};
pub use ticket::{LIFETIME_SECONDS_MAX, TICKETS_MAX, Ticket, TicketChange, TicketUse, Tickets, USES_MAX};

#[doc(hidden)]
pub use crate::compat::token::*;

use fabric::{ClusterKey, KeyError};
use hmac::{Hmac, KeyInit, Mac};
use sha2::Sha256;
use std::fmt;
use std::net::SocketAddr;

/// The maximum number of seeds in a token.
pub const SEEDS_MAX: usize = 8;
/// The maximum size of a cluster's name in a token, in bytes.
pub const CLUSTER_BYTES_MAX: usize = 64;

const KEY_PURPOSE: &[u8] = b"ssi: the joining key of a ticket, 1";
const PROOF_PURPOSE: &[u8] = b"ssi: a machine joins with a ticket, 1";

/// Identifies a ticket. Random, but not secret.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct TicketId(pub [u8; 16]);

impl TicketId {
    /// Generates a random id.
    ///
    /// # Errors
    /// [`TokenError::NoRandomness`].
    pub fn generate() -> Result<TicketId, TokenError> {
        let mut bytes = [0; 16];
        getrandom::fill(&mut bytes).map_err(|_| TokenError::NoRandomness)?;
        Ok(TicketId(bytes))
    }

    /// Parses an id; `None` unless there are 16 bytes.
    pub fn read(bytes: &[u8]) -> Option<TicketId> {
        bytes.try_into().ok().map(TicketId)
    }
}

impl fmt::Display for TicketId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0[..6].iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

impl fmt::Debug for TicketId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "TicketId({self})")
    }
}

/// Why a token is invalid or refused. The message never quotes the token.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TokenError {
    /// The token lacks the prefix.
    #[error("a join token begins with {PREFIX:?}")]
    Prefix,
    /// The character at this position is invalid.
    #[error("character {0} of the token is invalid (expected a to z, 2 to 7)")]
    Character(usize),
    /// The token is too long.
    #[error("the token has {0} characters; the maximum is {TEXT_BYTES_MAX}")]
    Length(usize),
    /// The checksum is wrong.
    #[error("the token is mistyped, or a part of it is missing (its checksum is wrong)")]
    Checksum,
    /// The token has an unsupported version.
    #[error("the token has version {0}; only version 1 is supported")]
    Version(u8),
    /// A field is invalid, although the checksum is right.
    #[error("the token contains an invalid {0}")]
    Field(&'static str),
    /// There is no such ticket.
    #[error("ticket {0} is not known: it was used up or revoked, or belongs to another cluster")]
    Unknown(TicketId),
    /// The ticket has expired.
    #[error("ticket {0} has expired; make another one with `ssi addnode`")]
    Expired(TicketId),
    /// The ticket has no uses left.
    #[error("ticket {0} was used already; make another one with `ssi addnode`")]
    Used(TicketId),
    /// The sender does not hold the joining key, or the request was altered.
    #[error("the proof for ticket {0} is wrong")]
    Proof(TicketId),
    /// Too many tickets are open.
    #[error("{TICKETS_MAX} tickets are open: wait until some expire, or revoke some")]
    TooMany,
    /// The kernel provides no random bytes.
    #[error("cannot get random bytes for a ticket")]
    NoRandomness,
}

/// What a machine needs to join. It is a secret.
#[derive(Clone, PartialEq, Eq)]
pub struct Token {
    /// The ticket that this token spends.
    pub id: TicketId,
    /// The joining key.
    pub key: ClusterKey,
    /// The expiry, in seconds since 1970.
    pub expires: u64,
    /// The cluster's name.
    pub cluster: String,
    /// The addresses of members to contact.
    pub seeds: Vec<SocketAddr>,
}

impl fmt::Debug for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Token({} of {:?}, secret)", self.id, self.cluster)
    }
}

/// The random id that a joining machine chooses, so that its retries are recognized.
pub type MachineId = [u8; 16];

impl Token {
    /// Creates the token of a ticket, for a machine that can reach one of `seeds`.
    ///
    /// # Errors
    /// [`TokenError::Field`]: no seed, too many, or a name that does not fit.
    pub fn new(
        key: &ClusterKey,
        ticket: &Ticket,
        cluster: &str,
        seeds: &[SocketAddr],
    ) -> Result<Token, TokenError> {
        let id = ticket.ticket_id().ok_or(TokenError::Field("ticket"))?;
        if seeds.is_empty() || seeds.len() > SEEDS_MAX {
            return Err(TokenError::Field("list of one to eight seeds"));
        }
        if cluster.is_empty() || cluster.len() > CLUSTER_BYTES_MAX {
            return Err(TokenError::Field("name of a cluster"));
        }
        let joining = joining_key(key, id, ticket.expires);
        Ok(Token {
            id,
            key: joining,
            expires: ticket.expires,
            cluster: cluster.into(),
            seeds: seeds.to_vec(),
        })
    }

    /// The MAC that proves that the machine with this id and row holds the token.
    pub fn proof(&self, machine: &MachineId, row: &[u8]) -> [u8; 32] {
        prove(&self.key, self.id, machine, row).finalize().into_bytes().into()
    }

    /// Unwraps the cluster key from the reply to a join.
    ///
    /// # Errors
    /// [`TokenError::Field`] if it was not wrapped for this token.
    pub fn open(&self, wrapped: &[u8]) -> Result<ClusterKey, TokenError> {
        self.key.unwrap_key(wrapped).ok_or(TokenError::Field("cluster key wrapped for this token"))
    }
}

/// The joining key of a ticket.
pub fn joining_key(key: &ClusterKey, id: TicketId, expires: u64) -> ClusterKey {
    let mut mac = Hmac::<Sha256>::new_from_slice(key.as_bytes()).expect("HMAC takes keys of any length");
    mac.update(KEY_PURPOSE);
    mac.update(&id.0);
    mac.update(&expires.to_le_bytes());
    ClusterKey::from_bytes(mac.finalize().into_bytes().into())
}

/// Wraps the cluster key under the ticket's joining key, for an admitted machine.
///
/// # Errors
/// [`TokenError::NoRandomness`].
pub fn wrap_for(key: &ClusterKey, ticket: &Ticket) -> Result<Vec<u8>, TokenError> {
    let id = ticket.ticket_id().ok_or(TokenError::Field("ticket"))?;
    joining_key(key, id, ticket.expires).wrap(key).map_err(|error| match error {
        KeyError::NoRandomness => TokenError::NoRandomness,
        _ => TokenError::Field("cluster key"),
    })
}

fn prove(joining: &ClusterKey, id: TicketId, machine: &MachineId, row: &[u8]) -> Hmac<Sha256> {
    let mut mac = Hmac::<Sha256>::new_from_slice(joining.as_bytes()).expect("HMAC takes keys of any length");
    mac.update(PROOF_PURPOSE);
    mac.update(&id.0);
    mac.update(machine);
    mac.update(row);
    mac
}
