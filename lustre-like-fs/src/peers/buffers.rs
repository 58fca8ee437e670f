//! Pooled, registered memory for payloads. Object servers move a payload by one-sided reads and writes; checksums and
//! file I/O work on it in place.
#![allow(unsafe_code)]

use crate::model::BLOCK;
use crate::rpc::{RemoteBuffer, TRANSFER_BYTES_MAX};
use base::NodeId;
use bytes::Bytes;
use fabric::region::Memory;
use fabric::{Endpoint, Peer, Region, RemoteKey, Rights, Role};
use parking_lot::Mutex;
use std::ops::{Deref, DerefMut, Range};
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering::Relaxed};
use std::sync::{Arc, LazyLock, mpsc};
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Smaller payloads always travel inside the RPC.
pub const ONE_SIDED_BYTES_MIN: usize = 16 << 10;
/// The same limit without an RDMA device, where a one-sided transfer costs both CPUs another round trip.
const EMULATED_BYTES_MIN: usize = 128 << 10;
/// The largest transfer, rounded out to whole blocks.
const BUFFER_BYTES: usize = TRANSFER_BYTES_MAX + BLOCK as usize;
/// Where a buffer starts in its region. AMD processors copy ten times slower to a page offset just above the source's, and
/// malloc(3) puts a program's large buffers at 16.
const BUFFER_OFFSET: usize = 2_048;
/// After this timeout of a one-sided transfer, the payload is sent inside the RPC instead.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(15);

/// What object servers may do with the data of a write.
const PAYLOAD_RIGHTS: Rights = Rights { read: true, write: false };

/// A registered memory region that is safe to drop anywhere. A plain `Region` is not: the fabric drops sent messages while
/// it holds the lock that unregistering takes.
pub struct RegisteredRegion(Option<Region>);

impl RegisteredRegion {
    fn new(endpoint: &Endpoint, memory: Arc<Memory>) -> Option<RegisteredRegion> {
        endpoint.register_memory(memory).ok().map(|region| RegisteredRegion(Some(region)))
    }

    fn region(&self) -> &Region {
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

/// A bounded set of buffers, registered on first use if there is a fabric.
#[derive(Clone)]
pub struct Pool {
    endpoint: Option<Endpoint>,
    idle: Arc<Mutex<Vec<Arc<RegisteredRegion>>>>,
    permits: Arc<Semaphore>,
    has_pulled: Arc<AtomicBool>,
}

impl Pool {
    pub fn new(endpoint: Option<Endpoint>, buffers: usize) -> Pool {
        Pool {
            endpoint,
            idle: Arc::default(),
            permits: Arc::new(Semaphore::new(buffers)),
            has_pulled: Arc::default(),
        }
    }

    /// Waits for a free buffer, which still holds the bytes of its last use.
    pub async fn take(&self) -> Buffer {
        let permit = self.permits.clone().acquire_owned().await.expect("never closed");
        self.buffer(permit).unwrap_or_else(|| Buffer::heap(BUFFER_BYTES))
    }

    /// A buffer, if one is free now.
    pub fn try_take(&self) -> Option<Buffer> {
        self.buffer(self.permits.clone().try_acquire_owned().ok()?)
    }

    /// Fetches a client's payload into a buffer. The first call has all buffers registered with the RDMA devices, if
    /// there are any. Otherwise each new peak of concurrent writes would wait for another registration.
    pub async fn pull(&self, endpoint: &Endpoint, from: &RemoteBuffer) -> Option<WritePayload> {
        let buffer = self.take().await;
        if !self.has_pulled.swap(true, Relaxed) && buffer.register_ahead() {
            let pool = self.clone();
            // All are held at once, because a returned buffer would be the next to be taken.
            let all = move || {
                Vec::from_iter(std::iter::from_fn(|| pool.try_take()).take_while(Buffer::register_ahead))
            };
            drop(tokio::task::spawn_blocking(all));
        }
        buffer.pull(endpoint, from).await
    }

    /// A payload that other servers can fetch by a one-sided read, if it is large and a buffer is free.
    pub fn share(&self, bytes: Bytes) -> WritePayload {
        let buffer = (ONE_SIDED_BYTES_MIN..=BUFFER_BYTES).contains(&bytes.len()).then(|| self.try_take());
        let Some(Buffer::Pooled(pooled)) = buffer.flatten() else { return bytes.into() };
        let (memory, mut buffer) = (pooled.memory.clone(), Buffer::Pooled(pooled));
        buffer[..bytes.len()].copy_from_slice(&bytes);
        WritePayload {
            bytes: Bytes::from_owner(buffer).slice(..bytes.len()),
            memory: Some((memory, BUFFER_OFFSET as u64)),
        }
    }

    fn buffer(&self, permit: OwnedSemaphorePermit) -> Option<Buffer> {
        let reused = self.idle.lock().pop();
        let memory = reused.or_else(|| {
            RegisteredRegion::new(self.endpoint.as_ref()?, Memory::new(BUFFER_OFFSET + BUFFER_BYTES).ok()?)
                .map(Arc::new)
        })?;
        Some(Buffer::Pooled(PooledBuffer {
            memory,
            idle: self.idle.clone(),
            reusable: true,
            _permit: permit,
        }))
    }
}

/// Memory with one owner and an address that stays when the value moves.
pub enum Buffer {
    Heap(Vec<u8>),
    Pooled(PooledBuffer),
}

pub struct PooledBuffer {
    memory: Arc<RegisteredRegion>,
    idle: Arc<Mutex<Vec<Arc<RegisteredRegion>>>>,
    /// False while the fabric may still write into it.
    reusable: bool,
    _permit: OwnedSemaphorePermit,
}

impl PooledBuffer {
    fn address(&self) -> *mut u8 {
        self.memory.region().span().address().wrapping_add(BUFFER_OFFSET)
    }
}

impl Drop for PooledBuffer {
    fn drop(&mut self) {
        if self.reusable {
            self.idle.lock().push(self.memory.clone());
        }
    }
}

impl Buffer {
    pub fn heap(length: usize) -> Buffer {
        Buffer::Heap(vec![0; length])
    }

    /// Lets object servers write into the buffer until the result is dropped.
    pub fn expose(&mut self) -> RemoteAccessGuard<'_> {
        let memory = match self {
            Buffer::Heap(_) => None,
            Buffer::Pooled(pooled) => Some((&*pooled.memory, BUFFER_OFFSET as u64)),
        };
        RemoteAccessGuard {
            memory,
            rights: Rights { read: false, write: true },
            unanswered: AtomicU32::new(0),
        }
    }

    fn register_ahead(&self) -> bool {
        matches!(self, Buffer::Pooled(pooled) if pooled.memory.region().register_ahead(None))
    }

    /// Fetches a client's payload by a one-sided read.
    async fn pull(mut self, endpoint: &Endpoint, from: &RemoteBuffer) -> Option<WritePayload> {
        let Buffer::Pooled(pooled) = &mut self else { return None };
        let (memory, length) = (pooled.memory.clone(), from.length as usize);
        let (key, span) = (key_of(from)?, memory.region().part(BUFFER_OFFSET, length)?);
        pooled.reusable = false;
        succeeded(endpoint.read(&key, from.offset, &[span], TRANSFER_TIMEOUT).await)?;
        pooled.reusable = true;
        Some(WritePayload {
            bytes: Bytes::from_owner(self).slice(..length),
            memory: Some((memory, BUFFER_OFFSET as u64)),
        })
    }

    /// Places `range` of this buffer in a client's memory by a one-sided write.
    pub async fn push(&self, endpoint: &Endpoint, range: Range<usize>, to: &RemoteBuffer) -> Option<()> {
        let Buffer::Pooled(pooled) = self else { return None };
        let span = pooled.memory.region().part(BUFFER_OFFSET + range.start, range.len())?;
        succeeded(endpoint.write(&key_of(to)?, to.offset, &[span], TRANSFER_TIMEOUT).await)
    }
}

fn key_of(buffer: &RemoteBuffer) -> Option<RemoteKey> {
    RemoteKey::decode(buffer.key[..].try_into().ok()?).ok()
}

fn succeeded(transfer: Result<(), fabric::Error>) -> Option<()> {
    transfer.inspect_err(|error| tracing::debug!(%error, "a one-sided transfer failed")).ok()
}

impl Deref for Buffer {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        match self {
            Buffer::Heap(bytes) => bytes,
            // SAFETY: the mapping contains these bytes and lives as long as `self`. Others write to it only in `pull`, which
            // consumes the buffer, and during a `RemoteAccessGuard`, which borrows it mutably.
            Buffer::Pooled(pooled) => unsafe { std::slice::from_raw_parts(pooled.address(), BUFFER_BYTES) },
        }
    }
}

impl DerefMut for Buffer {
    fn deref_mut(&mut self) -> &mut [u8] {
        match self {
            Buffer::Heap(bytes) => bytes,
            // SAFETY: as in `deref`, and a pool gives its memory to one `Buffer` at a time.
            Buffer::Pooled(pooled) => unsafe {
                std::slice::from_raw_parts_mut(pooled.address(), BUFFER_BYTES)
            },
        }
    }
}

impl AsRef<[u8]> for Buffer {
    fn as_ref(&self) -> &[u8] {
        self
    }
}

/// Data to be written, and its offset in registered memory if it lies there.
pub struct WritePayload {
    pub bytes: Bytes,
    memory: Option<(Arc<RegisteredRegion>, u64)>,
}

/// A journal slot's region, and whether this call has registered it with an RDMA device.
fn register_slot(endpoint: &Endpoint, slot: &fuse::Slot) -> (Option<Arc<RegisteredRegion>>, bool) {
    let mut is_exposed = false;
    let region = slot.attachment(|file, offset, length| {
        let memory = Memory::in_file(file.try_clone_to_owned().ok()?, offset, length).ok()?;
        let region = RegisteredRegion::new(endpoint, memory)?;
        is_exposed = region.region().register_ahead(Some(PAYLOAD_RIGHTS));
        Some(region)
    });
    (region, is_exposed)
}

impl WritePayload {
    /// The data of the FUSE WRITE in `slot`. The slot is registered on its first use. With RDMA, the other slots
    /// that the journal keeps are registered then too, for the reason given at [`Pool::pull`].
    pub fn in_slot(endpoint: Option<&Endpoint>, slot: &fuse::Slot, bytes: Bytes) -> WritePayload {
        let Some(endpoint) = endpoint.filter(|_| bytes.len() >= ONE_SIDED_BYTES_MIN) else {
            return bytes.into();
        };
        let (registered, is_exposed) = register_slot(endpoint, slot);
        if is_exposed {
            let endpoint = endpoint.clone();
            slot.prepare_idle_slots(move |idle| {
                let region = register_slot(&endpoint, idle).0;
                region.is_some_and(|region| region.region().register_ahead(Some(PAYLOAD_RIGHTS)))
            });
        }
        let offset = (slot.as_ref().len() - bytes.len()) as u64;
        WritePayload { bytes, memory: registered.map(|memory| (memory, offset)) }
    }

    pub fn is_registered(&self) -> bool {
        self.memory.is_some()
    }

    /// Lets object servers read the payload until the result is dropped.
    pub fn expose(&self) -> RemoteAccessGuard<'_> {
        let memory = self.memory.as_ref().map(|(memory, offset)| (&**memory, *offset));
        RemoteAccessGuard { memory, rights: PAYLOAD_RIGHTS, unanswered: AtomicU32::new(0) }
    }
}

impl From<Bytes> for WritePayload {
    fn from(bytes: Bytes) -> WritePayload {
        WritePayload { bytes, memory: None }
    }
}

/// A guard during whose life servers may access a client's buffer. If an RPC went unanswered its transfer may still be running, so
/// the remote keys are revoked before the buffer is reused. Otherwise they stay valid, because registering is slow.
#[derive(Default)]
pub struct RemoteAccessGuard<'a> {
    memory: Option<(&'a RegisteredRegion, u64)>,
    rights: Rights,
    unanswered: AtomicU32,
}

impl RemoteAccessGuard<'_> {
    /// How the server on `node` reaches `range`; `None` if those bytes should travel inside the RPC.
    pub fn grant(&self, node: NodeId, range: Range<usize>) -> Option<RemoteBuffer> {
        let (memory, offset) = self.memory.filter(|_| range.len() >= ONE_SIDED_BYTES_MIN)?;
        let key = memory.region().grant(Peer { node, role: Role::Data }, self.rights).ok()?;
        let pays = key.devices.iter().any(Option::is_some) || range.len() >= EMULATED_BYTES_MIN;
        pays.then(|| RemoteBuffer {
            key: key.encode().to_vec(),
            offset: offset + range.start as u64,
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
        if let Some((memory, _)) = self.memory.filter(|_| *self.unanswered.get_mut() > 0) {
            memory.region().revoke();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_pool_is_bounded_and_an_unanswered_request_loses_its_key() {
        let local = Peer { node: NodeId(1), role: Role::Data };
        let config = fabric::Config::new(
            local,
            ([127, 0, 0, 1], 0).into(),
            fabric::ClusterKey::from_bytes([7; 32]),
            "test",
        );
        let endpoint = Endpoint::bind(config).await.unwrap();
        let pool = Pool::new(Some(endpoint.clone()), 2);
        let (mut client, mut server) = (pool.take().await, pool.take().await);
        assert!(pool.try_take().is_none());
        let exposure = client.expose();
        let remote = exposure.grant(local.node, 0..TRANSFER_BYTES_MAX).unwrap();
        exposure.request_sent();
        server[0] = 1;
        assert!(server.push(&endpoint, 0..1, &remote).await.is_some());
        drop(exposure);
        server[0] = 2;
        assert!(server.push(&endpoint, 0..1, &remote).await.is_none());
        assert_eq!(client[0], 1);
    }
}
