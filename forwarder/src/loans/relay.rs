//! Copies between a lent stream and the local pipe or socket that stands for it.

use super::Hold;
use super::history::CHUNK_BYTES;
use super::stream::StreamEnd;
use super::wire::{Call, CallKind};
use pm::loans::{LoanKind, ObjectId};
use rustix::event::{PollFd, PollFlags, Timespec, epoll, poll};
use rustix::io::{Errno, Result};
use rustix::net::{Shutdown, shutdown, sockopt};
use rustix::pipe::PIPE_BUF;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::Duration;
use tokio::io::Interest;

const BATCH_BYTES: usize = 256 << 10;
/// TCP does not report a close that follows a shutdown.
const CLOSE_POLL_INTERVAL: Duration = Duration::from_millis(250);

pub struct Relay {
    hold: Arc<Hold>,
    end: StreamEnd,
    /// An epoll with the process's end, which it does not keep open. It tells a close from a shutdown.
    process_end: OwnedFd,
    pub start: u64,
    delivered: AtomicU64,
    is_sending: AtomicBool,
    has_sent_all: AtomicBool,
}

pub fn is_readable(fd: impl AsFd) -> bool {
    poll(&mut [PollFd::new(&fd, PollFlags::IN)], Some(&Timespec::default())) != Ok(0)
}

impl Relay {
    pub(super) fn new(hold: Arc<Hold>, offset: u64, own: &OwnedFd, theirs: &OwnedFd) -> Result<Arc<Relay>> {
        let process_end = epoll::create(epoll::CreateFlags::CLOEXEC)?;
        epoll::add(&process_end, theirs, epoll::EventData::new_u64(0), epoll::EventFlags::OUT)?;
        hold.stands_for(ObjectId::of(theirs)?);
        let relay = Arc::new(Relay {
            end: StreamEnd::new(own)?,
            process_end,
            start: offset,
            delivered: offset.into(),
            is_sending: false.into(),
            has_sent_all: (hold.loan.kind() == LoanKind::Input).into(),
            hold,
        });
        *relay.hold.relay.lock() = Arc::downgrade(&relay);
        Ok(relay)
    }

    /// The offset after the last delivered byte. EAGAIN until the host has written all that the process has.
    pub fn position(&self) -> Result<u64> {
        let is_busy =
            !self.has_sent_all.load(Relaxed) && (self.is_sending.load(Relaxed) || is_readable(&self.end.fd));
        if is_busy { Err(Errno::AGAIN) } else { Ok(self.delivered.load(Relaxed)) }
    }

    pub async fn run(self: Arc<Self>) {
        match self.hold.loan.kind() {
            LoanKind::Input => tokio::select! {
                _ = self.receive() => {}
                _ = self.end.fd.ready(Interest::ERROR) => {}
            },
            LoanKind::Socket => self.run_both_ways().await,
            _ => _ = self.send().await,
        }
    }

    async fn run_both_ways(&self) {
        let receive = async {
            let result = self.receive().await;
            // A broken connection must not look like one that has ended in order.
            let _ = match result {
                Ok(()) => shutdown(&self.end.fd, Shutdown::Write),
                Err(_) => sockopt::set_socket_linger(&self.end.fd, Some(Duration::ZERO)),
            };
            result
        };
        let send = async {
            self.send().await?;
            // The close of a process that has moved on must not reach the peer.
            if is_readable(&self.process_end) {
                let _ = self.hold.call(Call::of(CallKind::Shutdown, 0)).await;
            }
            self.has_sent_all.store(true, Relaxed);
            while is_readable(&self.process_end) {
                tokio::time::sleep(CLOSE_POLL_INTERVAL).await;
            }
            Ok::<(), Errno>(())
        };
        tokio::pin!(receive, send);
        tokio::select! {
            received = &mut receive => if received.is_ok() {
                let _ = send.await;
            },
            // What the peer wrote before it stopped reading must still arrive.
            sent = &mut send => if sent.is_err() {
                tokio::select! {
                    _ = receive => {}
                    () = self.discard() => {}
                }
            },
        }
    }

    /// Ends at the end of the stream, or when the process no longer reads.
    async fn receive(&self) -> Result<()> {
        loop {
            let data = self.hold.call(Call::of(CallKind::Read, self.delivered.load(Relaxed))).await?.data;
            if data.is_empty() {
                return Ok(());
            }
            let mut rest = &data[..];
            while !rest.is_empty() {
                let Ok(length) = self.end.when(Interest::WRITABLE, || self.end.write(rest)).await else {
                    return Ok(());
                };
                self.delivered.fetch_add(length as u64, Relaxed);
                rest = &rest[length..];
            }
        }
    }

    async fn send(&self) -> Result<()> {
        let mut sent = 0;
        loop {
            let batch = self.end.when(Interest::READABLE, || self.next_batch()).await.unwrap_or_default();
            self.is_sending.store(true, Relaxed);
            let length = batch.data.len() as u64;
            if length == 0 {
                return Ok(());
            }
            self.hold.call(Call { number: sent, ..batch }).await?;
            self.is_sending.store(false, Relaxed);
            sent += length;
        }
    }

    /// The process's pipe is in packet mode, so each read has one write, which then stays atomic on the host.
    fn next_batch(&self) -> Result<Call> {
        let (mut data, mut ends, mut buffer) = (Vec::new(), Vec::new(), vec![0; CHUNK_BYTES]);
        let mut length = self.end.read(&mut buffer)?;
        while length > 0 {
            if data.len() + length > ends.last().map_or(0, |end| *end as usize) + PIPE_BUF {
                ends.push(data.len() as u32);
            }
            data.extend_from_slice(&buffer[..length]);
            let has_room = data.len() < BATCH_BYTES && !self.end.is_socket;
            length = if has_room { self.end.read(&mut buffer).unwrap_or(0) } else { 0 };
        }
        ends.push(data.len() as u32);
        Ok(Call { data: data.into(), ends, ..Call::of(CallKind::Write, 0) })
    }

    /// Refuses or drops what the process writes, until it closes its end.
    async fn discard(&self) {
        let _ = shutdown(&self.end.fd, Shutdown::Read);
        self.has_sent_all.store(true, Relaxed);
        while self.next_batch().is_ok_and(|batch| !batch.data.is_empty()) || is_readable(&self.process_end) {
            tokio::time::sleep(CLOSE_POLL_INTERVAL).await;
        }
    }
}
