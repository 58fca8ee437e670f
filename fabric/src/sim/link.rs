//! A link of the simulated network.

use super::wire::{ConnectionEnd, SimWire};
use crate::frame::{ACCESS_BYTES, HEADER_BYTES, Header};
use crate::provider::{
    Frame, FrameBody, FrameSink, Link, LinkError, PayloadDestination, Provider, TrafficCounters,
};
use crate::reactor::Reactor;
use crate::region::Span;
use bytes::{Bytes, BytesMut};
use parking_lot::Mutex;
use std::io;
use std::sync::Arc;
use std::time::Duration;

/// Frames that one receive takes.
const FRAMES_MAX: usize = 64;

/// One end of a simulated connection.
pub struct SimLink {
    wire: Arc<Mutex<SimWire>>,
    end: ConnectionEnd,
    pushed: Vec<Frame>,
    pushed_bytes: usize,
    traffic: TrafficCounters,
}

impl SimLink {
    pub fn new(wire: Arc<Mutex<SimWire>>, end: ConnectionEnd) -> SimLink {
        SimLink { wire, end, pushed: Vec::new(), pushed_bytes: 0, traffic: TrafficCounters::default() }
    }

    fn deliver(&mut self, frame: Frame, sink: &mut dyn FrameSink) -> Result<(), LinkError> {
        // Round-trip the header through its encoding, as a real link does.
        let header = Header::decode(&frame.header.encode())?;
        match frame.body {
            FrameBody::Piece(access, span) => {
                if let PayloadDestination::Span(place) = sink.place(&header, &access)? {
                    place.copy_from(&span);
                    sink.placed(&header, &access)?;
                }
            }
            FrameBody::Message(head, bulk) if bulk.is_empty() => sink.frame(header, head)?,
            FrameBody::Message(head, bulk) => {
                let mut body = BytesMut::with_capacity(head.len() + bulk.len());
                body.extend_from_slice(&head);
                body.extend_from_slice(&bulk);
                sink.frame(header, body.freeze())?;
            }
            FrameBody::Access(access) => sink.frame(header, Bytes::copy_from_slice(&access.encode()))?,
            FrameBody::Empty => sink.frame(header, Bytes::new())?,
        }
        Ok(())
    }
}

fn length(frame: &Frame) -> usize {
    HEADER_BYTES
        + match &frame.body {
            FrameBody::Message(head, bulk) => head.len() + bulk.len(),
            FrameBody::Piece(_, span) => ACCESS_BYTES + span.length(),
            FrameBody::Access(_) => ACCESS_BYTES,
            FrameBody::Empty => 0,
        }
}

/// Copies a piece's payload, since its memory may change once the frame is sent.
fn snapshot(frame: Frame) -> Frame {
    let FrameBody::Piece(access, span) = &frame.body else { return frame };
    let copy =
        crate::region::Memory::new(span.length()).ok().and_then(|memory| Span::of(&memory, 0, span.length()));
    // If the copy cannot be allocated, the payload is read at delivery, which the contract allows.
    let Some(copy) = copy else { return frame };
    copy.copy_from(span);
    Frame { header: frame.header, body: FrameBody::Piece(*access, copy) }
}

impl Link for SimLink {
    fn provider(&self) -> Provider {
        Provider::Sim
    }

    fn room(&self) -> usize {
        self.wire.lock().room(self.end).saturating_sub(self.pushed_bytes)
    }

    fn push(&mut self, frame: Frame) {
        self.pushed_bytes += length(&frame);
        self.pushed.push(snapshot(frame));
    }

    fn flush(&mut self, _reactor: &mut Reactor) -> Result<(), LinkError> {
        self.pushed_bytes = 0;
        let mut wire = self.wire.lock();
        for frame in self.pushed.drain(..) {
            let bytes = length(&frame);
            self.traffic.frames_sent += 1;
            self.traffic.bytes_sent += bytes as u64;
            wire.send(self.end, frame, bytes);
        }
        Ok(())
    }

    fn receive(
        &mut self,
        _reactor: &mut Reactor,
        sink: &mut dyn FrameSink,
        most: usize,
    ) -> Result<bool, LinkError> {
        let begun = self.traffic.bytes_received;
        for _ in 0..FRAMES_MAX {
            if self.traffic.bytes_received - begun >= most as u64 {
                break;
            }
            let received = self.wire.lock().receive(self.end);
            let lost = || LinkError::from(io::Error::from(io::ErrorKind::ConnectionReset));
            match received.map_err(|()| lost())? {
                Some(frame) => {
                    self.traffic.frames_received += 1;
                    self.traffic.bytes_received += length(&frame) as u64;
                    self.deliver(frame, sink)?;
                }
                None if self.wire.lock().is_over(self.end) => return Err(lost()),
                None => return Ok(false),
            }
        }
        Ok(true)
    }

    fn is_unheard(&self, timeout: Duration) -> bool {
        self.wire.lock().is_unresponsive(self.end, timeout)
    }

    fn always_rings(&self) -> bool {
        true
    }

    fn arm(&mut self, _reactor: &mut Reactor) -> Result<bool, LinkError> {
        Ok(false)
    }

    fn forsake(&mut self, _region: u64) {
        // Nothing to stop: a one-sided payload is copied entirely within one `receive`.
    }

    fn traffic(&self) -> TrafficCounters {
        self.traffic
    }

    fn close(&mut self, _reactor: &mut Reactor) {
        // Dropping the link notifies the other end.
    }
}

impl Drop for SimLink {
    fn drop(&mut self) {
        self.wire.lock().close(self.end);
    }
}
