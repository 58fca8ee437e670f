//! A simulated link: two queues of encoded frames, and two ends that detect a failure at different times. Pieces are placed in
//! two halves, so that other events can occur in between.

use crate::frame::{ACCESS_BYTES, HEADER_BYTES, Header, RegionAccessHeader};
use crate::provider::{Frame, FrameBody};
use crate::region::Span;
use crate::session::LinkId;
use crate::transfer::RdmaOperation;
use std::collections::VecDeque;

/// An encoded frame in flight.
pub struct EncodedFrame {
    header: [u8; HEADER_BYTES],
    access: Option<[u8; ACCESS_BYTES]>,
    pub bytes: Vec<u8>,
}

impl EncodedFrame {
    pub fn of(frame: &Frame) -> EncodedFrame {
        let (access, bytes) = match &frame.body {
            FrameBody::Piece(access, span) => {
                let mut bytes = vec![0; span.length()];
                span.copy_to(&mut bytes);
                (Some(access.encode()), bytes)
            }
            FrameBody::Access(access) => (Some(access.encode()), Vec::new()),
            FrameBody::Message(..) | FrameBody::Empty => (None, Vec::new()),
        };
        let carried = access.map_or(0, |access| access.len()) + bytes.len();
        assert_eq!(frame.header.carried(), carried, "a header says what follows it");
        EncodedFrame { header: frame.header.encode(), access, bytes }
    }

    pub fn header(&self) -> Header {
        Header::decode(&self.header).expect("a header of ours is good")
    }

    pub fn access(&self) -> Option<RegionAccessHeader> {
        self.access.map(|access| RegionAccessHeader::decode(&access).expect("an access of ours is good"))
    }
}

/// The payload of a one-sided frame that is partly copied to its destination.
pub struct PartialPayload {
    pub header: Header,
    pub access: RegionAccessHeader,
    pub span: Span,
    pub bytes: Vec<u8>,
    pub is_half_done: bool,
}

impl PartialPayload {
    /// Copies the first half of the payload on the first call, and the second half on the next. True when all is copied.
    pub fn advance(&mut self) -> bool {
        let half = self.bytes.len() / 2;
        let (from, to) = if self.is_half_done { (half, self.bytes.len()) } else { (0, half) };
        let part = self.span.part(from, to - from).expect("a place as long as the piece");
        part.fill(&self.bytes[from..to]);
        std::mem::replace(&mut self.is_half_done, true)
    }
}

/// One end of a link.
#[derive(Default)]
pub struct LinkEnd {
    pub is_lost: bool,
    /// The frames in flight to this end.
    pub coming: VecDeque<EncodedFrame>,
    pub placing: Option<PartialPayload>,
}

impl LinkEnd {
    pub fn lose(&mut self) {
        *self = LinkEnd { is_lost: true, ..LinkEnd::default() };
    }
}

pub struct SimLink {
    pub id: LinkId,
    pub has_device: bool,
    pub initiator: LinkEnd,
    pub owner: LinkEnd,
    pub works: VecDeque<RdmaOperation>,
}

impl SimLink {
    pub fn new(id: LinkId, has_device: bool) -> SimLink {
        SimLink {
            id,
            has_device,
            initiator: LinkEnd::default(),
            owner: LinkEnd::default(),
            works: VecDeque::new(),
        }
    }

    pub fn is_quiet(&self) -> bool {
        let quiet = |end: &LinkEnd| end.coming.is_empty() && end.placing.is_none();
        quiet(&self.initiator) && quiet(&self.owner) && self.works.is_empty()
    }
}
