//! Forwards the signals that a shadow (home-node stand-in) receives to its task.
//!
//! ```text
//!  home: shadow --ptrace--> SignalOutput --Chunk of SIGNALS--> ssid ==> ssid --> SignalInput --> the task
//!                                ^---------------------- accepted ---------------------'
//! ```
//!
//! The two ends form an ordinary stream (`stream`): unaccepted records are resent to every new daemon, and duplicates are dropped
//! at the far end. Each signal thus arrives once and in order, across restarts.
//!
//! A terminal's signal is for a process group. The kernel sends it to every shadow in the group, so every task gets its own. The
//! tasks' children have no shadows, and get it through the group's first task (`job`).

use crate::init::server::Server;
use crate::init::streams::stream::{InputStream, OutputStream};
use crate::wire::init::InitReport;
use crate::wire::migration::StreamState;
use crate::wire::record::{self, SignalRecord};
use crate::wire::{Chunk, SIGNALS, Signal, StreamOffset, TaskId};

/// The first real-time signal; these fail when the queue is full.
const REAL_TIME: u32 = 32;

/// The sending end of the signal stream from a shadow (home-node stand-in) to its task.
#[derive(Debug)]
pub struct SignalOutput {
    output: OutputStream,
    /// The current daemon has claimed the shadow, and so can route its signals.
    wanted: bool,
}

impl Default for SignalOutput {
    fn default() -> SignalOutput {
        SignalOutput { output: OutputStream::new(SIGNALS), wanted: true }
    }
}

impl SignalOutput {
    /// True if the window is full, so that the shadow must wait.
    pub fn is_full(&self) -> bool {
        self.output.room() < record::BYTES
    }

    /// Queues a signal that the shadow received.
    pub fn push(&mut self, record: &SignalRecord) {
        self.output.push(record.encode().to_vec().into());
    }

    /// Records that the runner has accepted all signals before `offset`.
    pub fn acknowledge(&mut self, offset: u64) {
        self.output.acknowledge(offset);
    }

    /// Holds back signals until the new daemon claims the shadow.
    pub fn forget_daemon(&mut self) {
        self.wanted = false;
    }

    /// The daemon has claimed the shadow; a new one is sent all unaccepted signals.
    pub fn resume(&mut self) {
        if !std::mem::replace(&mut self.wanted, true) {
            self.output.rewind(0);
        }
    }

    /// Returns the unaccepted signals, for delivery to the process itself when there is no task.
    pub fn take_back(&mut self) -> Vec<Signal> {
        self.output.rewind(0);
        let chunks = std::iter::from_fn(|| self.output.next_chunk());
        let bytes: Vec<u8> = chunks.flat_map(|chunk| chunk.data).collect();
        let records = bytes.as_chunks().0.iter().map(SignalRecord::decode).filter(|record| !record.orphaned);
        records.map(|record| record.signal).collect()
    }

    /// The next chunk not yet sent to the daemon.
    pub fn next_chunk(&mut self) -> Option<Chunk> {
        if self.wanted { self.output.next_chunk() } else { None }
    }
}

/// The receiving end of a task's signal stream.
#[derive(Debug)]
pub struct SignalInput(InputStream);

impl Default for SignalInput {
    fn default() -> SignalInput {
        SignalInput(InputStream::new(SIGNALS))
    }
}

impl SignalInput {
    /// For a task that has received `offset` bytes of signals on other nodes.
    pub fn resumed(offset: u64) -> SignalInput {
        SignalInput(InputStream::resumed(&StreamState {
            input: Some(SIGNALS),
            accepted: offset,
            ..StreamState::default()
        }))
    }

    /// How far the signals were delivered.
    pub fn mark(&self) -> StreamOffset {
        self.0.mark()
    }
}

impl Server {
    /// Signals for a task, from its shadow.
    pub(in crate::init) fn take_signals(&mut self, id: TaskId, chunk: &Chunk) {
        let Some(task) = self.tasks.get_mut(&id) else { return };
        task.signals.0.push(chunk);
        self.deliver_signals(id);
    }

    /// Delivers as many queued signals as the task accepts now.
    pub(in crate::init) fn deliver_signals(&mut self, id: TaskId) {
        let Some(task) = self.tasks.get_mut(&id).filter(|task| !task.paused) else { return };
        let (pid, start_time) = (task.started.pid, task.started.start_time);
        let mut rest = task.signals.0.rest();
        let (mut delivered, mut blocked) = (0, false);
        for bytes in rest.as_chunks_mut().0 {
            let SignalRecord { signal, orphaned } = SignalRecord::decode(bytes);
            let queued = signal.number >= REAL_TIME;
            if blocked && queued {
                continue;
            }
            if orphaned {
                self.on_parent_exit(id);
            } else {
                let signal = Signal { target: pid as i32, start_time, ..signal };
                blocked |= self.signal_task(id, &signal) == Err(libc::EAGAIN);
            }
            if !blocked {
                delivered += record::BYTES;
            } else if !queued {
                // Standard signals never fail, so they overtake blocked real-time ones: one may be what lets the task proceed.
                *bytes = SignalRecord::default().encode();
            }
        }
        let Some(task) = self.tasks.get_mut(&id) else { return };
        task.signals.0.replace_rest(&rest);
        task.signals.0.wrote(delivered);
        // Always acknowledge, even without progress: the sender may have missed an acknowledgement.
        let mark = task.signals.mark();
        if blocked {
            self.undelivered.insert(id);
        } else {
            self.undelivered.remove(&id);
        }
        self.report(id, InitReport::Accepted(mark));
    }

    /// Retries delivery to tasks whose signal queue was full.
    pub(in crate::init) fn retry_signals(&mut self) {
        self.undelivered.clone().into_iter().for_each(|id| self.deliver_signals(id));
    }
}
