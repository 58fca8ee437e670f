//! The simulation's workload: transfers at random offsets, with valid and invalid keys.

use super::checker::{BAD, BLANK, CELL_BYTES, ExpectedResult, REGION_BYTES, TransferRecord};
use super::simulation::{DEVICE_START, INITIATOR, LOCAL_BYTES, Simulation, TICKETS_MAX};
use crate::frame::ReplyStatus;
use crate::provider::RemoteMemoryAddress;
use crate::region::{RailMemoryKey, RemoteKey, Rights, Span};
use crate::session::CallId;
use crate::transfer::TransferOp;
use crate::{Peer, Role};
use base::NodeId;
use base::prng::Prng;

const OTHER: Peer = Peer { node: NodeId(3), role: Role::Data };

impl Simulation {
    pub(super) fn submit(&mut self) {
        let cell = self.prng.below((REGION_BYTES / CELL_BYTES) as u64) as usize;
        if self.checker.entries.len() >= TICKETS_MAX || !self.checker.is_cell_free(cell) {
            return;
        }
        let start = self.prng.below(CELL_BYTES as u64 / 2) as usize;
        let length = self.prng.below((CELL_BYTES - start) as u64) as usize;
        let offset = cell * CELL_BYTES + start;
        let write = !self.prng.one_in(3);
        let (key, expected) = self.key(offset, length);
        let (local, spans) = self.local(length);
        let byte =
            |prng: &mut Prng| if expected == ExpectedResult::Good { 1 + prng.below(0xe0) as u8 } else { BAD };
        let content: Vec<u8> = (0..length).map(|_| byte(&mut self.prng)).collect();
        let mut rest = &content[..];
        for span in spans.iter().filter(|_| write) {
            let (now, later) = rest.split_at(span.length());
            span.fill(now);
            rest = later;
        }
        let notify = self.prng.one_in(2);
        let mut entry = TransferRecord::new(write, offset, content, local, spans.clone());
        (entry.notify, entry.expected) = (notify, expected);
        let ticket = CallId(self.checker.begin(entry));
        let reach =
            if expected == ExpectedResult::Refused(ReplyStatus::OutOfBounds) { REGION_BYTES } else { 0 };
        let offset = (offset + reach) as u64;
        let op = TransferOp { write, key, offset, pieces: spans, notify };
        self.initiator.submit(ticket, op).expect("there is room for it");
    }

    /// A key that is valid, or invalid in one respect, and the expected result.
    fn key(&mut self, offset: usize, length: usize) -> (RemoteKey, ExpectedResult) {
        let (denied, beyond) =
            (ExpectedResult::Refused(ReplyStatus::Denied), ExpectedResult::Refused(ReplyStatus::OutOfBounds));
        let [mine, read_only, other] =
            [(INITIATOR, true, 1), (INITIATOR, false, 2), (OTHER, true, 3)].map(|(peer, write, token)| {
                self.regions.grant(self.region, peer, Rights { read: write, write }, token).unwrap()
            });
        let mut key = mine;
        let expected = match self.prng.below(16) {
            0 => {
                key.token = 77;
                denied
            }
            1 => {
                key = RemoteKey { rights: Rights::ALL, ..read_only };
                denied
            }
            2 => {
                key = other;
                denied
            }
            3 if offset + length > 0 => {
                key.length = u64::MAX;
                beyond
            }
            _ => ExpectedResult::Good,
        };
        if expected == ExpectedResult::Good && self.prng.one_in(2) {
            let at = RemoteMemoryAddress { address: DEVICE_START, rkey: key.epoch };
            key.add_device(RailMemoryKey { rail: 0, at });
        }
        (key, expected)
    }

    /// A local buffer, and `length` bytes of it as up to four spans with gaps between them.
    fn local(&mut self, length: usize) -> (Span, Vec<Span>) {
        let start = self.checker.entries.len() * LOCAL_BYTES;
        let local = Span::of(&self.ours, start, LOCAL_BYTES).unwrap();
        local.fill(&[BLANK; LOCAL_BYTES]);
        let (mut at, mut left, mut spans) = (0, length, Vec::new());
        while left > 0 {
            let part = if spans.len() == 3 { left } else { 1 + self.prng.below(left as u64) as usize };
            at += self.prng.below(100) as usize;
            spans.push(local.part(at, part).unwrap());
            (at, left) = (at + part, left - part);
        }
        (local, spans)
    }
}
