//! Dispatches a link's received frames to the state machines of its outbound or inbound peer.

use crate::frame::{ACCESS_BYTES, FrameKind, Header, RegionAccessHeader, WireError};
use crate::provider::{FrameSink, LinkError, PayloadDestination};
use crate::region::{RegionId, Regions};
use crate::session::{Callee, Caller, CompletedCall, LinkId, ReadyRequest};
use crate::transfer::{Initiator, Target};
use bytes::Bytes;
use parking_lot::Mutex;

/// The sink of an outbound link, which receives replies.
pub struct OutboundSink<'a> {
    pub link: LinkId,
    pub caller: &'a mut Caller,
    pub initiator: &'a mut Initiator,
    /// Collects the completed calls.
    pub completed: &'a mut Vec<CompletedCall>,
    /// Set if anything was received.
    pub received: &'a mut bool,
    /// Set if the peer announced that it closes the link.
    pub goodbye: &'a mut bool,
}

impl FrameSink for OutboundSink<'_> {
    fn frame(&mut self, header: Header, body: Bytes) -> Result<(), WireError> {
        *self.received = true;
        match header.kind {
            FrameKind::Reply | FrameKind::Chunk | FrameKind::Credit => {
                self.caller.received(self.link, &header, body, self.completed)
            }
            FrameKind::Done => self.initiator.received(&header),
            FrameKind::Goodbye => {
                *self.goodbye = true;
                Ok(())
            }
            _ => Err(WireError("a request came from the end that accepted")),
        }
    }

    fn place(
        &mut self,
        header: &Header,
        access: &RegionAccessHeader,
    ) -> Result<PayloadDestination, WireError> {
        *self.received = true;
        if header.kind != FrameKind::ReadData {
            return Err(WireError("a write came from the end that accepted"));
        }
        self.initiator.place(self.link, header, access)
    }

    fn placed(&mut self, header: &Header, access: &RegionAccessHeader) -> Result<(), WireError> {
        *self.received = true;
        {
            self.initiator.placed(self.link, header, access);
            Ok(())
        }
    }

    fn posted(&mut self, work: u64, outcome: Result<(), LinkError>) {
        *self.received = true;
        self.initiator.posted(self.link, work, outcome.is_ok());
    }

    fn notified(&mut self, _region: u64) {}
}

/// The sink of an inbound link, which receives requests.
pub struct InboundSink<'a> {
    pub link: LinkId,
    pub callee: &'a mut Callee,
    pub target: &'a mut Target,
    /// The local regions, against which accesses are checked.
    pub regions: &'a Mutex<Regions>,
    /// Collects the requests to start.
    pub starts: &'a mut Vec<ReadyRequest>,
    /// Set if anything was received.
    pub received: &'a mut bool,
    /// Set if the peer announced that it closes the link.
    pub goodbye: &'a mut bool,
}

impl FrameSink for InboundSink<'_> {
    fn frame(&mut self, header: Header, body: Bytes) -> Result<(), WireError> {
        *self.received = true;
        match header.kind {
            FrameKind::Request | FrameKind::Chunk | FrameKind::Cancel | FrameKind::Taken => {
                self.callee.received(self.link, &header, body, self.starts)
            }
            FrameKind::Read | FrameKind::Write => {
                let bytes = body
                    .first_chunk::<ACCESS_BYTES>()
                    .ok_or(WireError("a transfer without an access header"))?;
                self.target.received(&header, &RegionAccessHeader::decode(bytes)?, &mut self.regions.lock())
            }
            FrameKind::Goodbye => {
                *self.goodbye = true;
                Ok(())
            }
            _ => Err(WireError("a reply came from the end that dialled")),
        }
    }

    fn place(
        &mut self,
        header: &Header,
        access: &RegionAccessHeader,
    ) -> Result<PayloadDestination, WireError> {
        *self.received = true;
        if header.kind != FrameKind::Write {
            return Err(WireError("read data came from the end that dialled"));
        }
        self.target.place(self.link, header, access, &self.regions.lock())
    }

    fn placed(&mut self, header: &Header, access: &RegionAccessHeader) -> Result<(), WireError> {
        *self.received = true;
        self.target.placed(self.link, header, access, &mut self.regions.lock());
        Ok(())
    }

    fn posted(&mut self, _work: u64, _outcome: Result<(), LinkError>) {}

    fn notified(&mut self, region: u64) {
        *self.received = true;
        self.regions.lock().notify(RegionId(region));
    }
}
