//! Simulated links, with delays and with failures that each end detects at a different time.

use crate::frame::Header;
use crate::provider::{Frame, FrameBody};
use crate::session::{Lane, LinkId};
use base::Prng;
use bytes::Bytes;
use std::collections::VecDeque;

/// Array indices of the two ends.
pub const CALLER: usize = 0;
pub const CALLEE: usize = 1;

/// The links' parameters in one simulation.
pub struct LinkParams {
    /// Frames that one direction holds.
    pub room: usize,
    pub delay_max: u64,
    /// The longest time until an end detects a cut.
    pub detection_delay_max: u64,
    pub redial_delay_max: u64,
}

/// Frames in flight to one end.
#[derive(Default)]
struct Pipe {
    frames: VecDeque<(u64, Header, Bytes)>,
    /// Frames that went into a cut link.
    swallowed: usize,
}

/// One end's view of a link.
#[derive(Clone, Copy)]
struct LinkEnd {
    up_at: u64,
    /// When this end detects the cut.
    down_at: Option<u64>,
    lost: bool,
}

pub struct Link {
    pub lane: Lane,
    pub rail: u64,
    ids: [LinkId; 2],
    ends: [LinkEnd; 2],
    /// Indexed by the receiving end.
    pipes: [Pipe; 2],
}

impl Link {
    /// A link that is up at the callee `wait` steps before it is up at the caller.
    pub fn new(lane: Lane, rail: u64, number: u32, now: u64, wait: u64) -> Link {
        let end = |up_at| LinkEnd { up_at, down_at: None, lost: false };
        // Each end has its own link ids.
        let ids = [LinkId(number), LinkId(u32::MAX - 3 * number)];
        Link { lane, rail, ids, ends: [end(now + wait), end(now)], pipes: Default::default() }
    }

    pub fn id(&self, end: usize) -> LinkId {
        self.ids[end]
    }

    pub fn is_up(&self, end: usize, now: u64) -> bool {
        self.ends[end].up_at <= now && !self.ends[end].lost
    }

    pub fn is_cut(&self) -> bool {
        self.ends[CALLER].down_at.is_some()
    }

    /// True if both ends have detected the cut.
    pub fn is_gone(&self) -> bool {
        self.ends.iter().all(|end| end.lost)
    }

    pub fn is_idle(&self) -> bool {
        self.pipes.iter().all(|pipe| pipe.frames.is_empty())
    }

    /// True if this end may push a frame.
    pub fn has_room(&self, from: usize, now: u64, weather: &LinkParams) -> bool {
        let pipe = &self.pipes[1 - from];
        self.is_up(from, now) && pipe.frames.len() + pipe.swallowed < weather.room
    }

    pub fn push(&mut self, from: usize, frame: Frame, now: u64, weather: &LinkParams, prng: &mut Prng) {
        let pipe = &mut self.pipes[1 - from];
        if self.ends[CALLER].down_at.is_some() {
            pipe.swallowed += 1;
            return;
        }
        let body = match frame.body {
            FrameBody::Message(head, bulk) if bulk.is_empty() => head,
            FrameBody::Message(head, bulk) if head.is_empty() => bulk,
            FrameBody::Message(head, bulk) => [head, bulk].concat().into(),
            _ => Bytes::new(),
        };
        pipe.frames.push_back((now + prng.below(weather.delay_max + 1), frame.header, body));
    }

    /// The next frame for this end, if it has arrived.
    pub fn pop(&mut self, to: usize, now: u64) -> Option<(Header, Bytes)> {
        if !self.is_up(to, now) {
            return None;
        }
        let frames = &mut self.pipes[to].frames;
        let is_there = frames.front().is_some_and(|(due, ..)| *due <= now);
        let (_, header, body) = if is_there { frames.pop_front() } else { None }?;
        Some((header, body))
    }

    /// Cuts the link: a random tail of each direction is lost, and each end detects that after a random delay.
    pub fn cut(&mut self, now: u64, weather: &LinkParams, prng: &mut Prng) {
        for (end, pipe) in self.ends.iter_mut().zip(&mut self.pipes) {
            let kept = prng.below(pipe.frames.len() as u64 + 1) as usize;
            pipe.frames.truncate(kept);
            end.down_at = Some(now.max(end.up_at) + prng.below(weather.detection_delay_max + 1));
        }
    }

    /// True once, when this end detects the cut.
    pub fn detects_cut(&mut self, end: usize, now: u64) -> bool {
        let learns = !self.ends[end].lost && self.ends[end].down_at.is_some_and(|at| at <= now);
        if learns {
            self.ends[end].lost = true;
            self.pipes[end].frames.clear();
        }
        learns
    }
}
