//! Joins the protocol in `hosting` to the kernel's requests, the metadata and the other nodes.

use super::hosting::{FifoState, Hosting};
use super::synthetic::DIRECTORY_ID;
use super::system_call::SystemCall;
use crate::model::{Attr, EntryName, Error};
use crate::mount::{MountState, RequestTask};
use crate::rpc::{MetadataCall, SetHost};
use base::NodeId;
use fuse::EntryOut;
use prost::Message;
use rustix::io::Errno;
use service::numbers::FIFO_HANDOVERS;
use std::sync::{Arc, Weak};
use std::time::Duration;

/// The asker's directory is locked meanwhile. After this time it uses the FIFO where it is.
const CALL_TIMEOUT: Duration = Duration::from_secs(2);
/// Dropping a name waits for lookups in its directory, and one of those may be waiting for the asker.
const INVALIDATION_TIMEOUT: Duration = Duration::from_millis(300);

#[derive(Clone, PartialEq, Message)]
struct Handover {
    #[prost(uint64, tag = "1")]
    ino: u64,
    #[prost(message, required, tag = "2")]
    name: EntryName,
}

struct HandoverService(Weak<MountState>);

pub(in crate::mount) fn serve_handovers(mount: &Arc<MountState>) {
    mount.client.peers.transport.serve(FIFO_HANDOVERS, Arc::new(HandoverService(Arc::downgrade(mount))));
}

impl fabric::Service for HandoverService {
    fn handle(self: Arc<Self>, from: fabric::Peer, message: fabric::Message) -> fabric::Reply {
        fabric::Reply::later(async move {
            if let Some((mount, request)) = self.0.upgrade().zip(Handover::decode(message.head).ok()) {
                // A task of its own keeps the mutex even if the call is cancelled.
                let _ = service::task::spawn(async move {
                    mount.hand_over(request.ino, request.name, from.node.0).await
                })
                .await;
            }
            fabric::Message::default()
        })
    }
}

impl Hosting for MountState {
    fn fifos(&self) -> &FifoState {
        &self.fifos
    }

    fn node(&self) -> u32 {
        self.client.peers.local().0
    }

    fn is_alive(&self, node: u32) -> bool {
        self.client.peers.is_alive(NodeId(node))
    }

    fn kernel_has(&self, ino: u64) -> bool {
        self.client
            .cache()
            .is_none_or(|cache| cache.notifier().invalidate_attributes(ino) != Err(Errno::NOENT))
    }

    async fn drop_names(&self, ino: u64, name: EntryName) {
        let Some(notifier) = self.client.cache().map(|cache| cache.notifier().clone()) else { return };
        let drop_names = service::task::spawn_blocking(move || {
            let _ = notifier.invalidate_name(DIRECTORY_ID, ino.to_string().as_bytes());
            let _ = notifier.invalidate_name(name.parent, &name.name);
        });
        let _ = tokio::time::timeout(INVALIDATION_TIMEOUT, drop_names).await;
    }

    async fn stored_host(&self, ino: u64) -> Result<u32, Error> {
        Ok(self.client.getattr(ino).await?.rdev)
    }

    async fn set_host(&self, set: SetHost) {
        if let Err(error) = self.client.call(MetadataCall::SetHost(set)).await {
            tracing::debug!(%error, "a FIFO keeps its host");
        }
    }

    async fn ask(&self, host: u32, ino: u64, name: &EntryName) {
        let head = Handover { ino, name: name.clone() }.encode_to_vec().into();
        let (message, priority) = (fabric::Message { head, ..Default::default() }, fabric::Priority::Meta);
        let _ = self
            .client
            .peers
            .transport
            .call(NodeId(host), FIFO_HANDOVERS, priority, message, CALL_TIMEOUT)
            .await;
    }
}

impl RequestTask {
    /// The reply to a FIFO's lookup. The opener of one that is in use on another node gets a symbolic link to a relay.
    pub(in crate::mount) async fn fifo_entry(&self, name: &EntryName, attr: Attr) -> Result<EntryOut, Error> {
        let call = self.system_call().await;
        if !call.is_open() {
            return Ok(self.entry(name, &attr));
        }
        let host = self.mount.host_at_lookup(self.header.pid, attr.ino, name).await?;
        if self.is_remote(host) && call == SystemCall::Open {
            return Ok(self.link_entry(attr.ino));
        }
        Ok(self.entry(name, &Attr { rdev: host, ..attr }))
    }

    /// Keeps an opener that has reached the inode of another node's FIFO from opening it in this kernel.
    pub(super) async fn check_host(&self, attr: &Attr) -> Result<(), Error> {
        match self.mount.host_at_check(self.header.pid, attr.ino).await {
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
