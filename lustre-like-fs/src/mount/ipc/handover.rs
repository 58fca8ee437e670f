//! A FIFO that nobody has open moves to the node that opens it next, so that use within one node stays in its kernel.
//!
//! Invariant: a FIFO is open only on its host. A host gives it up under the FIFO's mutex, and only if its kernel lacks the inode.
//! An opener holds the inode, and then has the host checked under that mutex.

use super::synthetic::DIRECTORY_ID;
use super::system_call::SystemCall;
use crate::error::Error;
use crate::mount::{MountState, RequestTask};
use crate::rpc::{MetadataCall, SetHost};
use crate::wire::{Attr, EntryName};
use base::NodeId;
use fuse::EntryOut;
use parking_lot::Mutex;
use prost::Message;
use rustix::io::Errno;
use service::numbers::FIFO_HANDOVERS;
use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

const MUTEXES: usize = 32;
/// The asker's directory is locked meanwhile. After this time it uses the FIFO where it is.
const CALL_TIMEOUT: Duration = Duration::from_secs(2);
/// Dropping a name waits for lookups in its directory, and one of those may be waiting for the asker.
const INVALIDATION_TIMEOUT: Duration = Duration::from_millis(300);
/// The longest time from an opener's lookup to its permission check.
const OPENING_TIME: Duration = Duration::from_secs(5);

#[derive(Default)]
pub struct FifoState {
    mutexes: [tokio::sync::Mutex<()>; MUTEXES],
    /// The FIFO that each thread is about to open. It stays here meanwhile, because the kernel starts an open over only once.
    opening: Mutex<HashMap<u32, (u64, Instant)>>,
}

impl FifoState {
    fn mutex(&self, ino: u64) -> &tokio::sync::Mutex<()> {
        &self.mutexes[ino as usize % MUTEXES]
    }

    fn is_being_opened(&self, ino: u64) -> bool {
        let mut opening = self.opening.lock();
        opening.retain(|_, (_, since)| since.elapsed() < OPENING_TIME);
        opening.values().any(|(opened, _)| *opened == ino)
    }
}

#[derive(Clone, PartialEq, Message)]
struct Handover {
    #[prost(uint64, tag = "1")]
    ino: u64,
    #[prost(message, required, tag = "2")]
    name: EntryName,
}

struct HandoverService(Weak<MountState>);

pub(in crate::mount) fn serve_handovers(mount: &Arc<MountState>) {
    mount.client.peers.endpoint().serve(FIFO_HANDOVERS, Arc::new(HandoverService(Arc::downgrade(mount))));
}

impl fabric::Service for HandoverService {
    fn handle(self: Arc<Self>, from: fabric::Peer, message: fabric::Message) -> fabric::Reply {
        fabric::Reply::later(async move {
            if let Some((mount, request)) = self.0.upgrade().zip(Handover::decode(message.head).ok()) {
                // A task of its own keeps the mutex even if the call is cancelled.
                let _ = tokio::spawn(async move { mount.hand_over(request, from.node).await }).await;
            }
            fabric::Message::default()
        })
    }
}

impl MountState {
    /// The FIFO's host, once no hand-over from this node is under way.
    pub(super) async fn host(&self, ino: u64) -> Result<u32, Error> {
        let _settled = self.fifos.mutex(ino).lock().await;
        Ok(self.client.getattr(ino).await?.rdev)
    }

    async fn hand_over(&self, Handover { ino, name }: Handover, to: NodeId) {
        let Some(notifier) = self.client.cache().map(|cache| cache.notifier().clone()) else { return };
        let kernel_has_it = || notifier.invalidate_attributes(ino) != Err(Errno::NOENT);
        if kernel_has_it() {
            let notifier = notifier.clone();
            let drop_names = tokio::task::spawn_blocking(move || {
                let _ = notifier.invalidate_name(DIRECTORY_ID, ino.to_string().as_bytes());
                let _ = notifier.invalidate_name(name.parent, &name.name);
            });
            let _ = tokio::time::timeout(INVALIDATION_TIMEOUT, drop_names).await;
        }
        let _moving = self.fifos.mutex(ino).lock().await;
        if !self.fifos.is_being_opened(ino) && !kernel_has_it() {
            self.set_host(SetHost { ino, from: self.client.peers.local().0, to: to.0 }).await;
        }
    }

    async fn set_host(&self, set: SetHost) {
        if let Err(error) = self.client.call(MetadataCall::SetHost(set)).await {
            tracing::debug!(%error, "a FIFO keeps its host");
        }
    }

    /// Tries to become the FIFO's host, and returns the host.
    async fn claim(&self, ino: u64, name: &EntryName) -> Result<u32, Error> {
        let (peers, host) = (&self.client.peers, NodeId(self.host(ino).await?));
        if host == peers.local() {
            return Ok(host.0);
        }
        if peers.is_alive(host) {
            let head = Handover { ino, name: name.clone() }.encode_to_vec().into();
            let (message, priority) =
                (fabric::Message { head, ..Default::default() }, fabric::Priority::Meta);
            let _ = peers.transport.call(host, FIFO_HANDOVERS, priority, message, CALL_TIMEOUT).await;
        } else {
            self.set_host(SetHost { ino, from: host.0, to: peers.local().0 }).await;
        }
        self.host(ino).await
    }
}

impl RequestTask {
    /// The reply to a FIFO's lookup. The opener of one that is in use on another node gets a symbolic link to a relay.
    pub(in crate::mount) async fn fifo_entry(&self, name: &EntryName, attr: Attr) -> Result<EntryOut, Error> {
        let call = self.system_call().await;
        if !call.is_open() {
            return Ok(self.entry(name, &attr));
        }
        self.mount.fifos.opening.lock().insert(self.header.pid, (attr.ino, Instant::now()));
        let host = self.mount.claim(attr.ino, name).await?;
        if self.is_remote(host) && call == SystemCall::Open {
            self.mount.fifos.opening.lock().remove(&self.header.pid);
            return Ok(self.link_entry(attr.ino));
        }
        Ok(self.entry(name, &Attr { rdev: host, ..attr }))
    }

    /// Keeps an opener that has reached the inode of another node's FIFO from opening it in this kernel.
    pub(super) async fn check_host(&self, attr: &Attr) -> Result<(), Error> {
        self.mount.fifos.opening.lock().remove(&self.header.pid);
        match self.mount.host(attr.ino).await {
            Ok(host) if self.is_remote(host) && self.system_call().await.is_open() => {}
            Ok(_) | Err(Error::Errno(Errno::NOENT)) => return Ok(()),
            Err(error) => return Err(error),
        }
        let host = self.mount.claim(attr.ino, &EntryName::default()).await?;
        let Some(relays) = self.mount.processes.relays().filter(|_| self.is_remote(host)) else {
            return Ok(());
        };
        let redirected = relays.redirect_open(&Attr { rdev: host, ..*attr }, self.header.pid).await;
        // After ESTALE the kernel looks the path up again, which helps a traced opener.
        Err(redirected.map_or(Errno::STALE, |()| super::REDIRECTED).into())
    }
}
