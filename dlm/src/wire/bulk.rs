//! The records that carry lists, for recovery, remastering and reclaims.
//!
//! ```text
//!  15 Report      floor, masters, transfers (key, u32, era: 0 if live), reports, scoped reports, reclaims     no name; flag 1 more
//!  16 Recovered   trees (key, lock), placements                                     no name; flag 1 done
//!  31 Tree        floor, (u32, report)s, (u32, scoped report)s, nodes (u32), name   flag 1 more
//!  32 Moved       cached locks (key, lock), placements, name                        flag 1 more
//!  33 Declared    node (u32), incarnation, reports                                  no name
//!  34 Restored    results                                                           no name
//!
//!  a list is a count (u32) and its entries; a key in a list: | lockspace | length | name | [path digest] |
//!  report, reclaim  key | mode | flags | [value]                  flags 1 value, 2 the value is valid
//!  scoped report    key | lock | holder | transaction | mode | scope | wanted (255: none) | flags | [value]
//!  placement        key | lock | lock at the master | mode
//!  result           key | lock (0: lost) | flags | [value]
//! ```

use super::reader::{Reader, mode};
use super::writer::{Writer, value_flags};
use crate::error::Error;
use crate::event::{LockId, Transaction};
use crate::key::Key;
use crate::message::{
    LockReport, Message, ReclaimResult, RecoveryReport, ScopedLockIdUpdate, ScopedLockReport, TransferReport,
};
use crate::mode::Mode;
use base::{Epoch, Incarnation, NodeId};

pub const REPORT: u8 = 15;
pub const RECOVERED: u8 = 16;
pub const TREE: u8 = 31;
pub const MOVED: u8 = 32;
pub const DECLARED: u8 = 33;
pub const RESTORED: u8 = 34;

pub const MORE: u8 = 1;
const NO_MODE: u8 = 255;
/// The lock id that encodes a lost lock. No table issues it.
const NO_LOCK: LockId = LockId(0);

pub fn put_report(writer: &mut Writer<'_>, report: &RecoveryReport) {
    let flags = if report.more { MORE } else { 0 };
    writer.head(REPORT, flags, None, None).u64(report.floor);
    writer.list(&report.masters, |writer, key| {
        writer.listed(key);
    });
    writer.list(&report.handed, |writer, handed| {
        let ended = handed.ended.unwrap_or_default();
        writer.listed(&handed.key).u32(handed.to.0).u64(ended.0);
    });
    writer.list(&report.orphans, put_copy).list(&report.scoped, put_scoped).list(&report.declared, put_copy);
}

pub fn put_declared(writer: &mut Writer<'_>, node: NodeId, incarnation: Incarnation, tokens: &[LockReport]) {
    writer.head(DECLARED, 0, None, None).u32(node.0).u64(incarnation.0).list(tokens, put_copy);
}

pub fn put_restored(writer: &mut Writer<'_>, tokens: &[ReclaimResult]) {
    writer.head(RESTORED, 0, None, None).list(tokens, |writer, restored| {
        let (lock, value) = (restored.lock.unwrap_or(NO_LOCK), &restored.value);
        writer.listed(&restored.key).u64(lock.0).u8(value_flags(value)).value(value);
    });
}

pub fn put_recovered(
    writer: &mut Writer<'_>,
    trees: &[(Key, LockId)],
    scoped: &[ScopedLockIdUpdate],
    done: bool,
) {
    let flags = if done { MORE } else { 0 };
    writer.head(RECOVERED, flags, None, None).list(trees, put_place).list(scoped, put_placed);
}

pub fn put_moved(
    writer: &mut Writer<'_>,
    key: &Key,
    tokens: &[(Key, LockId)],
    scoped: &[ScopedLockIdUpdate],
    more: bool,
) {
    let flags = if more { MORE } else { 0 };
    writer.head(MOVED, flags, None, Some(key)).list(tokens, put_place).list(scoped, put_placed).name(key);
}

/// The borrowed fields of a `Tree` message.
pub struct TreeRecord<'a> {
    pub key: &'a Key,
    pub tokens: &'a [(NodeId, LockReport)],
    pub scoped: &'a [(NodeId, ScopedLockReport)],
    pub nodes: &'a [NodeId],
    pub floor: u64,
    pub more: bool,
}

pub fn put_tree(writer: &mut Writer<'_>, tree: &TreeRecord<'_>) {
    let flags = if tree.more { MORE } else { 0 };
    writer.head(TREE, flags, None, Some(tree.key)).u64(tree.floor);
    writer.list(tree.tokens, |writer, (node, copy)| put_copy(writer.u32(node.0), copy));
    writer.list(tree.scoped, |writer, (node, copy)| put_scoped(writer.u32(node.0), copy));
    writer.list(tree.nodes, |writer, node| {
        writer.u32(node.0);
    });
    writer.name(tree.key);
}

fn put_copy(writer: &mut Writer<'_>, copy: &LockReport) {
    let value = &copy.value;
    writer.listed(&copy.key).u8(copy.mode as u8).u8(value_flags(value)).value(value);
}

fn put_scoped(writer: &mut Writer<'_>, copy: &ScopedLockReport) {
    let value = &copy.value;
    writer.listed(&copy.key).u64(copy.lock.0).u64(copy.holder).u64(copy.transaction.0);
    writer.u8(copy.mode as u8).scope(&copy.scope).u8(copy.wanted.map_or(NO_MODE, |mode| mode as u8));
    writer.u8(value_flags(value)).value(value);
}

fn put_place(writer: &mut Writer<'_>, (key, lock): &(Key, LockId)) {
    writer.listed(key).u64(lock.0);
}

fn put_placed(writer: &mut Writer<'_>, placed: &ScopedLockIdUpdate) {
    writer.listed(&placed.key).u64(placed.lock.0).u64(placed.at_master.0).u8(placed.mode as u8);
}

/// Reads a count and that many entries.
fn all<'a, T>(
    reader: &mut Reader<'a>,
    one: impl Fn(&mut Reader<'a>) -> Result<T, Error>,
) -> Result<Vec<T>, Error> {
    let count = reader.u32()?;
    reader.list(count, one)
}

pub fn take_report(reader: &mut Reader<'_>, flags: u8) -> Result<Message, Error> {
    Ok(Message::Report(RecoveryReport {
        floor: reader.u64()?,
        masters: all(reader, Reader::listed)?,
        handed: all(reader, handed)?,
        orphans: all(reader, copy)?,
        scoped: all(reader, scoped)?,
        declared: all(reader, copy)?,
        more: flags & MORE != 0,
    }))
}

pub fn take_declared(reader: &mut Reader<'_>) -> Result<Message, Error> {
    let (node, incarnation) = (NodeId(reader.u32()?), Incarnation(reader.u64()?));
    Ok(Message::Declared { node, life: incarnation, tokens: all(reader, copy)? })
}

pub fn take_restored(reader: &mut Reader<'_>) -> Result<Message, Error> {
    let restored = |reader: &mut Reader<'_>| {
        let (key, lock, flags) = (reader.listed()?, LockId(reader.u64()?), reader.u8()?);
        let lock = (lock != NO_LOCK).then_some(lock);
        Ok(ReclaimResult { key, lock, value: reader.value(flags)? })
    };
    Ok(Message::Restored(all(reader, restored)?))
}

fn handed(reader: &mut Reader<'_>) -> Result<TransferReport, Error> {
    let (key, to, ended) = (reader.listed()?, NodeId(reader.u32()?), Epoch(reader.u64()?));
    Ok(TransferReport { key, to, ended: (ended != Epoch(0)).then_some(ended) })
}

pub fn take_recovered(reader: &mut Reader<'_>, flags: u8) -> Result<Message, Error> {
    let (trees, scoped) = (all(reader, place)?, all(reader, placed)?);
    Ok(Message::Recovered { trees, scoped, done: flags & MORE != 0 })
}

pub fn take_moved(
    reader: &mut Reader<'_>,
    flags: u8,
    key: impl Fn(&mut Reader<'_>) -> Result<Key, Error>,
) -> Result<Message, Error> {
    let (tokens, scoped) = (all(reader, place)?, all(reader, placed)?);
    Ok(Message::Moved { key: key(reader)?, tokens, scoped, more: flags & MORE != 0 })
}

pub fn take_tree(
    reader: &mut Reader<'_>,
    flags: u8,
    key: impl Fn(&mut Reader<'_>) -> Result<Key, Error>,
) -> Result<Message, Error> {
    let floor = reader.u64()?;
    let tokens = all(reader, |reader| Ok((NodeId(reader.u32()?), copy(reader)?)))?;
    let scoped = all(reader, |reader| Ok((NodeId(reader.u32()?), scoped(reader)?)))?;
    let nodes = all(reader, |reader| reader.u32().map(NodeId))?;
    Ok(Message::Tree { key: key(reader)?, tokens, scoped, nodes, floor, more: flags & MORE != 0 })
}

fn copy(reader: &mut Reader<'_>) -> Result<LockReport, Error> {
    let (key, mode, flags) = (reader.listed()?, reader.mode()?, reader.u8()?);
    Ok(LockReport { key, mode, value: reader.value(flags)? })
}

fn scoped(reader: &mut Reader<'_>) -> Result<ScopedLockReport, Error> {
    let key = reader.listed()?;
    let (lock, holder) = (LockId(reader.u64()?), reader.u64()?);
    let (transaction, mode, scope) = (Transaction(reader.u64()?), reader.mode()?, reader.scope()?);
    let wanted = wanted(reader.u8()?)?;
    let flags = reader.u8()?;
    Ok(ScopedLockReport { key, lock, holder, transaction, mode, scope, wanted, value: reader.value(flags)? })
}

fn wanted(number: u8) -> Result<Option<Mode>, Error> {
    if number == NO_MODE { Ok(None) } else { mode(number).map(Some) }
}

fn place(reader: &mut Reader<'_>) -> Result<(Key, LockId), Error> {
    Ok((reader.listed()?, LockId(reader.u64()?)))
}

fn placed(reader: &mut Reader<'_>) -> Result<ScopedLockIdUpdate, Error> {
    let (key, lock) = (reader.listed()?, LockId(reader.u64()?));
    Ok(ScopedLockIdUpdate { key, lock, at_master: LockId(reader.u64()?), mode: reader.mode()? })
}
