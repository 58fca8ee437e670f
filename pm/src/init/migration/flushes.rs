//! Orders a moved task's standard output and its end with what its forwarder carries. [`FLUSHED`] has the messages.

use crate::init::poller::{EpollRegistration, Readiness};
use crate::init::server::{EventSource, Server};
use crate::sys::wait::WaitResult;
use crate::wire::loans::{EXITED, FLUSHED, KILLED, STORES_CONFIRMED, STORES_UNCONFIRMED};
use crate::wire::migration::MoveKind;
use crate::wire::{StreamOffset, TaskId};
use rustix::io::Errno;
use rustix::net::{RecvFlags, SendFlags, recv, send};
use std::net::Shutdown;
use std::os::unix::net::UnixStream;

/// Each side has at most one request outstanding.
#[derive(Debug)]
pub(super) struct FlushChannel {
    task: TaskId,
    socket: UnixStream,
    registration: EpollRegistration,
    /// The forwarder waits until the shadow has written this much.
    awaited: Option<Vec<StreamOffset>>,
    /// The task's end, while its relays deliver.
    end: Option<WaitResult>,
    has_asked: bool,
    has_unconfirmed_stores: bool,
}

impl FlushChannel {
    fn send(&self, message: u8) -> bool {
        send(&self.socket, &[message], SendFlags::DONTWAIT | SendFlags::NOSIGNAL).is_ok()
    }
}

impl Server {
    /// Keeps our end if the move brings a task here. The other closes with the mover, unless the task has loans.
    pub(super) fn open_flush_channel(&mut self, id: u64, socket: UnixStream) -> std::io::Result<()> {
        let arrival = self.moves.arrivals.get(&id).filter(|arrival| arrival.plan.hop() != MoveKind::Home);
        let Some(task) = arrival.and_then(|arrival| arrival.plan.task) else { return Ok(()) };
        let mut registration = self.poller.register();
        self.poller.watch(&mut registration, &socket, Readiness::READ)?;
        self.sources.insert(registration.key(), EventSource::Flushes(id));
        let channel = FlushChannel {
            task,
            socket,
            registration,
            awaited: None,
            end: None,
            has_asked: false,
            has_unconfirmed_stores: false,
        };
        self.moves.flushes.insert(id, channel);
        Ok(())
    }

    pub(in crate::init) fn read_flush_channel(&mut self, id: u64) {
        let (Some(channel), mut message) = (self.moves.flushes.get_mut(&id), [0]) else { return };
        match recv(&channel.socket, &mut message, RecvFlags::DONTWAIT) {
            Err(Errno::AGAIN | Errno::INTR) => {}
            Ok((1, _)) if message == [FLUSHED] => {
                if let Some(end) = channel.end.take() {
                    let (task, has_lost_stores) = (channel.task, channel.has_unconfirmed_stores);
                    self.stop_waiting(task, has_lost_stores, Some(end));
                }
            }
            Ok((1, _)) if matches!(message, [STORES_UNCONFIRMED | STORES_CONFIRMED]) => {
                channel.has_unconfirmed_stores = message == [STORES_UNCONFIRMED]
            }
            Ok((1, _)) => {
                let endpoints =
                    self.tasks.get_mut(&channel.task).into_iter().flat_map(|task| &mut task.endpoints);
                let marks = endpoints.filter_map(|endpoint| {
                    let stream = Some(endpoint.output.as_ref()?.number())
                        .filter(|stream| message[0] >> stream & 1 == 1)?;
                    endpoint.read_all();
                    let _ = endpoint.watch(&self.poller);
                    Some(StreamOffset { stream, offset: endpoint.output.as_ref()?.length() })
                });
                channel.awaited = Some(marks.collect());
                self.pending_output.insert(channel.task);
            }
            _ => self.close_flush_channel(id),
        }
    }

    fn close_flush_channel(&mut self, id: u64) {
        let Some(mut channel) = self.moves.flushes.remove(&id) else { return };
        self.sources.remove(&channel.registration.key());
        let _ = self.poller.watch(&mut channel.registration, &channel.socket, Readiness::default());
        self.stop_waiting(channel.task, channel.has_unconfirmed_stores, channel.end);
    }

    /// The forwarder has no more to say about the task, so the stores that it has not confirmed count as lost.
    fn stop_waiting(&mut self, task: TaskId, has_lost_stores: bool, end: Option<WaitResult>) {
        let Some(task) = self.tasks.get_mut(&task) else { return };
        task.has_lost_stores |= has_lost_stores;
        end.iter().for_each(|end| self.handle_wait_result(end));
    }

    /// Answers the forwarder where the output has been written, and closes the channels of tasks that are gone.
    pub(in crate::init) fn answer_flushes(&mut self) {
        let mut gone = Vec::new();
        for (id, channel) in &mut self.moves.flushes {
            let Some(task) = self.tasks.get_mut(&channel.task) else {
                gone.extend((!self.moves.arrivals.contains_key(id)).then_some(*id));
                continue;
            };
            let is_written = |mark: &StreamOffset| {
                let output = task.output_of(mark).and_then(|endpoint| endpoint.output.as_ref());
                output.is_none_or(|output| output.acknowledged() >= mark.offset)
            };
            if channel.awaited.take_if(|marks| marks.iter().all(is_written)).is_some() {
                channel.send(FLUSHED);
            }
        }
        gone.into_iter().for_each(|id| self.close_flush_channel(id));
    }

    /// True if the task's end must wait for its relays. It is then handled again.
    pub(in crate::init) fn defers_end(&mut self, task: TaskId, end: &WaitResult) -> bool {
        let mut channels = self.moves.flushes.values_mut();
        let Some(channel) = channels.find(|channel| channel.task == task && !channel.has_asked) else {
            return false;
        };
        channel.has_asked = true;
        channel.end = Some(*end);
        // What the forwarder has sent is read first. The end of the channel then stands for the answer.
        if !channel.send(if end.status & 0x7f == 0 { EXITED } else { KILLED }) {
            let _ = channel.socket.shutdown(Shutdown::Read);
        }
        true
    }
}
