//! Signals that the shadow of a task was sent, delivered to the task where it runs.
//!
//! ```text
//!  home: shadow --ptrace--> Outlet --Piece of SIGNALS--> ssid ==> ssid --> Inlet --> the task
//!                              ^-------------- accepted -------------------'
//! ```
//!
//! Both ends are halves of a stream like any other ([`super::stream`]): what the far end has not accepted is told again to
//! every new daemon, what it has accepted is dropped there. So each signal arrives once, in order, over all restarts.
//!
//! A signal from the terminal is one for a process group. The kernel sent it to every shadow of the group, so every task gets
//! its own; what else is in a task's group here, its children, has no shadow and gets it with the first task of the group (`super::job`).

use super::server::Server;
use super::stream::{Input, Output};
use crate::migrate::protocol::StreamState;
use crate::wire::init::Report;
use crate::wire::record::{self, Record};
use crate::wire::{Mark, Piece, SIGNALS, Signal, TaskId};

/// The first signal of which a full queue takes no more.
const REAL_TIME: u32 = 32;

/// What a shadow is sent.
#[derive(Debug)]
pub struct Outlet {
    output: Output,
    /// A daemon has asked for the shadow: it knows whose signals these are.
    wanted: bool,
}

impl Default for Outlet {
    fn default() -> Outlet {
        Outlet { output: Output::new(SIGNALS), wanted: true }
    }
}

impl Outlet {
    /// True if no more may be taken: the shadow has to wait with what it is sent.
    pub fn is_full(&self) -> bool {
        self.output.room() < record::BYTES
    }

    /// The shadow was sent this.
    pub fn push(&mut self, record: &Record) {
        self.output.push(record.encode().to_vec().into());
    }

    /// The far end has everything before `offset`.
    pub fn acknowledge(&mut self, offset: u64) {
        self.output.acknowledge(offset);
    }

    /// The daemon is another one. It hears nothing before it asks for the shadow.
    pub fn forget_daemon(&mut self) {
        self.wanted = false;
    }

    /// The daemon asks for the shadow: if it is a new one, it hears all that was not accepted.
    pub fn resume(&mut self) {
        if !std::mem::replace(&mut self.wanted, true) {
            self.output.rewind(0);
        }
    }

    /// All that was not accepted: there is no task, so it is for the process itself.
    pub fn take_back(&mut self) -> Vec<Signal> {
        self.output.rewind(0);
        let pieces = std::iter::from_fn(|| self.output.next_piece());
        let bytes: Vec<u8> = pieces.flat_map(|piece| piece.data).collect();
        let records = bytes.as_chunks().0.iter().map(Record::decode).filter(|record| !record.orphaned);
        records.map(|record| record.signal).collect()
    }

    /// What the daemon was not told yet.
    pub fn next_piece(&mut self) -> Option<Piece> {
        if self.wanted { self.output.next_piece() } else { None }
    }
}

/// What the shadow of a task was sent, on its way into the task.
#[derive(Debug)]
pub struct Inlet(Input);

impl Default for Inlet {
    fn default() -> Inlet {
        Inlet(Input::new(SIGNALS))
    }
}

impl Inlet {
    /// For a task that has received `offset` bytes of signals on other nodes.
    pub fn resumed(offset: u64) -> Inlet {
        Inlet(Input::resumed(&StreamState {
            input: Some(SIGNALS),
            accepted: offset,
            ..StreamState::default()
        }))
    }

    /// How far the signals were delivered.
    pub fn mark(&self) -> Mark {
        self.0.mark()
    }
}

impl Server {
    /// Signals for a task, from its shadow.
    pub(super) fn take_signals(&mut self, id: TaskId, piece: &Piece) {
        let Some(task) = self.tasks.get_mut(&id) else { return };
        task.signals.0.push(piece);
        self.deliver_signals(id);
    }

    /// Delivers all that the task takes now.
    pub(super) fn deliver_signals(&mut self, id: TaskId) {
        let Some(task) = self.tasks.get_mut(&id).filter(|task| !task.paused) else { return };
        let (pid, start_time) = (task.started.pid, task.started.start_time);
        let mut rest = task.signals.0.rest();
        let (mut delivered, mut blocked) = (0, false);
        for bytes in rest.as_chunks_mut().0 {
            let Record { signal, orphaned } = Record::decode(bytes);
            let queued = signal.number >= REAL_TIME;
            if blocked && queued {
                continue;
            }
            if orphaned {
                self.has_lost_parent(id);
            } else {
                let signal = Signal { target: pid as i32, start_time, ..signal };
                blocked |= self.signal_task(id, &signal) == Err(libc::EAGAIN);
            }
            if !blocked {
                delivered += record::BYTES;
            } else if !queued {
                // Those of the old kind are never refused, so they overtake: one may be what lets the task go on.
                *bytes = Record::default().encode();
            }
        }
        let Some(task) = self.tasks.get_mut(&id) else { return };
        task.signals.0.replace_rest(&rest);
        task.signals.0.wrote(delivered);
        // Always told, also if nothing is new: the asker may not know what was accepted.
        let mark = task.signals.mark();
        if blocked {
            self.undelivered.insert(id);
        } else {
            self.undelivered.remove(&id);
        }
        self.tell(id, Report::Accepted(mark));
    }

    /// Tasks whose queue was full may have taken something.
    pub(super) fn retry_signals(&mut self) {
        self.undelivered.clone().into_iter().for_each(|id| self.deliver_signals(id));
    }
}
