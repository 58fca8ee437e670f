//! Takes one request to whichever node serves its inode.

use super::Mount;
use super::effect::Effect;
use super::inodes::RemoteInode;
use crate::abandoned::CallEnd;
use crate::peers::{Link, Lost, RETRY_DELAY, Scope};
use crate::wire::{Handle, Invalidation, Reply, Request};
use base::NodeId;
use bytes::Bytes;
use fabric::Priority;
use fuse::abi::opcode;
use fuse::{Errno, Header, abi};
use parking_lot::Mutex;
use std::sync::Arc;
use tokio::sync::watch;
use zerocopy::FromBytes;

/// Longer requests go with the bulk data.
const SMALL_BYTES_MAX: usize = 16 << 10;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CallerState {
    Waiting,
    Signalled,
    /// It was killed, and the kernel has its answer.
    Gone,
}

pub struct Call {
    pub mount: Arc<Mount>,
    pub header: Header,
    pub inode: RemoteInode,
    pub message: Bytes,
    pub caller: watch::Sender<CallerState>,
    /// An inode that the call has changed, and the caches of it.
    pub outdated: Mutex<Option<(Handle, Vec<Invalidation>)>>,
    /// The file that the call has opened at the owner.
    pub opened: Mutex<Option<u64>>,
    /// The end of the call's latest request that changes something, and the second inode of a rename or link.
    change: Mutex<Option<(CallEnd, Option<Handle>)>>,
}

impl Call {
    pub fn new(mount: Arc<Mount>, header: Header, inode: RemoteInode, message: Bytes) -> Call {
        let (outdated, opened, change) = Default::default();
        Call {
            mount,
            header,
            inode,
            message,
            outdated,
            opened,
            change,
            caller: watch::Sender::new(CallerState::Waiting),
        }
    }

    /// A call about the same inode, for which nobody waits.
    pub fn follow_up(&self, message: Bytes) -> Call {
        Call::new(self.mount.clone(), self.header, self.inode.clone(), message)
    }

    pub fn is_device(&self) -> bool {
        self.inode.node.is_some()
    }

    pub fn is_abandoned(&self) -> bool {
        *self.caller.borrow() == CallerState::Gone
    }

    /// Notes that the caller is being killed. Returns when it may exit without its change overtaking later ones.
    pub async fn abandon(&self) {
        self.caller.send_replace(CallerState::Gone);
        let Some((change, other)) = self.change.lock().take() else { return };
        if self.mount.lender.is_none() {
            let inodes = other.iter().chain([&self.inode.handle]).map(|handle| self.scope_of(handle));
            for scope in inodes.chain([Scope::Tree(self.mount.tree)]) {
                self.mount.peers.abandoned.add(scope, change.clone());
            }
        } else if !matches!(self.operation().0, opcode::SETLK | opcode::SETLKW | opcode::FLUSH) {
            // The successors on a loan's host use its disk directly, so only the delay of this exit holds them back.
            change.wait().await;
        }
    }

    fn scope_of(&self, inode: &Handle) -> Scope {
        Scope::Inode(self.mount.tree, self.inode.node, inode.clone())
    }

    /// The opcode and the arguments.
    fn operation(&self) -> (u32, &[u8]) {
        let Ok((header, arguments)) = abi::InHeader::read_from_prefix(&self.message) else { return (0, &[]) };
        (header.opcode, arguments)
    }

    /// False if the request does no harm when it is late.
    fn is_change(&self, effect: Effect) -> bool {
        match self.operation() {
            (opcode::FSYNC | opcode::FSYNCDIR | opcode::GETXATTR | opcode::OPENDIR, _) => false,
            (opcode::OPEN, arguments) if !self.is_device() => {
                i32::read_from_prefix(arguments).is_ok_and(|(flags, _)| flags & libc::O_TRUNC != 0)
            }
            _ => effect != Effect::None,
        }
    }

    /// The change lasts until the result is dropped.
    fn begin_change(&self, request: &Request) -> impl Send + use<> {
        let has_other = matches!(self.operation().0, opcode::RENAME | opcode::RENAME2 | opcode::LINK);
        let (end, running) = CallEnd::begin();
        *self.change.lock() = Some((end, has_other.then(|| request.other.clone())));
        running
    }

    /// The owner, and whether another node would take over.
    fn owner(&self) -> Result<(NodeId, bool), Errno> {
        let map = self.mount.peers.map.borrow();
        let routed = || map.route(self.mount.tree).map(|route| (NodeId(route.owner), route.has_standby));
        let host = self.mount.lender.as_ref().map(|lender| lender.host);
        self.inode.node.or(host).map(|node| (node, false)).or_else(routed).ok_or(Errno::IO)
    }

    pub async fn send(&self, effect: Effect, mut request: Request) -> Result<Reply, Errno> {
        let Mount { peers, tree, in_flight, .. } = &*self.mount;
        (request.tree, request.inode) = (tree.0, self.inode.handle.clone());
        if let Some(lender) = &self.mount.lender {
            (request.is_lent, request.mount) = (true, lender.device);
            // A child may wait for this change. The kernel's writeback has no pid, and no place in the process's order.
            let is_change = effect == Effect::CleanUp || effect != Effect::None && self.header.pid != 0;
            if is_change && lender.sequencer.has_children() {
                lender.sequencer.flush().await;
            }
        }
        let changing = self.is_change(effect).then(|| self.begin_change(&request));
        let is_tree_wide = changing.is_some() && !self.is_device();
        let scope = if is_tree_wide { Scope::Tree(*tree) } else { self.scope_of(&self.inode.handle) };
        peers.abandoned.ended(&scope).await;
        loop {
            let flying = in_flight.read().await;
            let (owner, has_standby) = self.owner()?;
            let mut link = peers.link(owner, true).await;
            match &link {
                None if !has_standby => return Err(Errno::IO),
                Some(silent) if effect.needs_ping(has_standby, silent.heard.lock().elapsed()) => {
                    let is_there = peers.ping(silent, *tree).await;
                    link = link.filter(|_| is_there);
                }
                _ => {}
            }
            if self.is_abandoned() && effect != Effect::CleanUp {
                return Err(Errno::INTR);
            }
            if let Some(link) = link {
                request.number = if effect == Effect::None { 0 } else { peers.next_number() };
                if let Some(result) = effect.conclude(self.deliver(&link, &mut request).await) {
                    if let Some(reply) = result.as_ref().ok().filter(|reply| !reply.outdated.is_empty()) {
                        *self.outdated.lock() = Some((reply.inode.clone(), reply.outdated.clone()));
                    }
                    return result;
                }
            }
            drop(flying);
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    async fn deliver(&self, link: &Link, request: &mut Request) -> Result<Reply, Lost> {
        let peers = &self.mount.peers;
        let priority = if self.message.len() > SMALL_BYTES_MAX { Priority::Data } else { Priority::Meta };
        if self.is_device() && request.number != 0 {
            let mut caller = self.caller.subscribe();
            tokio::select! {
                result = peers.deliver(link, request, &self.message, priority) => return result,
                () = async { _ = caller.wait_for(|state| *state != CallerState::Waiting).await } => {}
            }
            request.is_interrupted = true;
        }
        let carriage = peers.carriage(self.exported_bytes().unwrap_or(0), priority);
        peers.deliver(link, request, &self.message, carriage).await
    }

    /// The size of a read or write of an exported file.
    fn exported_bytes(&self) -> Option<usize> {
        match self.operation() {
            _ if self.is_device() || self.mount.lender.is_some() => None,
            (opcode::READ, arguments) => Some(abi::ReadIn::read_from_prefix(arguments).ok()?.0.size as usize),
            (opcode::WRITE, arguments) => Some(arguments.len()),
            _ => None,
        }
    }
}
