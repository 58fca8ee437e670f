//! The models of a task, as `ssi-init` has it and as its client sees it.

use super::WINDOW;
use crate::wire::{Chunk, STDIN, STDOUT, StatusChange};

/// A task as the model of `ssi-init` has it.
#[derive(Clone, Debug, Default)]
pub(super) struct ModelTask {
    pub(super) pid: u32,
    pub(super) printed: Vec<u8>,
    pub(super) to_print: Vec<u8>,
    pub(super) read: Vec<u8>,
    pub(super) read_end: bool,
    pub(super) sent: usize,
    pub(super) acknowledged: u64,
    pub(super) change: Option<StatusChange>,
    /// The task's home node is gone for good.
    pub(super) orphan: bool,
}

impl ModelTask {
    /// Advances the task: it prints as much as its window allows, and exits once all output is printed and all input read. True if it exits now.
    pub(super) fn live(&mut self, status: u32) -> bool {
        let room = WINDOW - (self.printed.len() - self.acknowledged.min(self.printed.len() as u64) as usize);
        let take = room.min(self.to_print.len());
        self.printed.extend(self.to_print.drain(..take));
        let over = !self.orphan && self.to_print.is_empty() && self.read_end && self.change.is_none();
        if over {
            self.change = Some(StatusChange { wait_status: status, ended: true, ..StatusChange::default() });
        }
        over
    }

    pub(super) fn unsent(&mut self, size: usize) -> Option<Chunk> {
        let end = self.to_print.is_empty();
        let whole = self.printed.len() + usize::from(end);
        if self.orphan || self.sent >= whole {
            return None;
        }
        let stop = (self.sent + size).min(self.printed.len());
        let data = self.printed[self.sent.min(stop)..stop].to_vec();
        let chunk = Chunk {
            stream: STDOUT,
            offset: self.sent as u64,
            end: end && stop == self.printed.len(),
            data: data.into(),
        };
        self.sent = stop + usize::from(chunk.end);
        Some(chunk)
    }
}

/// A task as its client sees it.
#[derive(Debug, Default)]
pub(super) struct ClientTask {
    pub(super) node: u32,
    pub(super) typed: Vec<u8>,
    pub(super) accepted: u64,
    pub(super) printed: Vec<u8>,
    pub(super) end: bool,
    pub(super) started: bool,
    pub(super) status: Option<u32>,
    pub(super) lost: bool,
    pub(super) forgotten: bool,
}

impl ClientTask {
    pub(super) fn received(&self) -> u64 {
        self.printed.len() as u64 + u64::from(self.end)
    }

    pub(super) fn input(&self) -> Option<Chunk> {
        let whole = self.typed.len() as u64 + 1;
        let data = self.typed.get(self.accepted as usize..).unwrap_or_default().to_vec();
        (self.accepted < whole).then_some(Chunk {
            stream: STDIN,
            offset: self.accepted,
            data: data.into(),
            end: true,
        })
    }
}
