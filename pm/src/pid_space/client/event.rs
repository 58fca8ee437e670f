//! The events that a command receives about its tasks.

use crate::wire::{StartedTask, StatusChange, TaskFailure};
use bytes::Bytes;

/// An event about one task.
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
    /// The task could not be started. The session has already dropped it.
    Failed(TaskFailure),
    /// The next bytes of an output stream. To be acknowledged ([`Session::written`](super::Session::written)) when they are written.
    Output {
        /// The stream number.
        stream: u32,
        /// The bytes; never empty.
        data: Bytes,
    },
    /// The stream ends here.
    OutputEnd {
        /// The stream number.
        stream: u32,
    },
    /// A full input stream has room again, or the task has accepted all its input.
    InputRoom {
        /// The stream number.
        stream: u32,
    },
    /// The task stopped, continued or exited. An exit is reported once, after its output; its descendants' output may follow.
    Changed(StatusChange),
    /// The task's node is DOWN. The session has already dropped the task.
    Lost(TaskFailure),
}
