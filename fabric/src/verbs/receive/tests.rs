//! Frames are reassembled however they are split into messages, and arbitrary input yields frames or an error.

use super::*;
use crate::Priority;
use crate::provider::LinkError;
use crate::region::Memory;
use proptest::prelude::*;
use std::sync::Arc;

/// Bytes of the accessible memory, and of the guard area on each side of it.
const OPEN: usize = 2000;
const FENCE: usize = 500;
/// The receive window in messages.
const WINDOW: u32 = 64;

/// A sink that records frames and places pieces.
struct RecordingSink {
    memory: Arc<Memory>,
    frames: Vec<(Header, Bytes)>,
    placed: usize,
}

impl RecordingSink {
    fn new() -> RecordingSink {
        let memory = Memory::new(OPEN + 2 * FENCE).expect("memory");
        RecordingSink { memory, frames: Vec::new(), placed: 0 }
    }

    fn bytes(&self) -> Vec<u8> {
        let mut bytes = vec![0; OPEN + 2 * FENCE];
        Span::of(&self.memory, 0, bytes.len()).expect("all of it").copy_to(&mut bytes);
        bytes
    }

    /// True if the guard areas are untouched.
    fn is_fence_whole(&self) -> bool {
        let bytes = self.bytes();
        bytes[..FENCE].iter().chain(&bytes[FENCE + OPEN..]).all(|byte| *byte == 0)
    }
}

impl FrameSink for RecordingSink {
    fn frame(&mut self, header: Header, body: Bytes) -> Result<(), WireError> {
        assert_eq!(body.len(), header.carried(), "a frame is whole");
        self.frames.push((header, body));
        Ok(())
    }

    fn place(
        &mut self,
        header: &Header,
        access: &RegionAccessHeader,
    ) -> Result<PayloadDestination, WireError> {
        if access.region.is_multiple_of(4) {
            return Ok(PayloadDestination::Skip);
        }
        let at = usize::try_from(access.offset).ok().filter(|at| *at <= OPEN);
        let length = at.map(|at| (at, header.bulk as usize)).filter(|(at, length)| at + length <= OPEN);
        let (at, length) = length.ok_or(WireError("out of bounds"))?;
        Span::of(&self.memory, FENCE + at, length)
            .map(PayloadDestination::Span)
            .ok_or(WireError("out of bounds"))
    }

    fn placed(&mut self, _header: &Header, _access: &RegionAccessHeader) -> Result<(), WireError> {
        self.placed += 1;
        Ok(())
    }

    fn posted(&mut self, _work: u64, _outcome: Result<(), LinkError>) {
        panic!("nothing was posted");
    }

    fn notified(&mut self, _region: u64) {
        panic!("devices do not notify");
    }
}

/// An encoded frame: its headers, which must not be split, and its payload.
#[derive(Clone, Debug)]
struct EncodedFrame {
    fixed: Vec<u8>,
    loose: Vec<u8>,
}

fn request(slot: u16, body: Vec<u8>) -> EncodedFrame {
    let mut header = Header::new(FrameKind::Request, Priority::Meta);
    (header.slot, header.bulk) = (slot, body.len() as u32);
    EncodedFrame { fixed: header.encode().to_vec(), loose: body }
}

fn write(region: u64, offset: usize, bytes: Vec<u8>) -> EncodedFrame {
    let mut header = Header::new(FrameKind::Write, Priority::Data);
    (header.head, header.bulk) = (ACCESS_BYTES as u32, bytes.len() as u32);
    let mut access = [0; ACCESS_BYTES];
    access[..8].copy_from_slice(&region.to_le_bytes());
    access[24..32].copy_from_slice(&(offset as u64).to_le_bytes());
    access[32..40].copy_from_slice(&(bytes.len() as u64).to_le_bytes());
    EncodedFrame { fixed: [&header.encode()[..], &access].concat(), loose: bytes }
}

fn sent() -> impl Strategy<Value = EncodedFrame> {
    let bytes = |most: usize| prop::collection::vec(1u8.., 0..most);
    prop_oneof![
        (any::<u16>(), bytes(4000)).prop_map(|(slot, body)| request(slot, body)),
        (0u64..8, 0usize..1000, bytes(1000)).prop_map(|(region, offset, bytes)| write(region, offset, bytes)),
    ]
}

/// Splits frames into messages of at most `most` bytes, as a sender does.
fn cut(all: &[EncodedFrame], most: usize) -> Vec<Vec<u8>> {
    let mut messages = vec![Vec::new()];
    for EncodedFrame { fixed, loose } in all {
        let last = messages.last_mut().expect("one at least");
        if last.len() + fixed.len() > most {
            messages.push(fixed.clone());
        } else {
            last.extend_from_slice(fixed);
        }
        for byte in loose {
            let last = messages.last_mut().expect("one at least");
            if last.len() == most { messages.push(vec![*byte]) } else { last.push(*byte) }
        }
    }
    messages
}

proptest! {
    #[test]
    fn frames_come_out_as_they_went_in_however_they_are_cut(
        all in prop::collection::vec(sent(), 0..8), most in 80usize..3000,
    ) {
        let (mut incoming, mut sink) = (VerbsReceiver::new(WINDOW), RecordingSink::new());
        let mut expected = vec![0; OPEN + 2 * FENCE];
        for message in cut(&all, most) {
            prop_assert_eq!(incoming.take(&message, &mut sink), Ok(()));
            incoming.advertise();
        }
        let mut requests = sink.frames.iter();
        for EncodedFrame { fixed, loose } in &all {
            match fixed.len() {
                HEADER_BYTES => {
                    let (header, body) = requests.next().expect("it came");
                    prop_assert_eq!(&header.encode()[..], &fixed[..]);
                    prop_assert_eq!(body, loose);
                }
                _ if loose.is_empty() => drop(requests.next().expect("a write of nothing is a frame")),
                _ if fixed[HEADER_BYTES].is_multiple_of(4) => {}
                _ => {
                    let at = fixed[HEADER_BYTES + 24..HEADER_BYTES + 32].try_into().map(u64::from_le_bytes);
                    let at = FENCE + at.expect("eight bytes") as usize;
                    expected[at..at + loose.len()].copy_from_slice(loose);
                }
            }
        }
        prop_assert!(requests.next().is_none());
        prop_assert_eq!(sink.bytes(), expected);
        prop_assert_eq!(incoming.traffic().0, all.len() as u64);
    }

    #[test]
    fn whatever_comes_gives_frames_or_an_error(
        all in prop::collection::vec(sent(), 0..6), most in 80usize..3000,
        flips in prop::collection::vec((any::<prop::sample::Index>(), any::<prop::sample::Index>(), any::<u8>()), 0..6),
        noise in prop::collection::vec(prop::collection::vec(any::<u8>(), 0..200), 0..4),
    ) {
        let mut messages: Vec<Vec<u8>> = cut(&all, most).into_iter().chain(noise).collect();
        for (message, byte, value) in flips {
            let message = message.index(messages.len());
            if !messages[message].is_empty() {
                let byte = byte.index(messages[message].len().min(200));
                messages[message][byte] = value;
            }
        }
        let (mut incoming, mut sink) = (VerbsReceiver::new(WINDOW), RecordingSink::new());
        let count = messages.len() as u32;
        let whole = messages.iter().try_for_each(|message| incoming.take(message, &mut sink));
        prop_assert!(sink.is_fence_whole());
        prop_assert!(whole.is_err() || incoming.advertise() <= count);
    }
}

#[test]
fn more_messages_than_were_promised_are_refused() {
    let (mut incoming, mut sink) = (VerbsReceiver::new(2), RecordingSink::new());
    let message = request(1, vec![7; 10]);
    let message = [message.fixed, message.loose].concat();
    assert!(incoming.take(&message, &mut sink).is_ok() && incoming.needs_credit_update());
    assert!(incoming.take(&message, &mut sink).is_ok());
    assert!(incoming.take(&message, &mut sink).is_err());
    assert_eq!(incoming.take(&[], &mut sink), Ok(()), "a word about buffers needs no promise");
}

#[test]
fn a_region_that_is_forsaken_in_the_midst_of_a_piece_gets_no_byte_more() {
    let (mut incoming, mut sink) = (VerbsReceiver::new(WINDOW), RecordingSink::new());
    let EncodedFrame { fixed, loose } = write(1, 0, vec![9; 1000]);
    incoming.take(&[&fixed[..], &loose[..300]].concat(), &mut sink).unwrap();
    incoming.detach_region(1);
    incoming.take(&loose[300..], &mut sink).unwrap();
    let bytes = sink.bytes();
    assert!(bytes[FENCE..FENCE + 300].iter().all(|byte| *byte == 9));
    assert!(bytes[FENCE + 300..].iter().all(|byte| *byte == 0) && sink.placed == 0);
}
