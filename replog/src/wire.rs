//! The protobuf encoding of messages and entries, on the wire and on disk. See docs/design/raft.md.
//!
//! Invariant: a decoded value is within the limits; any other input is an [`Error`], regardless of its sender.

mod proto;

pub(crate) use proto::{decode_entry, decode_hard, decode_meta, encode_entry, encode_hard, encode_meta};

use crate::entry::Entry;
use crate::error::Error;
use crate::ids::{Index, LogId, Term};
use crate::message::{AckContext, Envelope, Message};
use base::Time;
use bytes::Bytes;
use prost::Message as _;
use proto::{EntryProto, MemberProto, SnapshotMetaProto, malformed, stamp};

#[derive(Clone, PartialEq, prost::Message)]
struct EnvelopeProto {
    #[prost(uint64, tag = "1")]
    log: u64,
    #[prost(message, optional, tag = "2")]
    from: Option<MemberProto>,
    #[prost(message, optional, tag = "3")]
    to: Option<MemberProto>,
    #[prost(uint64, tag = "4")]
    term: u64,
    #[prost(fixed64, tag = "5")]
    sent: u64,
    #[prost(uint64, tag = "6")]
    round: u64,
    #[prost(oneof = "BodyProto", tags = "7, 8, 9, 10, 11, 12, 13, 14")]
    body: Option<BodyProto>,
}

#[derive(Clone, PartialEq, prost::Oneof)]
enum BodyProto {
    #[prost(message, tag = "7")]
    RequestVote(RequestVoteProto),
    #[prost(message, tag = "8")]
    Vote(VoteProto),
    #[prost(message, tag = "9")]
    AppendEntries(AppendEntriesProto),
    #[prost(uint64, tag = "10")]
    Appended(u64),
    #[prost(message, tag = "11")]
    Mismatch(MismatchProto),
    #[prost(message, tag = "12")]
    InstallSnapshot(InstallSnapshotProto),
    #[prost(message, tag = "13")]
    ChunkTaken(ChunkAckProto),
    #[prost(message, tag = "14")]
    TimeoutNow(()),
}

#[derive(Clone, PartialEq, prost::Message)]
struct RequestVoteProto {
    #[prost(bool, tag = "1")]
    pre_vote: bool,
    #[prost(uint64, tag = "2")]
    last_term: u64,
    #[prost(uint64, tag = "3")]
    last_index: u64,
    #[prost(bool, tag = "4")]
    transfer: bool,
    #[prost(bool, tag = "5")]
    early: bool,
}

#[derive(Clone, PartialEq, prost::Message)]
struct VoteProto {
    #[prost(bool, tag = "1")]
    pre_vote: bool,
    #[prost(bool, tag = "2")]
    granted: bool,
}

#[derive(Clone, PartialEq, prost::Message)]
struct AppendEntriesProto {
    #[prost(uint64, tag = "1")]
    prev_term: u64,
    #[prost(uint64, tag = "2")]
    prev_index: u64,
    #[prost(message, repeated, tag = "3")]
    entries: Vec<EntryProto>,
    #[prost(uint64, tag = "4")]
    commit: u64,
}

#[derive(Clone, PartialEq, prost::Message)]
struct MismatchProto {
    #[prost(uint64, tag = "1")]
    prev: u64,
    #[prost(uint64, tag = "2")]
    hint_term: u64,
    #[prost(uint64, tag = "3")]
    hint_index: u64,
}

#[derive(Clone, PartialEq, prost::Message)]
struct InstallSnapshotProto {
    #[prost(message, optional, tag = "1")]
    meta: Option<SnapshotMetaProto>,
    #[prost(uint64, tag = "2")]
    offset: u64,
    #[prost(bytes = "bytes", tag = "3")]
    bytes: Bytes,
    #[prost(uint64, tag = "4")]
    size: u64,
}

#[derive(Clone, PartialEq, prost::Message)]
struct ChunkAckProto {
    #[prost(uint64, tag = "1")]
    term: u64,
    #[prost(uint64, tag = "2")]
    index: u64,
    #[prost(uint64, tag = "3")]
    offset: u64,
}

/// Encodes a message. `log` is the id of the log that it belongs to.
pub fn encode(log: u64, envelope: &Envelope) -> Vec<u8> {
    let mark = match &envelope.body {
        Message::Append { mark, .. }
        | Message::Appended { mark, .. }
        | Message::Mismatch { mark, .. }
        | Message::Chunk { mark, .. }
        | Message::ChunkTaken { mark, .. } => *mark,
        Message::Canvass { .. } | Message::Vote { .. } | Message::TakeOver => AckContext::default(),
    };
    let (from, to) = (Some(envelope.from.into()), Some(envelope.to.into()));
    let (sent, round, term) = (mark.sent.0, mark.round, envelope.term.0);
    EnvelopeProto { log, from, to, term, sent, round, body: Some(body_proto(&envelope.body)) }.encode_to_vec()
}

fn body_proto(body: &Message) -> BodyProto {
    match body {
        Message::Canvass { trial: pre_vote, last, handover: transfer, early } => {
            BodyProto::RequestVote(RequestVoteProto {
                pre_vote: *pre_vote,
                last_term: last.term.0,
                last_index: last.index.0,
                transfer: *transfer,
                early: *early,
            })
        }
        Message::Vote { trial: pre_vote, granted } => {
            BodyProto::Vote(VoteProto { pre_vote: *pre_vote, granted: *granted })
        }
        Message::Append { prev, entries, commit, .. } => BodyProto::AppendEntries(AppendEntriesProto {
            prev_term: prev.term.0,
            prev_index: prev.index.0,
            entries: entries.iter().map(EntryProto::from).collect(),
            commit: commit.0,
        }),
        Message::Appended { matched, .. } => BodyProto::Appended(matched.0),
        Message::Mismatch { prev, hint, .. } => BodyProto::Mismatch(MismatchProto {
            prev: prev.0,
            hint_term: hint.term.0,
            hint_index: hint.index.0,
        }),
        Message::Chunk { meta, offset, bytes, size, .. } => {
            BodyProto::InstallSnapshot(InstallSnapshotProto {
                meta: Some(meta.into()),
                offset: *offset,
                bytes: bytes.clone(),
                size: *size,
            })
        }
        Message::ChunkTaken { stamp: LogId { term, index }, offset, .. } => {
            BodyProto::ChunkTaken(ChunkAckProto { term: term.0, index: index.0, offset: *offset })
        }
        Message::TakeOver => BodyProto::TimeoutNow(()),
    }
}

/// Decodes a message and its log id.
///
/// # Errors
/// [`Error::Malformed`] if the bytes are invalid or exceed a limit.
pub fn decode(bytes: Bytes) -> Result<(u64, Envelope), Error> {
    let proto = EnvelopeProto::decode(bytes).map_err(malformed)?;
    let (Some(from), Some(to), Some(body)) = (proto.from, proto.to, proto.body) else {
        return Err(malformed("a message lacks its sender, its receiver or its content"));
    };
    let mark = AckContext { sent: Time(proto.sent), round: proto.round };
    let body = body_of(body, mark)?;
    Ok((proto.log, Envelope { from: from.into(), to: to.into(), term: Term(proto.term), body }))
}

fn body_of(proto: BodyProto, mark: AckContext) -> Result<Message, Error> {
    Ok(match proto {
        BodyProto::RequestVote(RequestVoteProto { pre_vote, last_term, last_index, transfer, early }) => {
            Message::Canvass {
                trial: pre_vote,
                last: stamp(last_term, last_index),
                handover: transfer,
                early,
            }
        }
        BodyProto::Vote(VoteProto { pre_vote, granted }) => Message::Vote { trial: pre_vote, granted },
        BodyProto::AppendEntries(AppendEntriesProto { prev_term, prev_index, entries, commit }) => {
            Message::Append {
                prev: stamp(prev_term, prev_index),
                entries: entries.into_iter().map(Entry::try_from).collect::<Result<_, _>>()?,
                commit: Index(commit),
                mark,
            }
        }
        BodyProto::Appended(matched) => Message::Appended { matched: Index(matched), mark },
        BodyProto::Mismatch(MismatchProto { prev, hint_term, hint_index }) => {
            Message::Mismatch { prev: Index(prev), hint: stamp(hint_term, hint_index), mark }
        }
        BodyProto::InstallSnapshot(InstallSnapshotProto { meta, offset, bytes, size }) => {
            Message::Chunk { meta: meta.unwrap_or_default().try_into()?, offset, bytes, size, mark }
        }
        BodyProto::ChunkTaken(ChunkAckProto { term, index, offset }) => {
            Message::ChunkTaken { stamp: stamp(term, index), offset, mark }
        }
        BodyProto::TimeoutNow(()) => Message::TakeOver,
    })
}

#[cfg(test)]
mod tests;
