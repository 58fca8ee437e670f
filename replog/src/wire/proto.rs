//! The protobuf messages shared by the wire and disk formats: members, configurations, entries and hard state.
//!
//! Invariant: decoding enforces the limits.

use crate::entry::{ClientRequestId, Entry, HardState, Payload, SnapshotMeta};
use crate::error::Error;
use crate::ids::{DiskId, Index, LogId, Member, Term};
use crate::voters::{LEARNERS_MAX, VOTERS_MAX, Voters};
use base::NodeId;
use bytes::Bytes;
use prost::Message as _;
use std::collections::BTreeSet;

#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(super) struct MemberProto {
    #[prost(uint32, tag = "1")]
    pub(super) node: u32,
    #[prost(fixed64, tag = "2")]
    pub(super) disk_low: u64,
    #[prost(fixed64, tag = "3")]
    pub(super) disk_high: u64,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct VotersProto {
    #[prost(message, repeated, tag = "1")]
    pub(super) voters: Vec<MemberProto>,
    #[prost(message, repeated, tag = "2")]
    pub(super) outgoing: Vec<MemberProto>,
    #[prost(message, repeated, tag = "3")]
    pub(super) learners: Vec<MemberProto>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct ClientRequestIdProto {
    #[prost(uint64, tag = "1")]
    pub(super) session: u64,
    #[prost(uint32, tag = "2")]
    pub(super) slot: u32,
    #[prost(uint64, tag = "3")]
    pub(super) sequence: u64,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct EntryProto {
    #[prost(uint64, tag = "1")]
    pub(super) term: u64,
    #[prost(uint64, tag = "2")]
    pub(super) index: u64,
    #[prost(message, optional, tag = "3")]
    pub(super) origin: Option<ClientRequestIdProto>,
    #[prost(bytes = "bytes", optional, tag = "4")]
    pub(super) command: Option<Bytes>,
    #[prost(message, optional, tag = "5")]
    pub(super) voters: Option<VotersProto>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct HardStateProto {
    #[prost(uint64, tag = "1")]
    pub(super) term: u64,
    #[prost(message, optional, tag = "2")]
    pub(super) vote: Option<MemberProto>,
    #[prost(uint64, tag = "3")]
    pub(super) commit: u64,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct SnapshotMetaProto {
    #[prost(uint64, tag = "1")]
    pub(super) term: u64,
    #[prost(uint64, tag = "2")]
    pub(super) index: u64,
    #[prost(message, optional, tag = "3")]
    pub(super) voters: Option<VotersProto>,
}

pub(super) fn malformed(error: impl std::fmt::Display) -> Error {
    Error::Malformed(error.to_string())
}

impl From<Member> for MemberProto {
    fn from(member: Member) -> MemberProto {
        let disk = member.disk.0;
        MemberProto { node: member.node.0, disk_low: disk as u64, disk_high: (disk >> 64) as u64 }
    }
}

impl From<MemberProto> for Member {
    fn from(proto: MemberProto) -> Member {
        let disk = u128::from(proto.disk_high) << 64 | u128::from(proto.disk_low);
        Member { node: NodeId(proto.node), disk: DiskId(disk) }
    }
}

fn member_protos(members: &BTreeSet<Member>) -> Vec<MemberProto> {
    members.iter().map(|&member| member.into()).collect()
}

fn members(rows: &[MemberProto], most: usize) -> Result<BTreeSet<Member>, Error> {
    if rows.len() > most {
        return Err(malformed(format_args!(
            "{} members in a configuration; the maximum is {most}",
            rows.len()
        )));
    }
    Ok(rows.iter().map(|&proto| proto.into()).collect())
}

impl From<&Voters> for VotersProto {
    fn from(voters: &Voters) -> VotersProto {
        VotersProto {
            voters: member_protos(&voters.voters),
            outgoing: member_protos(&voters.outgoing),
            learners: member_protos(&voters.learners),
        }
    }
}

impl TryFrom<VotersProto> for Voters {
    type Error = Error;
    fn try_from(proto: VotersProto) -> Result<Voters, Error> {
        Ok(Voters {
            voters: members(&proto.voters, VOTERS_MAX)?,
            outgoing: members(&proto.outgoing, VOTERS_MAX)?,
            learners: members(&proto.learners, LEARNERS_MAX)?,
        })
    }
}

impl From<&SnapshotMeta> for SnapshotMetaProto {
    fn from(meta: &SnapshotMeta) -> SnapshotMetaProto {
        let LogId { term, index } = meta.stamp;
        SnapshotMetaProto { term: term.0, index: index.0, voters: Some((&meta.voters).into()) }
    }
}

impl TryFrom<SnapshotMetaProto> for SnapshotMeta {
    type Error = Error;
    fn try_from(proto: SnapshotMetaProto) -> Result<SnapshotMeta, Error> {
        let voters = proto.voters.unwrap_or_default().try_into()?;
        Ok(SnapshotMeta { stamp: stamp(proto.term, proto.index), voters })
    }
}

pub(super) fn stamp(term: u64, index: u64) -> LogId {
    LogId { term: Term(term), index: Index(index) }
}

impl From<&Entry> for EntryProto {
    fn from(entry: &Entry) -> EntryProto {
        let mut proto =
            EntryProto { term: entry.stamp.term.0, index: entry.stamp.index.0, ..EntryProto::default() };
        match &entry.payload {
            Payload::Blank => {}
            Payload::Command { origin, bytes } => {
                proto.command = Some(bytes.clone());
                proto.origin = origin.map(|ClientRequestId { session, slot, sequence }| {
                    ClientRequestIdProto { session, slot, sequence }
                });
            }
            Payload::Voters(voters) => proto.voters = Some(voters.into()),
        }
        proto
    }
}

impl TryFrom<EntryProto> for Entry {
    type Error = Error;
    fn try_from(proto: EntryProto) -> Result<Entry, Error> {
        let payload = match (proto.command, proto.voters) {
            (None, None) => Payload::Blank,
            (Some(bytes), None) => {
                let origin = proto.origin.map(|ClientRequestIdProto { session, slot, sequence }| {
                    ClientRequestId { session, slot, sequence }
                });
                Payload::Command { origin, bytes }
            }
            (None, Some(voters)) => Payload::Voters(voters.try_into()?),
            (Some(_), Some(_)) => return Err(malformed("an entry has two payloads")),
        };
        if proto.index == 0 || proto.index == u64::MAX {
            return Err(malformed("invalid entry position"));
        }
        Ok(Entry { stamp: stamp(proto.term, proto.index), payload })
    }
}

/// Appends the encoded entry to `bytes`.
pub(crate) fn encode_entry(entry: &Entry, bytes: &mut Vec<u8>) {
    EntryProto::from(entry).encode(bytes).expect("a Vec grows");
}

/// Decodes an entry.
///
/// # Errors
/// [`Error::Malformed`].
pub(crate) fn decode_entry(bytes: Bytes) -> Result<Entry, Error> {
    EntryProto::decode(bytes).map_err(malformed)?.try_into()
}

pub(crate) fn encode_hard(hard: &HardState) -> Vec<u8> {
    let HardState { term, vote, commit } = *hard;
    HardStateProto { term: term.0, vote: vote.map(Into::into), commit: commit.0 }.encode_to_vec()
}

/// Decodes the hard state.
///
/// # Errors
/// [`Error::Malformed`].
pub(crate) fn decode_hard(bytes: Bytes) -> Result<HardState, Error> {
    let HardStateProto { term, vote, commit } = HardStateProto::decode(bytes).map_err(malformed)?;
    Ok(HardState { term: Term(term), vote: vote.map(Into::into), commit: Index(commit) })
}

pub(crate) fn encode_meta(meta: &SnapshotMeta) -> Vec<u8> {
    SnapshotMetaProto::from(meta).encode_to_vec()
}

/// Decodes a snapshot's metadata.
///
/// # Errors
/// [`Error::Malformed`].
pub(crate) fn decode_meta(bytes: Bytes) -> Result<SnapshotMeta, Error> {
    SnapshotMetaProto::decode(bytes).map_err(malformed)?.try_into()
}
