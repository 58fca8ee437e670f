//! A client's end of the framed streams of an agent or a relay.

use base::Rope;
use pm::client::TaskClient;
use pm::wire::CHANNEL;
use std::collections::BTreeMap;

/// What flow control holds back for one task.
#[derive(Default)]
pub struct Backlog {
    /// Orders for the task's channel.
    pub unsent: Rope,
    /// Bytes of output that were received and are not acknowledged yet, by stream.
    unacknowledged: BTreeMap<u32, usize>,
}

impl Backlog {
    pub fn received(&mut self, stream: u32, bytes: usize) {
        *self.unacknowledged.entry(stream).or_default() += bytes;
    }

    /// Sends orders as far as flow control allows, and lets the task send more reports. With `wants_output`, more output too.
    pub fn flush(&mut self, tasks: &mut TaskClient, task: u32, wants_output: bool) {
        while !self.unsent.is_empty()
            && let room @ 1.. = tasks.input_room(task, CHANNEL)
        {
            self.unsent.advance(tasks.input(task, CHANNEL, &self.unsent.piece(0, room)));
        }
        self.unacknowledged.retain(|stream, bytes| {
            let is_due = wants_output || *stream == CHANNEL;
            if is_due {
                tasks.written(task, *stream, *bytes);
            }
            !is_due
        });
    }
}
