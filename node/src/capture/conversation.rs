//! Tracks the fabric connections in a capture: takes TCP segments and yields decoded records.
//!
//! Invariant: no payload is kept for a connection that does not start with the fabric's protocol, or whose start the capture
//! lacks.

use super::packet::Segment;
use super::stream::{Piece, Stream};
use fabric::decoder::{ConnectionSide, Decoded, StreamDecoder};
use std::collections::BTreeMap;
use std::net::SocketAddr;

/// Connections tracked at once. Beyond this the oldest is dropped.
const CONNECTIONS_MAX: usize = 4_096;

/// The kind of a connection event.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum What {
    /// A decoded part of the fabric protocol.
    Seen(Decoded),
    /// This many bytes are missing from the capture; the rest of this direction cannot be decoded.
    Missing(u64),
    /// A FIN or RST.
    Ends,
}

/// An event on a connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Happened {
    /// Capture time of the packet that completed the event, nanoseconds since 1970.
    pub time_ns: u64,
    /// The sender.
    pub from: SocketAddr,
    /// The receiver.
    pub to: SocketAddr,
    /// The kind of event.
    pub what: What,
}

#[derive(Debug)]
struct Direction {
    stream: Stream,
    /// `None` once the stream can no longer be decoded.
    bystander: Option<StreamDecoder>,
    /// The stream started with the fabric's protocol.
    known: bool,
}

#[derive(Debug)]
struct Connection {
    born: u64,
    dialling: SocketAddr,
    directions: BTreeMap<SocketAddr, Direction>,
}

/// All connections of a capture.
#[derive(Debug, Default)]
pub struct Conversations {
    connections: BTreeMap<(SocketAddr, SocketAddr), Connection>,
    born: u64,
    strange: u64,
}

impl Connection {
    fn direction(&mut self, from: SocketAddr) -> &mut Direction {
        let speaker =
            if from == self.dialling { ConnectionSide::Dialling } else { ConnectionSide::Accepting };
        self.directions.entry(from).or_insert_with(|| Direction {
            stream: Stream::default(),
            bystander: Some(StreamDecoder::new(speaker)),
            known: false,
        })
    }
}

impl Direction {
    /// Decodes the next chunks. Also returns true if the stream turns out not to be fabric traffic.
    fn hear(&mut self, pieces: Vec<Piece>) -> (Vec<What>, bool) {
        let (mut what, mut strange) = (Vec::new(), false);
        for piece in pieces {
            let Some(bystander) = &mut self.bystander else { break };
            match piece {
                Piece::Missing(missing) => {
                    self.bystander = None;
                    what.extend(self.known.then_some(What::Missing(missing)));
                }
                Piece::Bytes(bytes) => {
                    for seen in bystander.hear(&bytes) {
                        strange |= !self.known && matches!(seen, Decoded::Broken(_));
                        self.known |= !matches!(seen, Decoded::Broken(_));
                        what.extend((!strange).then_some(What::Seen(seen)));
                    }
                }
            }
        }
        if strange {
            (self.bystander, self.stream) = (None, Stream::default());
        }
        (what, strange)
    }
}

impl Conversations {
    /// Processes a segment captured at `time_ns`.
    pub fn take(&mut self, time_ns: u64, segment: &Segment) -> Vec<Happened> {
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
        if direction.bystander.is_some() && !segment.payload.is_empty() {
            let pieces = direction.stream.take(sequence, &segment.payload);
            let (heard, strange) = direction.hear(pieces);
            what = heard;
            self.strange += u64::from(strange);
        }
        if segment.ends
            && self.connections.get(&name).is_some_and(|connection| connection.directions[&from].known)
        {
            what.push(What::Ends);
        }
        what.into_iter().map(|what| Happened { time_ns, from, to, what }).collect()
    }

    /// Ends the capture, flushing data that was waiting behind missing bytes.
    pub fn end(&mut self, time_ns: u64) -> Vec<Happened> {
        let mut happened = Vec::new();
        for (name, mut connection) in std::mem::take(&mut self.connections) {
            for (from, direction) in &mut connection.directions {
                let to = if *from == name.0 { name.1 } else { name.0 };
                let pieces = direction.stream.end();
                let (what, strange) = direction.hear(pieces);
                self.strange += u64::from(strange);
                happened.extend(what.into_iter().map(|what| Happened { time_ns, from: *from, to, what }));
            }
        }
        happened
    }

    /// The number of streams that are not fabric traffic, or whose start the capture lacks.
    pub fn strange(&self) -> u64 {
        self.strange
    }

    fn connection(&mut self, name: (SocketAddr, SocketAddr), dialling: SocketAddr) -> &mut Connection {
        if self.connections.len() >= CONNECTIONS_MAX && !self.connections.contains_key(&name) {
            let oldest =
                self.connections.iter().min_by_key(|(_, connection)| connection.born).map(|(name, _)| *name);
            oldest.map(|oldest| self.connections.remove(&oldest));
        }
        self.born += 1;
        let born = self.born;
        self.connections.entry(name).or_insert_with(|| Connection {
            born,
            dialling,
            directions: BTreeMap::new(),
        })
    }
}
