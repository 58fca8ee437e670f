//! The bytes of a fabric connection: its handshake, and the frames of a peer that has the key, over TCP and over RDMA.
//!
//! The frames reach a real session and a real region, whose neighbouring bytes must stay untouched.
#![no_main]

use base::NodeId;
use fabric::decoder::{ConnectionSide, StreamDecoder};
use fabric::frame::{FrameKind, Header, RegionAccessHeader, ReplyStatus, WireError};
use fabric::provider::{FrameSink, Link, LinkError, PayloadDestination};
use fabric::reactor::{Reactor, Token};
use fabric::region::{Memory, Regions};
use fabric::session::{Callee, FlowControlLimits, Lane, LinkId};
use fabric::setup::{AcceptHandshake, DialHandshake, Identity};
use fabric::tcp::{Protection, TcpLink};
use fabric::transfer::Target;
use fabric::verbs::VerbsReceiver;
use fabric::{ClusterKey, Keys, Peer, Priority, RemoteKey, Rights, Role, Span};
use std::os::unix::net::UnixStream;

const PEER: Peer = Peer { node: NodeId(2), role: Role::Data };
const LINK: LinkId = LinkId(0);
/// The region is the first half of its memory.
const REGION_BYTES: usize = 2_048;

/// The accepting end of a session, whose one service echoes.
struct Server {
    callee: Callee,
    target: Target,
    regions: Regions,
    key: RemoteKey,
    beyond: Span,
}

impl Server {
    fn new() -> Server {
        let (mut regions, memory) = (Regions::new(identity().local), Memory::new(2 * REGION_BYTES).unwrap());
        let region = regions.register(memory.clone(), REGION_BYTES).unwrap();
        Server {
            callee: Callee::new(&FlowControlLimits { slots: [4; 4], window_kib: [1_024; 4] }),
            target: Target::new(PEER),
            key: regions.grant(region, PEER, Rights::ALL, 7).unwrap(),
            regions,
            beyond: Span::of(&memory, REGION_BYTES, REGION_BYTES).unwrap(),
        }
    }

    fn send_replies(&mut self) {
        let mut next = || self.callee.next(Lane::Urgent, LINK).or_else(|| self.callee.next(Lane::Bulk, LINK));
        let replies = Vec::from_iter(std::iter::from_fn(&mut next));
        for frame in replies.into_iter().chain(std::iter::from_fn(|| self.target.next(LINK))) {
            Header::decode(&frame.header.encode()).expect("our own frames are valid");
        }
    }

    fn end(mut self) {
        self.send_replies();
        self.callee.link_lost(LINK);
        self.target.link_lost(LINK, &mut self.regions);
        let mut beyond = [0; REGION_BYTES];
        self.beyond.copy_to(&mut beyond);
        assert!(beyond == [0; REGION_BYTES], "a write went beyond its region");
    }
}

impl FrameSink for Server {
    fn frame(&mut self, header: Header, body: bytes::Bytes) -> Result<(), WireError> {
        assert_eq!(body.len(), header.carried());
        let mut ready = Vec::new();
        match header.kind {
            FrameKind::Request | FrameKind::Chunk | FrameKind::Cancel | FrameKind::Taken => {
                self.callee.received(LINK, &header, body, &mut ready)?;
            }
            FrameKind::Read | FrameKind::Write => {
                let access =
                    RegionAccessHeader::decode(body.first_chunk().ok_or(WireError("no access header"))?)?;
                self.target.received(&header, &access, &mut self.regions)?;
            }
            _ => return Err(WireError("not for this end")),
        }
        for request in ready {
            self.callee.answered(request.turn, ReplyStatus::Answered, request.message);
        }
        self.send_replies();
        Ok(())
    }

    fn place(
        &mut self,
        header: &Header,
        access: &RegionAccessHeader,
    ) -> Result<PayloadDestination, WireError> {
        if header.kind != FrameKind::Write {
            return Err(WireError("not for this end"));
        }
        self.target.place(LINK, header, access, &mut self.regions)
    }

    fn placed(&mut self, header: &Header, access: &RegionAccessHeader) -> Result<(), WireError> {
        self.target.placed(LINK, header, access, &mut self.regions);
        Ok(())
    }

    fn posted(&mut self, _: u64, _: Result<(), LinkError>) {}

    fn notified(&mut self, _: u64) {}
}

fn identity() -> Identity {
    let local = Peer { node: NodeId(1), role: Role::Data };
    Identity { local, keys: Keys::one(ClusterKey::from_bytes([7; 32])), cluster: "ssi".into() }
}

fn handshake(bytes: &[u8]) {
    let _ = AcceptHandshake::default().advance(&mut bytes.to_vec(), &identity());
    for side in [ConnectionSide::Dialling, ConnectionSide::Accepting] {
        StreamDecoder::new(side).hear(bytes);
    }
}

fn tcp(bytes: &[u8]) {
    let (mut server, mut reactor, (ours, _theirs)) =
        (Server::new(), Reactor::new().unwrap(), UnixStream::pair().unwrap());
    let mut link =
        TcpLink::new(ours.into(), Token(0), &mut reactor, Protection::Plain, bytes.to_vec()).unwrap();
    while link.receive(&mut reactor, &mut server, usize::MAX).unwrap_or(false) {}
    server.end();
}

fn rdma(bytes: &[u8], message_bytes: usize) {
    let (mut server, mut receiver) = (Server::new(), VerbsReceiver::new(u32::MAX));
    let _ = bytes.chunks(message_bytes).try_for_each(|message| receiver.take(message, &mut server));
    server.end();
}

fn seeds() -> [Vec<u8>; 3] {
    let RemoteKey { region, token, epoch, .. } = Server::new().key;
    let access =
        RegionAccessHeader { region, token, epoch, notify: false, offset: 100, length: 5, at: 0 }.encode();
    let frame = |kind, slot, head: &[u8], bulk: &[u8]| {
        let (head_bytes, bulk_bytes) = (head.len() as u32, bulk.len() as u32);
        let header = Header {
            slot,
            sequence: 1,
            head: head_bytes,
            bulk: bulk_bytes,
            ..Header::new(kind, Priority::Data)
        };
        Header::decode(&header.encode()).expect("the seed is valid");
        [&header.encode(), head, bulk].concat()
    };
    let frames = [
        frame(FrameKind::Request, 0, b"head", b"bulk"),
        frame(FrameKind::Write, 0, &access, b"bytes"),
        frame(FrameKind::Read, 1, &access, b""),
        frame(FrameKind::Cancel, 0, b"", b""),
    ]
    .concat();
    let record = [&(frames.len() as u32).to_le_bytes()[..], &frames].concat();
    [
        [vec![0], DialHandshake::begin(&identity()).1].concat(),
        [vec![1], record].concat(),
        [vec![255], frames].concat(),
    ]
}

libfuzzer_sys::fuzz_target!(init: ssi_fuzz::plant(seeds()), |input: &[u8]| {
    match input {
        [] => {}
        [0, bytes @ ..] => handshake(bytes),
        [1, bytes @ ..] => tcp(bytes),
        [size, bytes @ ..] => rdma(bytes, 8 * usize::from(*size)),
    }
});
