//! Tracks the fabric connections in a capture: takes TCP segments and yields decoded records.
//!
//! Invariant: no payload is kept for a connection that does not start with the fabric's protocol, or whose start the capture
//! lacks.

use super::packet::Segment;
use super::stream::{Reassembler, StreamChunk};
use fabric::decoder::{ConnectionSide, DecodedElement, StreamDecoder};
use std::collections::BTreeMap;
use std::net::SocketAddr;

#[doc(hidden)]
pub use crate::compat::capture_connections::*;

/// Connections tracked at once. Beyond this the oldest is dropped.
const CONNECTIONS_MAX: usize = 4_096;

/// The kind of a connection event.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum EventKind {
    /// A decoded part of the fabric protocol.
    Seen(DecodedElement),
    /// This many bytes are missing from the capture; the rest of this direction cannot be decoded.
    Missing(u64),
    /// A FIN or RST.
    Ends,
}

/// An event on a connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CaptureEvent {
    /// Capture time of the packet that completed the event, nanoseconds since 1970.
    pub time_ns: u64,
    /// The sender.
    pub from: SocketAddr,
    /// The receiver.
    pub to: SocketAddr,
    /// The kind of event.
    pub what: EventKind,
}

#[derive(Debug)]
struct DirectionState {
    stream: Reassembler,
    /// `None` once the stream can no longer be decoded.
    decoder: Option<StreamDecoder>,
    /// The stream started with the fabric's protocol.
    is_fabric: bool,
}

#[derive(Debug)]
struct Connection {
    serial: u64,
    initiator: SocketAddr,
    directions: BTreeMap<SocketAddr, DirectionState>,
}

/// All connections of a capture.
#[derive(Debug, Default)]
pub struct ConnectionTracker {
    connections: BTreeMap<(SocketAddr, SocketAddr), Connection>,
    next_serial: u64,
    strange: u64,
}

impl Connection {
    fn direction(&mut self, from: SocketAddr) -> &mut DirectionState {
        let speaker =
            if from == self.initiator { ConnectionSide::Dialling } else { ConnectionSide::Accepting };
        self.directions.entry(from).or_insert_with(|| DirectionState {
            stream: Reassembler::default(),
            decoder: Some(StreamDecoder::new(speaker)),
            is_fabric: false,
        })
    }
}

impl DirectionState {
    /// Decodes the next chunks. Also returns true if the stream turns out not to be fabric traffic.
    fn decode(&mut self, pieces: Vec<StreamChunk>) -> (Vec<EventKind>, bool) {
        let (mut what, mut is_foreign) = (Vec::new(), false);
        for piece in pieces {
            let Some(decoder) = &mut self.decoder else { break };
            match piece {
                StreamChunk::Missing(missing) => {
                    self.decoder = None;
                    what.extend(self.is_fabric.then_some(EventKind::Missing(missing)));
                }
                StreamChunk::Bytes(bytes) => {
                    for seen in decoder.hear(&bytes) {
                        is_foreign |= !self.is_fabric && matches!(seen, DecodedElement::Broken(_));
                        self.is_fabric |= !matches!(seen, DecodedElement::Broken(_));
                        what.extend((!is_foreign).then_some(EventKind::Seen(seen)));
                    }
                }
            }
        }
        if is_foreign {
            (self.decoder, self.stream) = (None, Reassembler::default());
        }
        (what, is_foreign)
    }
}

impl ConnectionTracker {
    /// Processes a segment captured at `time_ns`.
    pub fn take(&mut self, time_ns: u64, segment: &Segment) -> Vec<CaptureEvent> {
        let Segment { from, to, begins, answers, .. } = *segment;
        let name = (from.min(to), from.max(to));
        if begins && !answers {
            self.connections.remove(&name);
        }
        if !begins && segment.payload.is_empty() && !self.connections.contains_key(&name) {
            return Vec::new();
        }
        let dialling = if begins && answers { to } else { from };
        let connection = self.connection(name, dialling);
        let direction = connection.direction(from);
        let mut sequence = segment.sequence;
        if begins {
            sequence = sequence.wrapping_add(1);
            direction.stream.begin(sequence);
        }
        let mut what = Vec::new();
        if direction.decoder.is_some() && !segment.payload.is_empty() {
            let pieces = direction.stream.take(sequence, &segment.payload);
            let (heard, is_foreign) = direction.decode(pieces);
            what = heard;
            self.strange += u64::from(is_foreign);
        }
        if segment.ends
            && self.connections.get(&name).is_some_and(|connection| connection.directions[&from].is_fabric)
        {
            what.push(EventKind::Ends);
        }
        what.into_iter().map(|what| CaptureEvent { time_ns, from, to, what }).collect()
    }

    /// Ends the capture, flushing data that was waiting behind missing bytes.
    pub fn end(&mut self, time_ns: u64) -> Vec<CaptureEvent> {
        let mut happened = Vec::new();
        for (name, mut connection) in std::mem::take(&mut self.connections) {
            for (from, direction) in &mut connection.directions {
                let to = if *from == name.0 { name.1 } else { name.0 };
                let pieces = direction.stream.end();
                let (what, is_foreign) = direction.decode(pieces);
                self.strange += u64::from(is_foreign);
                happened.extend(what.into_iter().map(|what| CaptureEvent { time_ns, from: *from, to, what }));
            }
        }
        happened
    }

    /// The number of streams that are not fabric traffic, or whose start the capture lacks.
    pub fn strange(&self) -> u64 {
        self.strange
    }

    fn connection(&mut self, name: (SocketAddr, SocketAddr), initiator: SocketAddr) -> &mut Connection {
        if self.connections.len() >= CONNECTIONS_MAX && !self.connections.contains_key(&name) {
            let oldest = self
                .connections
                .iter()
                .min_by_key(|(_, connection)| connection.serial)
                .map(|(name, _)| *name);
            oldest.map(|oldest| self.connections.remove(&oldest));
        }
        self.next_serial += 1;
        let started = self.next_serial;
        self.connections.entry(name).or_insert_with(|| Connection {
            serial: started,
            initiator,
            directions: BTreeMap::new(),
        })
    }
}
