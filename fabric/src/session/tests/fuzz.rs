//! Fuzzing with arbitrary frames: nothing panics, and no more is buffered than was granted.

use crate::frame::{CHUNK_BYTES, Flags, FrameKind, Header, ReplyStatus};
use crate::session::{CHANNELS, CallId, Callee, Caller, FlowControlLimits, Lane, LinkId, OutgoingRequest};
use crate::{Message, ServiceId};
use bytes::Bytes;
use proptest::prelude::*;

const GRANTS: FlowControlLimits = FlowControlLimits { slots: [1, 2, 3, 4], window_kib: [1, 100, 300, 1000] };
const KINDS: [FrameKind; 6] = [
    FrameKind::Request,
    FrameKind::Reply,
    FrameKind::Chunk,
    FrameKind::Cancel,
    FrameKind::Taken,
    FrameKind::Credit,
];

/// A well-formed frame with plausible field values.
fn frame() -> impl Strategy<Value = (LinkId, Header, bool)> {
    let numbers = (0..3u32, 0..6usize, 0..4usize, 0..5u16, 0..7u64, 0..8u8);
    let lengths = prop_oneof![Just(0u32), 1..2000u32, (1u32 << 17)..(1 << 20)];
    let rest = (lengths.clone(), lengths, 0..1200u32, prop::bool::weighted(0.02));
    (numbers, rest).prop_map(|((link, kind, channel, slot, sequence, flags), (head, bulk, credit, cut))| {
        let mut header = Header::new(KINDS[kind], CHANNELS[channel]);
        (header.slot, header.sequence, header.credit) = (slot, sequence, credit);
        match header.kind {
            FrameKind::Request | FrameKind::Reply => {
                (header.head, header.bulk) = (head, bulk);
                let more = head as usize + bulk as usize > CHUNK_BYTES;
                header.flags = Flags(flags).with(Flags::MORE, more);
            }
            FrameKind::Chunk => {
                let more = flags & 1 == 1;
                header.bulk = if more { CHUNK_BYTES as u32 } else { bulk.clamp(1, CHUNK_BYTES as u32) };
                header.flags = header.flags.with(Flags::MORE, more);
            }
            _ => {}
        }
        (LinkId(link), header, cut)
    })
}

fn zeroes(length: usize) -> Bytes {
    static ZEROES: [u8; CHUNK_BYTES] = [0; CHUNK_BYTES];
    Bytes::from_static(&ZEROES[..length])
}

/// The most that a callee may buffer: the windows, one oversized request in each, a duplicate per link and channel, and replies
/// of `reply` bytes.
fn bound(links: usize, reply: usize) -> usize {
    let longest = 2 << 20;
    let windows: usize = GRANTS.window_kib.iter().map(|kib| *kib as usize * 1024).sum();
    let slots: usize = GRANTS.slots.iter().map(|slots| usize::from(*slots)).sum();
    windows + 4 * longest * (1 + links) + slots * reply
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 200, ..ProptestConfig::default() })]

    #[test]
    fn a_callee_takes_any_frames(frames in prop::collection::vec((frame(), any::<bool>()), 0..200)) {
        let (mut callee, mut starts) = (Callee::new(&GRANTS), Vec::new());
        let mut started = [0; 4];
        for ((link, header, cut), serve) in frames {
            prop_assert!(Header::decode(&header.encode()).is_ok());
            // The engine would close the link on an error; continuing must do no harm either.
            let _ = callee.received(link, &header, zeroes(header.carried()), &mut starts);
            if cut {
                callee.link_lost(link);
            }
            while callee.next(Lane::of(header.channel), link).is_some() {}
            if serve && let Some(start) = starts.pop() {
                let at = start.turn.channel() as usize;
                started[at] = started[at].max(start.turn.sequence());
                callee.answered(start.turn, ReplyStatus::Answered, Message { bulk: zeroes(100), ..Message::default() });
            }
            prop_assert!(callee.stored_bytes() <= bound(3, 100));
            prop_assert_eq!(callee.in_service(), starts.len());
            prop_assert!(starts.len() <= 1401);
        }
    }

    #[test]
    fn a_caller_takes_any_frames(frames in prop::collection::vec((frame(), 0..6u64), 0..200)) {
        let (mut caller, mut completed) = (Caller::new(4), Vec::new());
        caller.grant(&GRANTS);
        for (ticket, ((link, header, cut), what)) in (0..).zip(frames) {
            if what < 3 {
                let message = Message { bulk: zeroes(header.carried()), ..Message::default() };
                let (ticket, service) = (CallId(ticket), ServiceId(1));
                let one_way = what == 1;
                let _ = caller.submit(OutgoingRequest { ticket, service, channel: header.channel, message, deadline_ms: 1, one_way });
            } else if what == 3 {
                caller.cancel(CallId(ticket / 2));
            }
            let _ = caller.received(link, &header, zeroes(header.carried()), &mut completed);
            if cut {
                caller.link_lost(link);
            }
            while caller.next(Lane::of(header.channel), link).is_some() {}
            prop_assert!(caller.in_flight() <= 10 && caller.waiting() <= 16);
        }
        completed.sort_by_key(|done| done.ticket.0);
        prop_assert!(completed.windows(2).all(|two| two[0].ticket != two[1].ticket));
    }

    #[test]
    fn bodies_that_are_not_as_long_as_they_say_are_refused((link, header, _) in frame(), short in 1..100usize) {
        let carried = header.carried();
        // Not `prop_assume!`, whose limit on rejections the long run would exceed.
        if carried < short {
            return Ok(());
        }
        let (mut callee, mut caller) = (Callee::new(&GRANTS), Caller::new(1));
        prop_assert!(callee.received(link, &header, zeroes(carried - short), &mut Vec::new()).is_err());
        prop_assert!(caller.received(link, &header, zeroes(carried - short), &mut Vec::new()).is_err());
    }
}
