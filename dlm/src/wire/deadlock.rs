//! The records of deadlock detection.
//!
//! ```text
//!  0      1         4      8
//!  | kind | 0 0 0   | 0    |
//!
//!  17 Wanted             -
//!  18 Gather             round (u64)
//!  19 Waits              round, count (u32), edges
//!  20 Confirm            as Waits
//!  21 StillWaits         as Waits
//!  22 Victim             lock, wait
//!
//!  edge     waiter | lock | wait | blocker | held
//!  waiter, blocker: 0 requester, 1 holder: node (u32), key as in a list; 2 owner: node (u32), holder; 3 transaction (u64)
//!  held     0 grant: lock, token; 1 wait: its number
//! ```

use super::reader::Reader;
use super::writer::Writer;
use crate::error::Error;
use crate::event::{LockId, Owner, Transaction, WaitForActor};
use crate::message::DeadlockMessage;
use crate::table::{Blocker, Edge};
use base::NodeId;

pub const WANTED: u8 = 17;
const GATHER: u8 = 18;
const WAITS: u8 = 19;
const CONFIRM: u8 = 20;
const STILL_WAITS: u8 = 21;
pub const VICTIM: u8 = 22;

/// Appends the record of a deadlock message.
pub fn put(writer: &mut Writer<'_>, said: &DeadlockMessage) {
    match said {
        DeadlockMessage::Wanted => {
            writer.head(WANTED, 0, None, None);
        }
        DeadlockMessage::Gather { round } => {
            writer.head(GATHER, 0, None, None).u64(*round);
        }
        DeadlockMessage::Waits { round, edges } => put_edges(writer, WAITS, *round, edges),
        DeadlockMessage::Confirm { round, edges } => put_edges(writer, CONFIRM, *round, edges),
        DeadlockMessage::StillWaits { round, edges } => put_edges(writer, STILL_WAITS, *round, edges),
        DeadlockMessage::Victim { lock, wait } => {
            writer.head(VICTIM, 0, None, None).u64(lock.0).u64(*wait);
        }
    }
}

fn put_edges(writer: &mut Writer<'_>, kind: u8, round: u64, edges: &[Edge]) {
    writer.head(kind, 0, None, None).u64(round).list(edges, |writer, edge| {
        put_actor(writer, &edge.waiter);
        writer.u64(edge.lock.0).u64(edge.wait);
        put_actor(writer, &edge.blocker);
        match edge.held {
            Blocker::Grant { lock, token } => writer.u8(0).u64(lock.0).u64(token),
            Blocker::Wait(wait) => writer.u8(1).u64(wait),
        };
    });
}

fn put_actor(writer: &mut Writer<'_>, actor: &WaitForActor) {
    match actor {
        WaitForActor::Asker(node, key) => writer.u8(0).u32(node.0).listed(key),
        WaitForActor::Holder(node, key) => writer.u8(1).u32(node.0).listed(key),
        WaitForActor::Owner(owner) => writer.u8(2).u32(owner.node.0).u64(owner.holder),
        WaitForActor::Transaction(transaction) => writer.u8(3).u64(transaction.0),
    };
}

/// Decodes the body of a record of this kind.
///
/// # Errors
/// [`Error::Wire`] or [`Error::NameLength`].
pub fn take(reader: &mut Reader<'_>, kind: u8) -> Result<DeadlockMessage, Error> {
    Ok(match kind {
        WANTED => DeadlockMessage::Wanted,
        GATHER => DeadlockMessage::Gather { round: reader.u64()? },
        WAITS => DeadlockMessage::Waits { round: reader.u64()?, edges: edges(reader)? },
        CONFIRM => DeadlockMessage::Confirm { round: reader.u64()?, edges: edges(reader)? },
        STILL_WAITS => DeadlockMessage::StillWaits { round: reader.u64()?, edges: edges(reader)? },
        VICTIM => DeadlockMessage::Victim { lock: LockId(reader.u64()?), wait: reader.u64()? },
        _ => return Err(Error::Wire("an unknown kind of record")),
    })
}

fn edges(reader: &mut Reader<'_>) -> Result<Vec<Edge>, Error> {
    let count = reader.u32()?;
    reader.list(count, |reader| {
        Ok(Edge {
            waiter: actor(reader)?,
            lock: LockId(reader.u64()?),
            wait: reader.u64()?,
            blocker: actor(reader)?,
            held: held(reader)?,
        })
    })
}

fn actor(reader: &mut Reader<'_>) -> Result<WaitForActor, Error> {
    Ok(match reader.u8()? {
        0 => WaitForActor::Asker(NodeId(reader.u32()?), reader.listed()?),
        1 => WaitForActor::Holder(NodeId(reader.u32()?), reader.listed()?),
        2 => WaitForActor::Owner(Owner { node: NodeId(reader.u32()?), holder: reader.u64()? }),
        3 => WaitForActor::Transaction(Transaction(reader.u64()?)),
        _ => return Err(Error::Wire("an actor of an unknown kind")),
    })
}

fn held(reader: &mut Reader<'_>) -> Result<Blocker, Error> {
    Ok(match reader.u8()? {
        0 => Blocker::Grant { lock: LockId(reader.u64()?), token: reader.u64()? },
        1 => Blocker::Wait(reader.u64()?),
        _ => return Err(Error::Wire("invalid wait target")),
    })
}
