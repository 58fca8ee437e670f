//! Helpers for testing TCP links: pairs of links, and links whose other end is a raw socket.

mod flow;
mod framing;
mod malformed;
mod shared;

use super::{Protection, TcpLink};
use crate::frame::{Flags, FrameKind, HEADER_BYTES, Header, RegionAccessHeader, WireError};
use crate::provider::{Frame, FrameBody, FrameSink, Link, LinkError, PayloadDestination};
use crate::reactor::{Reactor, Token};
use crate::region::{Memory, Span};
use crate::{Priority, ServiceId};
use bytes::Bytes;
use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::os::unix::net::UnixStream;

const A: [u8; 32] = [1; 32];
const B: [u8; 32] = [2; 32];

/// The encryption setting of one end of a test link. `first` selects the end; the other has its send and receive keys swapped.
fn protection(sealed: bool, first: bool) -> Protection {
    let (send, receive) = if first { (A, B) } else { (B, A) };
    if sealed { Protection::Sealed { send, receive } } else { Protection::Plain }
}

/// What a link delivered to its sink.
#[derive(Clone, Debug, PartialEq)]
enum SinkDelivery {
    Frame(Header, Vec<u8>),
    Placed(Header, RegionAccessHeader),
}

/// A sink that records frames, and stores one-sided payloads in its regions.
#[derive(Default)]
struct RecordingSink {
    delivered: Vec<SinkDelivery>,
    regions: BTreeMap<u64, Span>,
    skipped: usize,
}

impl RecordingSink {
    fn with_region(number: u64, length: usize) -> RecordingSink {
        let memory = Memory::new(length).unwrap();
        let regions = BTreeMap::from([(number, Span::of(&memory, 0, length).unwrap())]);
        RecordingSink { regions, ..RecordingSink::default() }
    }

    fn bytes(&self, region: u64) -> Vec<u8> {
        let span = &self.regions[&region];
        let mut bytes = vec![0; span.length()];
        span.copy_to(&mut bytes);
        bytes
    }
}

impl FrameSink for RecordingSink {
    fn frame(&mut self, header: Header, body: Bytes) -> Result<(), WireError> {
        self.delivered.push(SinkDelivery::Frame(header, body.to_vec()));
        Ok(())
    }

    fn place(
        &mut self,
        header: &Header,
        access: &RegionAccessHeader,
    ) -> Result<PayloadDestination, WireError> {
        let region = self.regions.get(&access.region);
        let at = usize::try_from(access.offset.saturating_add(access.at)).unwrap_or(usize::MAX);
        Ok(match region.and_then(|span| span.part(at, header.bulk as usize)) {
            Some(span) => PayloadDestination::Span(span),
            None => {
                self.skipped += 1;
                PayloadDestination::Skip
            }
        })
    }

    fn placed(&mut self, header: &Header, access: &RegionAccessHeader) -> Result<(), WireError> {
        self.delivered.push(SinkDelivery::Placed(*header, *access));
        Ok(())
    }

    fn posted(&mut self, _work: u64, _outcome: Result<(), LinkError>) {
        panic!("nothing is posted to a device");
    }

    fn notified(&mut self, _region: u64) {
        panic!("no device notifies");
    }
}

/// A link with its reactor and sink.
struct TestEnd {
    link: TcpLink,
    reactor: Reactor,
    sink: RecordingSink,
}

impl TestEnd {
    fn new(socket: UnixStream, protection: Protection, early: Vec<u8>) -> TestEnd {
        let mut reactor = Reactor::new().unwrap();
        let link = TcpLink::new(socket.into(), Token(1), &mut reactor, protection, early).unwrap();
        TestEnd { link, reactor, sink: RecordingSink::default() }
    }

    /// A link, and the raw socket at its other end.
    fn alone(sealed: bool, first: bool) -> (TestEnd, UnixStream) {
        let (ours, theirs) = UnixStream::pair().unwrap();
        theirs.set_nonblocking(true).unwrap();
        (TestEnd::new(ours, protection(sealed, first), Vec::new()), theirs)
    }

    /// Two connected links.
    fn pair(sealed: bool) -> (TestEnd, TestEnd) {
        let (ours, theirs) = UnixStream::pair().unwrap();
        let first = TestEnd::new(ours, protection(sealed, true), Vec::new());
        (first, TestEnd::new(theirs, protection(sealed, false), Vec::new()))
    }

    fn flush(&mut self) {
        self.link.flush(&mut self.reactor).unwrap();
    }

    /// Receives everything available.
    fn receive(&mut self) -> Result<(), LinkError> {
        while self.link.receive(&mut self.reactor, &mut self.sink, usize::MAX)? {}
        Ok(())
    }
}

/// The bytes of these frames on the wire.
fn wire(frames: &[Frame], sealed: bool) -> Vec<u8> {
    let (mut end, mut wire) = TestEnd::alone(sealed, true);
    let mut bytes = Vec::new();
    for frame in frames {
        end.link.push(frame.clone());
    }
    loop {
        end.flush();
        let before = bytes.len();
        match wire.read_to_end(&mut bytes) {
            Err(error) if error.kind() == std::io::ErrorKind::WouldBlock => {}
            other => panic!("the link lives: {other:?}"),
        }
        if bytes.len() == before {
            return bytes;
        }
    }
}

/// Splits a byte stream into its records.
fn records(wire: &[u8]) -> Vec<Vec<u8>> {
    let mut records = Vec::new();
    let mut rest = wire;
    while let Some(prefix) = rest.first_chunk::<4>() {
        let length = (u32::from_le_bytes(*prefix) & 0x00ff_ffff) as usize;
        let (record, after) = rest.split_at(4 + length);
        records.push(record.to_vec());
        rest = after;
    }
    records
}

/// A request whose head and bulk are these bytes.
fn request(slot: u16, head: &[u8], bulk: &[u8]) -> Frame {
    let mut header = Header::new(FrameKind::Request, Priority::Meta);
    (header.slot, header.sequence, header.service) = (slot, 1, ServiceId(3));
    (header.head, header.bulk) = (head.len() as u32, bulk.len() as u32);
    header.flags = Flags(0);
    Frame { header, body: FrameBody::Message(Bytes::copy_from_slice(head), Bytes::copy_from_slice(bulk)) }
}

/// A write frame for `region` at offset `at`, with `length` bytes of `fill`.
fn piece(region: u64, at: u64, length: usize, fill: u8) -> Frame {
    let memory = Memory::new(length.max(1)).unwrap();
    let span = Span::of(&memory, 0, length).unwrap();
    span.fill(&vec![fill; length]);
    let mut header = Header::new(FrameKind::Write, Priority::Data);
    (header.head, header.bulk) = (48, length as u32);
    let access = RegionAccessHeader {
        region,
        token: 5,
        epoch: 1,
        notify: false,
        offset: at,
        length: length as u64,
        at: 0,
    };
    Frame { header, body: FrameBody::Piece(access, span) }
}

/// What the sink should get for a frame that is not skipped.
fn expected_delivery(frame: &Frame) -> SinkDelivery {
    match &frame.body {
        FrameBody::Message(head, bulk) => SinkDelivery::Frame(frame.header, [&head[..], &bulk[..]].concat()),
        FrameBody::Piece(access, span) if span.length() > 0 => SinkDelivery::Placed(frame.header, *access),
        FrameBody::Piece(access, _) | FrameBody::Access(access) => {
            SinkDelivery::Frame(frame.header, access.encode().to_vec())
        }
        FrameBody::Empty => SinkDelivery::Frame(frame.header, Vec::new()),
    }
}

/// Writes as many bytes as the socket takes, and returns how many.
fn give(wire: &mut UnixStream, bytes: &[u8]) -> usize {
    match wire.write(bytes) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == std::io::ErrorKind::WouldBlock => 0,
        Err(error) => panic!("{error}"),
    }
}

/// A frame without payload.
fn empty(kind: FrameKind) -> Frame {
    Frame { header: Header::new(kind, Priority::Control), body: FrameBody::Empty }
}

#[test]
fn the_wire_is_drawn_as_it_is_written() {
    let bytes = wire(&[request(0, b"head", b""), empty(FrameKind::Credit), piece(7, 0, 5000, 9)], false);
    let cut: Vec<usize> = records(&bytes).iter().map(Vec::len).collect();
    assert_eq!(cut, [4 + HEADER_BYTES + 4 + HEADER_BYTES + HEADER_BYTES + 48, 4 + 5000]);
    assert_eq!(&bytes[..4], [36 + 32 + 80, 0, 0, 0]);
    let sealed: Vec<usize> = records(&wire(&[piece(7, 0, 70_000, 9)], true)).iter().map(Vec::len).collect();
    assert_eq!(sealed, [4 + 80 + 16, 4 + 65536 + 16, 4 + 70_000 - 65536 + 16]);
}
