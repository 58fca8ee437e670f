//! Registered memory, and the access of other nodes to it.

use crate::rpc::RemoteBuffer;
use base::NodeId;
use fabric::region::Memory;
use fabric::{Endpoint, Peer, Region, Rights, Role, Span};
use std::ops::Range;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::sync::{Arc, LazyLock, mpsc};

/// Smaller payloads always travel inside the RPC.
pub const ONE_SIDED_BYTES_MIN: usize = 16 << 10;
/// The same limit without an RDMA device, where a one-sided transfer costs both CPUs another round trip.
pub const EMULATED_BYTES_MIN: usize = 128 << 10;
/// What object servers may do with the data of a write.
pub const PAYLOAD_RIGHTS: Rights = Rights { read: true, write: false };
/// What they may do with the buffer of a read.
pub const TARGET_RIGHTS: Rights = Rights { read: false, write: true };

/// A registered memory region that is safe to drop anywhere. A plain `Region` is not: the fabric drops sent messages
/// while it holds the lock that unregistering takes.
pub struct RegisteredRegion(Option<Region>);

impl RegisteredRegion {
    pub fn new(endpoint: &Endpoint, memory: Arc<Memory>) -> Option<RegisteredRegion> {
        endpoint.register_memory(memory).ok().map(|region| RegisteredRegion(Some(region)))
    }

    pub fn region(&self) -> &Region {
        self.0.as_ref().expect("taken only on drop")
    }
}

impl Drop for RegisteredRegion {
    fn drop(&mut self) {
        static UNREGISTER: LazyLock<mpsc::Sender<Option<Region>>> = LazyLock::new(|| {
            let (sender, regions) = mpsc::channel();
            let _ = std::thread::Builder::new()
                .name("ssi-unregister".into())
                .spawn(|| regions.into_iter().for_each(drop));
            sender
        });
        if let Err(unsent) = UNREGISTER.send(self.0.take()) {
            std::mem::forget(unsent);
        }
    }
}

/// Where some bytes begin in registered memory.
#[derive(Clone)]
pub struct RegisteredPlace {
    pub memory: Arc<RegisteredRegion>,
    pub offset: usize,
}

impl RegisteredPlace {
    pub fn span(&self, range: Range<usize>) -> Option<Span> {
        self.memory.region().part(self.offset + range.start, range.len())
    }

    pub fn skipping(&self, bytes: usize) -> RegisteredPlace {
        RegisteredPlace { memory: self.memory.clone(), offset: self.offset + bytes }
    }
}

/// A guard during whose life servers may access a client's buffer. If an RPC went unanswered its transfer may still be
/// running, so the remote keys are revoked before the buffer is reused. Otherwise they stay valid, because registering
/// is slow.
#[derive(Default)]
pub struct RemoteAccessGuard<'a> {
    memory: Option<&'a RegisteredPlace>,
    rights: Rights,
    unanswered: AtomicU32,
}

impl<'a> RemoteAccessGuard<'a> {
    pub(super) fn new(memory: Option<&'a RegisteredPlace>, rights: Rights) -> RemoteAccessGuard<'a> {
        RemoteAccessGuard { memory, rights, unanswered: AtomicU32::new(0) }
    }

    pub(super) fn span(&self, range: Range<usize>) -> Option<Span> {
        self.memory?.span(range)
    }

    /// How the server on `node` reaches `range`; `None` if those bytes should travel inside the RPC.
    pub fn grant(&self, node: NodeId, range: Range<usize>) -> Option<RemoteBuffer> {
        let RegisteredPlace { memory, offset } =
            self.memory.filter(|_| range.len() >= ONE_SIDED_BYTES_MIN)?;
        let key = memory.region().grant(Peer { node, role: Role::Data }, self.rights).ok()?;
        let pays = key.devices.iter().any(Option::is_some) || range.len() >= EMULATED_BYTES_MIN;
        pays.then(|| RemoteBuffer {
            key: key.encode().to_vec(),
            offset: (offset + range.start) as u64,
            length: range.len() as u32,
        })
    }

    pub fn request_sent(&self) {
        self.unanswered.fetch_add(1, Relaxed);
    }

    pub fn transfer_ended(&self) {
        self.unanswered.fetch_sub(1, Relaxed);
    }
}

impl Drop for RemoteAccessGuard<'_> {
    fn drop(&mut self) {
        if let Some(RegisteredPlace { memory, .. }) = self.memory.filter(|_| *self.unanswered.get_mut() > 0) {
            memory.region().revoke();
        }
    }
}
