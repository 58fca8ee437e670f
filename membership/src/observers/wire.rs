//! The protobuf messages of observer mode. Field numbers are stable.
//!
//! UDP heartbeats are in [`crate::heartbeat`]. Invariant: any input decodes to a message within this file's limits, or to an
//! error.

use super::timings::MEMBERS_MAX;
use crate::Error;
use prost::Message as _;

#[doc(hidden)]
pub use crate::compat::observers_wire::*;

/// The maximum number of suspects in an alert.
pub const SUSPECTS_MAX: usize = 256;
/// The maximum number of alerts in a batch.
pub const ALERTS_MAX: usize = 4_096;
/// The maximum number of transitions in a heartbeat.
pub const TRANSITIONS_MAX: usize = 64;
/// The maximum number of missing spans in an acknowledgement.
pub const SPANS_MAX: usize = 4_096;

/// The encoded content of a transition.
pub type TransitionBody = bytes::Bytes;

/// A subject whose heartbeats an observer misses.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Suspect {
    /// The node id.
    #[prost(uint32, tag = "1")]
    pub node: u32,
    /// The observed incarnation.
    #[prost(uint64, tag = "2")]
    pub incarnation: u64,
}

/// All of one observer's current suspects. It replaces earlier alerts, so an empty one retracts them.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Alert {
    /// The observer's node id.
    #[prost(uint32, tag = "1")]
    pub watcher: u32,
    /// The observer's incarnation.
    #[prost(uint64, tag = "2")]
    pub incarnation: u64,
    /// Increases with every alert of this incarnation.
    #[prost(uint64, tag = "3")]
    pub sequence: u64,
    /// The epoch of the observer's view.
    #[prost(uint64, tag = "4")]
    pub epoch: u64,
    /// The subjects whose heartbeats are missing.
    #[prost(message, repeated, tag = "5")]
    pub suspects: Vec<Suspect>,
}

/// The alerts of several observers, from a relay to the master.
#[derive(Clone, PartialEq, prost::Message)]
pub struct AlertBatch {
    /// The newest alert of each observer.
    #[prost(message, repeated, tag = "1")]
    pub alarms: Vec<Alert>,
}

/// A transition of the table, which is opaque to the tree.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct EncodedTransition {
    /// The epoch that the transition applies to.
    #[prost(uint64, tag = "1")]
    pub after: u64,
    /// The resulting epoch.
    #[prost(uint64, tag = "2")]
    pub epoch: u64,
    /// The encoded transition.
    #[prost(bytes = "bytes", tag = "3")]
    pub body: TransitionBody,
}

/// An interval of hashed node positions: the nodes that one subtree covers.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct HashRange {
    /// The first position.
    #[prost(fixed64, tag = "1")]
    pub low: u64,
    /// The exclusive end; `None` if the span has no upper bound.
    #[prost(fixed64, optional, tag = "2")]
    pub high: Option<u64>,
}

/// The master's heartbeat down the tree. It renews leases, and delegates a span to the receiver.
#[derive(Clone, PartialEq, prost::Message)]
pub struct TreeHeartbeat {
    /// The master's term.
    #[prost(uint64, tag = "1")]
    pub term: u64,
    /// Increases with every round of the term, from 1.
    #[prost(uint64, tag = "2")]
    pub round: u64,
    /// The epoch of the newest committed view.
    #[prost(uint64, tag = "3")]
    pub epoch: u64,
    /// The nodes that the receiver is responsible for, besides itself.
    #[prost(message, optional, tag = "4")]
    pub span: Option<HashRange>,
    /// The round whose acknowledgements this heartbeat confirms; 0 for none.
    #[prost(uint64, tag = "5")]
    pub heard: u64,
    /// The nodes that did not acknowledge that round, whose leases are not renewed.
    #[prost(uint32, repeated, tag = "6")]
    pub unheard: Vec<u32>,
    /// The latest transitions, or those that the receiver lacks.
    #[prost(message, repeated, tag = "7")]
    pub transitions: Vec<EncodedTransition>,
    /// The master's node id.
    #[prost(uint32, tag = "8")]
    pub master: u32,
}

/// The acknowledgement of a round, up the tree.
#[derive(Clone, PartialEq, prost::Message)]
pub struct TreeAck {
    /// The heartbeat's term.
    #[prost(uint64, tag = "1")]
    pub term: u64,
    /// The heartbeat's round.
    #[prost(uint64, tag = "2")]
    pub round: u64,
    /// The sender's newest epoch.
    #[prost(uint64, tag = "3")]
    pub epoch: u64,
    /// The oldest epoch among the nodes that acknowledged to the sender.
    #[prost(uint64, tag = "4")]
    pub oldest: u64,
    /// True if the sender expects no further acknowledgements.
    #[prost(bool, tag = "5")]
    pub complete: bool,
    /// The parts of the sender's span that have not acknowledged.
    #[prost(message, repeated, tag = "6")]
    pub missing: Vec<HashRange>,
}

/// One message between two `ObserverNode`s.
#[derive(Clone, PartialEq, prost::Message)]
pub struct ObserverMessage {
    /// The message's content.
    #[prost(oneof = "MessageBody", tags = "1, 2, 3, 4")]
    pub say: Option<MessageBody>,
}

/// The kinds of message.
#[derive(Clone, PartialEq, prost::Oneof)]
pub enum MessageBody {
    /// From an observer to a relay, or to the master.
    #[prost(message, tag = "1")]
    Alarm(Alert),
    /// From a relay to the master.
    #[prost(message, tag = "2")]
    Alarms(AlertBatch),
    /// A heartbeat from a parent in the tree to its child.
    #[prost(message, tag = "3")]
    Beat(TreeHeartbeat),
    /// An acknowledgement from a child in the tree to its parent.
    #[prost(message, tag = "4")]
    Ack(TreeAck),
}

impl MessageBody {
    /// Decodes a message.
    ///
    /// # Errors
    /// [`Error::Malformed`] if it is invalid, of an unknown kind, or beyond the limits.
    pub fn read(bytes: &[u8]) -> Result<MessageBody, Error> {
        let note = ObserverMessage::decode(bytes).map_err(|error| Error::Malformed(error.to_string()))?;
        let body = note.say.ok_or_else(|| Error::Malformed("empty message".into()))?;
        if body.fits() { Ok(body) } else { Err(Error::Malformed("message exceeds its size limits".into())) }
    }

    /// Encodes the message.
    pub fn write(self) -> Vec<u8> {
        ObserverMessage { say: Some(self) }.encode_to_vec()
    }

    fn fits(&self) -> bool {
        let alarm_fits = |alert: &Alert| alert.suspects.len() <= SUSPECTS_MAX;
        match self {
            MessageBody::Alarm(alert) => alarm_fits(alert),
            MessageBody::Alarms(bundle) => {
                bundle.alarms.len() <= ALERTS_MAX && bundle.alarms.iter().all(alarm_fits)
            }
            MessageBody::Beat(heartbeat) => {
                heartbeat.unheard.len() <= MEMBERS_MAX && heartbeat.transitions.len() <= TRANSITIONS_MAX
            }
            MessageBody::Ack(ack) => ack.missing.len() <= SPANS_MAX,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn what_was_sent_is_read() {
        let suspect = Suspect { node: 7, incarnation: 3 };
        let alert = Alert { watcher: 2, incarnation: 1, sequence: 5, epoch: 9, suspects: vec![suspect] };
        let span = HashRange { low: 5, high: None };
        let heartbeat = TreeHeartbeat {
            term: 1,
            round: 2,
            epoch: 3,
            span: Some(span),
            heard: 1,
            unheard: vec![4, 5],
            transitions: vec![EncodedTransition { after: 2, epoch: 3, body: b"x".as_slice().into() }],
            master: 9,
        };
        let ack = TreeAck { term: 1, round: 2, epoch: 3, oldest: 2, complete: true, missing: vec![span] };
        let bundle = AlertBatch { alarms: vec![alert.clone()] };
        for body in [
            MessageBody::Alarm(alert),
            MessageBody::Alarms(bundle),
            MessageBody::Beat(heartbeat),
            MessageBody::Ack(ack),
        ] {
            assert_eq!(MessageBody::read(&body.clone().write()).unwrap(), body);
        }
    }

    #[test]
    fn what_is_beyond_the_limits_is_refused() {
        let suspects = vec![Suspect { node: 1, incarnation: 1 }; SUSPECTS_MAX + 1];
        let alert = Alert { suspects, ..Alert::default() };
        for body in [
            MessageBody::Alarm(alert.clone()),
            MessageBody::Alarms(AlertBatch { alarms: vec![alert] }),
            MessageBody::Alarms(AlertBatch { alarms: vec![Alert::default(); ALERTS_MAX + 1] }),
            MessageBody::Beat(TreeHeartbeat {
                unheard: vec![1; MEMBERS_MAX + 1],
                ..TreeHeartbeat::default()
            }),
            MessageBody::Beat(TreeHeartbeat {
                transitions: vec![EncodedTransition::default(); TRANSITIONS_MAX + 1],
                ..TreeHeartbeat::default()
            }),
            MessageBody::Ack(TreeAck {
                missing: vec![HashRange::default(); SPANS_MAX + 1],
                ..TreeAck::default()
            }),
        ] {
            assert!(MessageBody::read(&body.write()).is_err());
        }
        assert!(MessageBody::read(b"").is_err());
    }

    proptest! {
        #[test]
        fn any_bytes_are_a_note_or_an_error(tag in 1u8..6, bytes in prop::collection::vec(any::<u8>(), 0..120)) {
            // Arbitrary bytes, alone or framed as one of the four message kinds or an unknown fifth.
            let framed = [&[tag << 3 | 2, bytes.len() as u8], bytes.as_slice()].concat();
            for bytes in [framed, bytes] {
                if let Ok(body) = MessageBody::read(&bytes) {
                    prop_assert_eq!(MessageBody::read(&body.clone().write()).unwrap(), body);
                }
            }
        }
    }
}
