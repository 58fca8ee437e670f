//! The events that a command receives about its tasks.

use crate::wire::{StartedTask, StatusChange, TaskFailure};
use bytes::Bytes;

/// Something happened to one task.
#[derive(Clone, Debug, PartialEq)]
pub struct TaskEvent {
    /// The task, as [`Session::spawn`](super::Session::spawn) numbered it.
    pub index: u32,
    /// The event.
    pub news: TaskEventKind,
}

/// What can happen to a task.
#[derive(Clone, Debug, PartialEq)]
pub enum TaskEventKind {
    /// The task is running. Reported once.
    Started(StartedTask),
    /// It could not be started. It is forgotten already.
    Failed(TaskFailure),
    /// The next bytes of an output stream. To be acknowledged ([`Session::written`](super::Session::written)) when they are written.
    Output {
        /// Which stream.
        stream: u32,
        /// The bytes; never empty.
        data: Bytes,
    },
    /// The stream ends here.
    OutputEnd {
        /// Which stream.
        stream: u32,
    },
    /// An input stream that was full takes bytes again, or has taken all.
    InputRoom {
        /// Which stream.
        stream: u32,
    },
    /// The task stopped, continued or exited. An exit is reported once, after its output; its descendants' output may follow.
    Changed(StatusChange),
    /// Its node is DOWN. It is forgotten already.
    Lost(TaskFailure),
}
