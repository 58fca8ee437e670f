//! A test client of a node's lock manager, with the same connection as libdlm's programs have.

use crate::Cluster;
use dlm::client::Connection;
use dlm::client::wire::{Completion, Convert, Lock, NoticeKind, Open, Operation, Unlock};
use dlm::server::OPEN_SPACE;
use dlm::{Flags, Mode};
use std::collections::VecDeque;

#[doc(hidden)]
pub use crate::compat::lock_client::*;

/// A connection to a lock manager. Dropping it releases its locks.
pub struct LockClient {
    connection: Connection,
    /// Notifications that were received but not consumed yet.
    pending: VecDeque<NoticeKind>,
}

impl LockClient {
    /// Connects to a node and opens the default lockspace.
    pub fn open(cluster: &Cluster, node: u32) -> LockClient {
        LockClient::try_open(cluster, node).expect("the node's lock manager answers")
    }

    /// As `open`; `None` if the node's lock manager does not respond.
    pub fn try_open(cluster: &Cluster, node: u32) -> Option<LockClient> {
        LockClient::enter(cluster, node, Open { name: OPEN_SPACE.into(), ..Open::default() })
    }

    /// Connects and creates the lockspace `space`.
    pub fn make(cluster: &Cluster, node: u32, space: &str, mode: u32) -> LockClient {
        let open = Open { name: space.into(), create: true, exclusive: true, mode, ..Open::default() };
        LockClient::enter(cluster, node, open).expect("the lockspace is not there yet")
    }

    fn enter(cluster: &Cluster, node: u32, open: Open) -> Option<LockClient> {
        let socket = cluster.node_dir(node).join("run/dlm.sock");
        let mut connection = Connection::connect(&socket).ok()?;
        let tag = connection.calls.next_tag();
        connection.calls.call(tag, Operation::Open(open)).ok()?;
        Some(LockClient { connection, pending: VecDeque::new() })
    }

    fn call(&mut self, what: Operation) -> u64 {
        let tag = self.connection.calls.next_tag();
        self.connection.calls.call(tag, what).unwrap();
        tag
    }

    /// Requests a lock without waiting, and returns the request's tag.
    pub fn ask(&mut self, name: &str, mode: Mode, flags: Flags) -> u64 {
        let (name, mode) = (name.into(), mode as u32);
        self.call(Operation::Lock(Lock { name, mode, flags: flags.0, ..Lock::default() }))
    }

    /// Requests a lock and waits for the completion.
    pub fn lock(&mut self, name: &str, mode: Mode, flags: Flags) -> Completion {
        let tag = self.ask(name, mode, flags);
        self.end_of(tag)
    }

    /// As `lock`; `None` if the lock manager disconnects.
    pub fn try_lock(&mut self, name: &str, mode: Mode) -> Option<Completion> {
        let (name, mode) = (name.into(), mode as u32);
        self.try_call(Operation::Lock(Lock { name, mode, ..Lock::default() }))
    }

    /// As `unlock`; `None` if the lock manager disconnects.
    pub fn try_unlock(&mut self, lkid: u32) -> Option<Completion> {
        self.try_call(Operation::Unlock(Unlock { lkid, ..Unlock::default() }))
    }

    fn try_call(&mut self, what: Operation) -> Option<Completion> {
        let tag = self.connection.calls.next_tag();
        self.connection.calls.call(tag, what).ok()?;
        loop {
            match self.connection.notices.wait().ok()??.told {
                Some(NoticeKind::Completion(end)) if end.tag == tag => return Some(end),
                Some(_) | None => {}
            }
        }
    }

    /// Converts a lock to another mode, passing the value block.
    pub fn convert(&mut self, lkid: u32, mode: Mode, value: &[u8]) -> Completion {
        let mut block = value.to_vec();
        block.resize(32, 0);
        let (mode, flags) = (mode as u32, Flags::VALBLK.0);
        let tag = self.call(Operation::Convert(Convert { lkid, mode, flags, value: block, timeout_ms: 0 }));
        self.end_of(tag)
    }

    /// Releases a lock.
    pub fn unlock(&mut self, lkid: u32) -> Completion {
        let tag = self.call(Operation::Unlock(Unlock { lkid, ..Unlock::default() }));
        self.end_of(tag)
    }

    /// Waits for the completion of request `tag`.
    pub fn end_of(&mut self, tag: u64) -> Completion {
        let is_it = |told: &NoticeKind| match told {
            NoticeKind::Completion(end) if end.tag == tag => Some(end.clone()),
            _ => None,
        };
        self.receive(is_it)
    }

    /// True if no completion for `tag` has arrived yet.
    pub fn waits(&mut self, tag: u64) -> bool {
        while let Ok(Some(notice)) = self.connection.notices.poll() {
            self.pending.extend(notice.told);
        }
        !self.pending.iter().any(|told| matches!(told, NoticeKind::Completion(end) if end.tag == tag))
    }

    /// Waits for a blocking notification, and returns the id of the lock that blocks another request.
    pub fn blocking(&mut self) -> u32 {
        self.receive(|told| match told {
            NoticeKind::Blocking(blocking) => Some(blocking.lkid),
            NoticeKind::Completion(_) => None,
        })
    }

    fn receive<T>(&mut self, is_it: impl Fn(&NoticeKind) -> Option<T>) -> T {
        if let Some(at) = self.pending.iter().position(|told| is_it(told).is_some()) {
            return self.pending.remove(at).as_ref().and_then(is_it).unwrap();
        }
        loop {
            let notice = self.connection.notices.wait().unwrap().expect("the lock manager is gone");
            // After a reconnect the server sends an empty notice, as a wake-up.
            let Some(told) = notice.told else { continue };
            match is_it(&told) {
                Some(it) => return it,
                None => self.pending.push_back(told),
            }
        }
    }

    /// Waits until the lock manager disconnects, and returns true.
    pub fn is_gone(&mut self) -> bool {
        loop {
            match self.connection.notices.wait() {
                Ok(Some(_)) => {}
                Ok(None) | Err(_) => return true,
            }
        }
    }
}
