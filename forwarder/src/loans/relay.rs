//! Copies between a lent stream and the local pipe or socket that stands for it.

use super::stream::StreamEnd;
use super::stream_state::CHUNK_BYTES;
use super::wire::{Call, CallKind, CallResult};
use super::{Sequencer, errno_of};
use base::limits::shrinkable;
use futures_util::future::BoxFuture;
use pm::loans::LoanKind;
use rustix::event::{PollFd, PollFlags, Timespec, epoll, poll};
use rustix::io::{Errno, Result};
use rustix::net::{AddressFamily, Shutdown, shutdown, sockopt};
use rustix::pipe::PIPE_BUF;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::Duration;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::sync::watch;

const BATCH_BYTES: usize = 256 << 10;

/// The lent stream, as a relay reaches it. The simulation has its own network.
pub trait RemoteStream: Send + Sync {
    fn call(&self, call: Call) -> BoxFuture<'_, Result<CallResult>>;
}

pub struct LoanRelay {
    hold: Arc<dyn RemoteStream>,
    kind: LoanKind,
    /// For a stream to a child: what is flushed before each write, and before the end.
    behind: Option<Arc<Sequencer>>,
    end: StreamEnd,
    /// An epoll with the process's end, which it does not keep open. It tells a close from a shutdown.
    process_end: OwnedFd,
    /// An epoll that reports only the hang-up of `end`.
    hang_up: AsyncFd<Arc<OwnedFd>>,
    pub start: u64,
    delivered: AtomicU64,
    /// The bytes read from the process, and those of them that the host has written: `u64::MAX` once no more can follow.
    taken: AtomicU64,
    sent: watch::Sender<u64>,
    has_sent_all: AtomicBool,
}

pub fn is_readable(fd: impl AsFd) -> bool {
    poll(&mut [PollFd::new(&fd, PollFlags::IN)], Some(&Timespec::default())) != Ok(0)
}

fn watch(fd: impl AsFd, events: epoll::EventFlags) -> Result<OwnedFd> {
    let watcher = epoll::create(epoll::CreateFlags::CLOEXEC)?;
    epoll::add(&watcher, fd, epoll::EventData::new_u64(0), events).map(|()| watcher)
}

impl LoanRelay {
    pub fn new(
        hold: Arc<dyn RemoteStream>,
        kind: LoanKind,
        offset: u64,
        [own, theirs]: [&OwnedFd; 2],
        behind: Option<Arc<Sequencer>>,
    ) -> Result<Arc<LoanRelay>> {
        let (end, is_input) = (StreamEnd::new(own)?, kind == LoanKind::Input);
        Ok(Arc::new(LoanRelay {
            hold,
            kind,
            behind,
            process_end: watch(theirs, epoll::EventFlags::OUT)?,
            hang_up: crate::sys::register(watch(&end.fd, epoll::EventFlags::HUP)?).map_err(errno_of)?,
            end,
            start: offset,
            delivered: offset.into(),
            taken: 0.into(),
            sent: watch::Sender::new(if is_input { u64::MAX } else { 0 }),
            has_sent_all: is_input.into(),
        }))
    }

    /// Ends when the host has written what the process has written so far, or never will.
    pub fn flush(&self) -> impl Future<Output = ()> + Send + use<> {
        let written = self.taken.load(Relaxed) + rustix::io::ioctl_fionread(&self.end.fd).unwrap_or(0);
        let mut sent = self.sent.subscribe();
        async move { _ = sent.wait_for(|sent| *sent >= written).await }
    }

    /// As [`LoanRelay::flush`], but also ends if the stream is full, because its reader may wait for the process's end first.
    /// Output to a child can be held back by another stream, and the child is not told of that end.
    pub async fn flush_unless_full(self: Arc<Self>) {
        let mut flush = std::pin::pin!(self.flush());
        let probe_interval = shrinkable(Duration::from_secs(1), Duration::from_millis(1));
        while tokio::time::timeout(probe_interval, &mut flush).await.is_err()
            && self.behind.is_none()
            && self.hold.call(Call::of(CallKind::Probe, 0)).await.is_ok_and(|room| room.number == 1)
        {}
    }

    /// The offset after the last delivered byte. EAGAIN until the host has written all that the process has.
    pub fn position(&self) -> Result<u64> {
        let is_sending = *self.sent.borrow() != self.taken.load(Relaxed);
        let is_busy = !self.has_sent_all.load(Relaxed) && (is_sending || is_readable(&self.end.fd));
        if is_busy { Err(Errno::AGAIN) } else { Ok(self.delivered.load(Relaxed)) }
    }

    pub async fn run(self: Arc<Self>) {
        match self.kind {
            LoanKind::Input => tokio::select! {
                biased;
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
            let _ = self.hang_up.readable().await;
            Ok::<(), Errno>(())
        };
        tokio::pin!(receive, send);
        tokio::select! {
            biased;
            received = &mut receive => if received.is_ok() {
                let _ = send.await;
            },
            // What the peer wrote before it stopped reading must still arrive.
            sent = &mut send => if sent.is_err() {
                tokio::select! {
                    biased;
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
        let result = loop {
            let batch = self.await_batch().await;
            let length = batch.data.len() as u64;
            let offset = self.taken.fetch_add(length, Relaxed);
            if let Some(sequencer) = &self.behind {
                sequencer.flush().await;
            }
            if length == 0 {
                break Ok(());
            }
            match self.hold.call(Call { number: offset, ..batch }).await {
                Ok(_) => self.sent.send_replace(offset + length),
                Err(errno) => break Err(errno),
            };
        };
        self.sent.send_replace(u64::MAX);
        result
    }

    /// Empty at the end of the process's output.
    async fn await_batch(&self) -> Call {
        self.end.when(Interest::READABLE, || self.next_batch()).await.unwrap_or_default()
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
        if sockopt::socket_domain(&self.end.fd) == Ok(AddressFamily::UNIX) {
            let _ = shutdown(&self.end.fd, Shutdown::Read);
        }
        self.has_sent_all.store(true, Relaxed);
        while !self.await_batch().await.data.is_empty() {}
        let _ = self.hang_up.readable().await;
    }
}
