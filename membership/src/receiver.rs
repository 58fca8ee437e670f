//! The heartbeat receiver thread (`ssi-heartbeat`). It drains the socket and reports the heartbeats and the time to the core, at
//! least once per [`Timings::tick`](crate::Timings), and decides nothing. After a small batch it sleeps for half a tick, so that
//! the core is not woken for each datagram.

use crate::Error;
use crate::clock;
use crate::core::Event;
use crate::heartbeat::{HEARTBEAT_BYTES, Heartbeat};
use crate::heartbeat_sources::HeartbeatSources;
use crate::ping::{self, PROBE_BYTES};
use crate::runtime::{Inbox, Input};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::TrySendError;
use std::sync::{Arc, PoisonError};
use std::time::SystemTime;

/// The requested size of the socket buffer; the kernel doubles it.
const BUFFER_BYTES: usize = 256 << 10;
/// The minimum bytes that the kernel charges to the socket buffer for a datagram.
const DATAGRAM_COST_MIN: usize = 512;
/// The maximum datagrams read per report: as many as the buffer can hold. So everything that arrived before the read began is in
/// the batch, even while a flood keeps the socket from ever being empty.
const BATCH_MAX: usize = 2 * BUFFER_BYTES / DATAGRAM_COST_MIN;
/// After a batch larger than this the thread does not sleep, so that the buffer cannot overflow.
const SLEEP_BATCH_MAX: usize = BATCH_MAX / 8;

/// The state of the receiver thread.
pub(crate) struct HeartbeatReceiver {
    pub(crate) sources: Arc<HeartbeatSources>,
    pub(crate) inbox: Inbox,
    pub(crate) stopping: Arc<AtomicBool>,
    pub(crate) on_thread_start: fn(),
}

impl HeartbeatReceiver {
    /// Starts the thread. It ends within a tick after `stopping` is set.
    pub(crate) fn start(self) -> io::Result<()> {
        self.sources.socket.set_nonblocking(true)?;
        rustix::net::sockopt::set_socket_recv_buffer_size(&self.sources.socket, BUFFER_BYTES)?;
        std::thread::Builder::new().name("ssi-heartbeat".into()).spawn(move || self.run())?;
        Ok(())
    }

    fn run(self) {
        raise_thread_priority();
        (self.on_thread_start)();
        let mut heartbeats = Vec::new();
        while !self.stopping.load(Ordering::Relaxed) {
            let tick = *self.sources.tick.lock().unwrap_or_else(PoisonError::into_inner);
            let timeout = Timespec { tv_sec: 0, tv_nsec: i64::from(tick.subsec_nanos()) };
            let mut waiting = [PollFd::new(&self.sources.socket, PollFlags::IN)];
            // An interrupted wait is treated like a timeout: the socket is read in any case.
            let _ = poll(&mut waiting, Some(&timeout));
            // Take the time before reading, so that datagrams that arrive during a later preemption do not count as missing.
            let at = clock::now();
            let read = self.drain(&mut heartbeats);
            let heard = Event::Heard { beats: std::mem::take(&mut heartbeats), at };
            let told = self.inbox.try_send(Input::Event(heard));
            // The core's inbox is full, so report these heartbeats with the next batch.
            if let Err(TrySendError::Full(Input::Event(Event::Heard { beats: unheard, .. }))) = told {
                heartbeats = unheard;
            }
            heartbeats.truncate(BATCH_MAX);
            if (1..=SLEEP_BATCH_MAX).contains(&read) {
                std::thread::park_timeout(tick / 2);
            }
        }
    }

    /// Reads the pending datagrams, and returns their number, including invalid ones.
    fn drain(&self, heartbeats: &mut Vec<Heartbeat>) -> usize {
        // One spare byte, to detect an oversized datagram.
        let mut datagram = [0; HEARTBEAT_BYTES + 1];
        for read in 0..BATCH_MAX {
            match self.sources.socket.recv_from(&mut datagram) {
                Ok((PROBE_BYTES, from)) => {
                    if let Some(reply) = ping::reply(&datagram[..PROBE_BYTES], SystemTime::now) {
                        let _ = self.sources.socket.send_to(&reply, from);
                    }
                }
                Ok((length, from)) => match self.decode(&datagram[..length]) {
                    Ok(heartbeat) => {
                        self.sources.note(&heartbeat, from);
                        heartbeats.push(heartbeat);
                    }
                    // Any host can send datagrams, so log invalid ones only at debug level.
                    Err(error) => tracing::debug!("{error}"),
                },
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return read,
                // A pending ICMP error from an earlier send; keep reading.
                Err(_) => {}
            }
        }
        BATCH_MAX
    }
}

impl HeartbeatReceiver {
    /// During a rekey, a heartbeat may be signed with either key.
    fn decode(&self, datagram: &[u8]) -> Result<Heartbeat, Error> {
        let keys = self.sources.keys.lock().unwrap_or_else(PoisonError::into_inner);
        let mut outcome = Err(Error::Heartbeat("there is no key"));
        for key in keys.iter() {
            outcome = Heartbeat::decode(datagram, key, &self.sources.cluster);
            if outcome.is_ok() {
                break;
            }
        }
        outcome
    }
}

/// Sets this thread to nice -10, if permitted.
pub(crate) fn raise_thread_priority() {
    let _ = rustix::process::setpriority_process(Some(rustix::thread::gettid()), -10);
}
