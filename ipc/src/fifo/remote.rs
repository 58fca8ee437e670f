//! An open FIFO of another node.

use crate::peer::{Event, Handle, LOST};
use crate::relays::Relays;
use crate::wire::{FifoIo, OpenFifo, Operation, Reply};
use base::NodeId;
use bytes::Bytes;
use forwarder::extension::CallEnd;
use rustix::event::PollFlags;
use rustix::io::{Errno, Result};
use std::sync::{Arc, OnceLock};
use tokio::sync::Notify;

/// How often an open follows a FIFO that has moved.
const MOVES_MAX: usize = 16;
const DIRECTIONS: [PollFlags; 2] = [PollFlags::IN, PollFlags::OUT];

pub struct RemoteFifo {
    handle: Handle,
    closed: Event,
    /// Once the file is polled: for each of [`DIRECTIONS`], asks for one wake-up when the pipe is ready.
    watchers: OnceLock<[Arc<Notify>; 2]>,
}

fn waits(flags: u32) -> bool {
    flags.cast_signed() & libc::O_NONBLOCK == 0
}

impl RemoteFifo {
    /// Dropping it closes the handle.
    pub fn new(handle: Handle) -> RemoteFifo {
        RemoteFifo { handle, closed: Event::default(), watchers: OnceLock::new() }
    }

    /// ESTALE makes the kernel start over, and so gives a FIFO whose host is gone a new one.
    pub async fn open(
        relays: &Relays,
        mut host: NodeId,
        open: OpenFifo,
        cancelled: &Event,
    ) -> Result<RemoteFifo> {
        let stale = |errno| if errno == LOST { Errno::STALE } else { errno };
        for _ in 0..MOVES_MAX {
            let handle = relays.new_handle(host).await.map_err(stale)?;
            let fifo = RemoteFifo::new(handle);
            let reply =
                fifo.handle.call_until(Operation::OpenFifo(open.clone()), Bytes::new(), cancelled).await;
            match NodeId(reply.map_err(stale)?.value as u32) {
                actual if actual == host => return Ok(fifo),
                actual => host = actual,
            }
        }
        Err(Errno::STALE)
    }

    /// Reads or writes, after the calls that a signal has cancelled, since their callers may have exited already.
    async fn transfer(&self, operation: Operation, data: Bytes, cancelled: &Event) -> Result<Reply> {
        let abandoned = &self.handle.peer.abandoned;
        cancelled.unless(abandoned.ended(&())).await.ok_or(Errno::INTR)?;
        let mut call = std::pin::pin!(self.handle.call_until(operation, data, cancelled));
        if let Some(reply) = cancelled.unless(&mut call).await {
            return reply;
        }
        let (end, _running) = CallEnd::begin();
        abandoned.add((), end);
        call.await
    }

    pub async fn read(&self, wanted: u32, flags: u32, cancelled: &Event) -> Result<Bytes> {
        let read = Operation::Read(FifoIo { waits: waits(flags), wanted });
        let reply = self.transfer(read, Bytes::new(), cancelled).await;
        // An edge-triggered poller does not ask again until it is woken.
        if !reply.as_ref().is_ok_and(|reply| reply.data.is_empty()) {
            self.watch(PollFlags::IN);
        }
        Ok(reply?.data)
    }

    pub async fn write(&self, data: Bytes, flags: u32, cancelled: &Event) -> Result<u32> {
        let write = Operation::Write(FifoIo { waits: waits(flags), wanted: 0 });
        let reply = self.transfer(write, data, cancelled).await;
        self.watch(PollFlags::OUT);
        Ok(reply?.value as u32)
    }

    pub async fn poll(&self, wanted: u32, wake: impl Fn() + Clone + Send + Sync + 'static) -> u32 {
        self.watchers.get_or_init(|| DIRECTIONS.map(|direction| self.start_watcher(direction, wake.clone())));
        let reply = self.handle.call(Operation::Poll(FifoIo { waits: false, wanted }), Bytes::new()).await;
        let ended = PollFlags::ERR | PollFlags::HUP;
        let ready = reply.map_or(ended, |reply| PollFlags::from_bits_truncate(reply.value as u16));
        if !ready.intersects(ended) {
            let wanted = PollFlags::from_bits_truncate(wanted as u16) & (PollFlags::IN | PollFlags::OUT);
            self.watch(if wanted.is_empty() { PollFlags::IN } else { wanted - ready });
        }
        ready.bits().into()
    }

    fn watch(&self, directions: PollFlags) {
        let watchers = self.watchers.get().into_iter().flatten().zip(DIRECTIONS);
        watchers.filter(|(_, own)| directions.contains(*own)).for_each(|(watcher, _)| watcher.notify_one());
    }

    fn start_watcher(&self, direction: PollFlags, wake: impl Fn() + Send + Sync + 'static) -> Arc<Notify> {
        let (handle, asked) = (self.handle.clone(), Arc::new(Notify::new()));
        let (watcher, wait) = (asked.clone(), FifoIo { waits: true, wanted: direction.bits().into() });
        self.handle.spawn::<()>(self.closed.clone(), async move {
            loop {
                asked.notified().await;
                let _ = handle.call(Operation::Poll(wait), Bytes::new()).await;
                wake();
            }
        });
        watcher
    }
}

impl Drop for RemoteFifo {
    fn drop(&mut self) {
        self.closed.set();
        service::task::spawn(self.handle.clone().close());
    }
}
