//! `ssid`'s access to the node view's IPC namespace.

use super::arguments::SHM_STAT_ANY;
use super::caller::{Caller, namespace_of};
use super::kernel;
use super::wire::{Get, Kind, SystemCall};
use crate::sys::{errno, random};
use base::NodeId;
use forwarder::NodeView;
use forwarder::extension::Credentials;
use parking_lot::Mutex;
use pm::system_v::{SEGMENT_MARK, first_id, host_of};
use rustix::io::{Errno, Result};
use std::cell::OnceCell;
use std::ffi::CString;
use std::io;
use tokio::task::JoinHandle;

/// The bits of an id below its sequence number.
pub const INDEX_BITS: u32 = 15;
const NEXT_SEGMENT_ID: &str = "/proc/sys/kernel/shm_next_id";

thread_local! {
    static ENTERED: OnceCell<Result<()>> = const { OnceCell::new() };
}

/// Proves that the thread is in the namespace.
#[derive(Clone, Copy)]
pub struct Inside(());

pub struct Namespace {
    pub node: NodeId,
    view: NodeView,
    identity: Option<CString>,
    /// Only its pool of blocking threads is used, which is empty when idle.
    threads: &'static tokio::runtime::Runtime,
    own: Credentials,
    /// Counts creations from a random start, so that an id does not come back soon, even after a restart.
    serial: Mutex<u16>,
}

impl Namespace {
    pub fn new(node: NodeId, view: NodeView, threads_max: usize) -> io::Result<Namespace> {
        let mut builder = tokio::runtime::Builder::new_current_thread();
        let threads =
            Box::leak(Box::new(builder.max_blocking_threads(threads_max).thread_name("ssi-sysv").build()?));
        let own = Caller::of(std::process::id()).ok_or(Errno::SRCH)?.credentials;
        let (identity, serial) = (namespace_of(view.0, "ipc"), Mutex::new(random()? as u16));
        Ok(Namespace { node, view, identity, threads, own, serial })
    }

    pub fn spawn<T: Send + 'static>(
        &self,
        work: impl FnOnce(Result<Inside>) -> T + Send + 'static,
    ) -> JoinHandle<T> {
        let view = self.view;
        self.threads.spawn_blocking(move || {
            work(ENTERED.with(|entered| *entered.get_or_init(|| kernel::enter(view))).map(Inside))
        })
    }

    pub fn contains(&self, caller: &Caller) -> bool {
        self.identity.is_some() && caller.namespace("ipc") == self.identity
    }

    /// An object that was created without a trap may have any id.
    pub fn has(&self, _: Inside, kind: Kind, id: i32) -> bool {
        kernel::execute(&SystemCall::control(kind, id, libc::IPC_STAT)) != Err(Errno::INVAL)
    }

    /// Makes the call for its caller. A new object's id names this node, if the kernel lets us choose it.
    pub fn get(&self, inside: Inside, get: &Get) -> Result<i32> {
        let mut serial = self.serial.lock();
        let next_id = format!("/proc/sys/kernel/{}_next_id", name(get.kind()));
        // A program such as CRIU may have chosen the id itself.
        let is_chosen = || std::fs::read(&next_id).is_ok_and(|id| id != b"-1\n");
        if let Some(first) = first_id(self.node).filter(|_| get.may_create() && !is_chosen()) {
            // The kernel takes the first free index from this one on.
            let id = next_id_from(first, &mut serial);
            if let Err(error) = std::fs::write(&next_id, id.to_string()) {
                static WARNED: std::sync::Once = std::sync::Once::new();
                WARNED.call_once(|| {
                    tracing::warn!("cannot choose System V ids, so they are node-local: {error}")
                });
            }
        }
        self.as_caller(inside, &get.caller, || kernel::get(get))
    }

    pub fn free_segment_id(&self, _: Inside) -> Result<i32> {
        let start =
            next_id_from(first_id(self.node).ok_or(Errno::NOSPC)?, &mut self.serial.lock()).cast_signed();
        let is_free =
            |id: &i32| kernel::execute(&SystemCall::control(Kind::Memory, *id, SHM_STAT_ANY)).is_err();
        (start | SEGMENT_MARK..=start | ((1 << INDEX_BITS) - 1)).find(is_free).ok_or(Errno::NOSPC)
    }

    /// The new segment has another id if a program has created one at the same moment.
    pub fn create_anchor(&self, inside: Inside, get: &Get, id: i32) -> Result<i32> {
        std::fs::write(NEXT_SEGMENT_ID, id.to_string()).map_err(|error| {
            tracing::warn!("cannot choose the id of a cluster-wide segment: {error}");
            Errno::NOSPC
        })?;
        self.as_caller(inside, &get.caller, || kernel::get(get))
            .inspect_err(|_| _ = std::fs::write(NEXT_SEGMENT_ID, "0"))
    }

    pub fn as_caller<T>(
        &self,
        _: Inside,
        caller: &Credentials,
        work: impl FnOnce() -> Result<T>,
    ) -> Result<T> {
        crate::sys::as_user(caller, &self.own, work)
    }

    pub fn list(&self, _: Inside, kind: Kind) -> Result<Vec<i32>> {
        let table = std::fs::read_to_string(format!("/proc/sysvipc/{}", name(kind))).map_err(errno)?;
        Ok(table.lines().filter_map(|row| row.split_ascii_whitespace().nth(1)?.parse().ok()).collect())
    }

    pub fn is_reachable(&self, kind: Kind, id: i32) -> bool {
        host_of(id) == Some(self.node) && (kind != Kind::Memory || id & SEGMENT_MARK != 0)
    }
}

impl Get {
    pub fn may_create(&self) -> bool {
        self.key == libc::IPC_PRIVATE || self.flags & libc::IPC_CREAT != 0
    }
}

fn next_id_from(first: u32, serial: &mut u16) -> u32 {
    *serial = serial.wrapping_add(1);
    let [sequence, index] = serial.to_le_bytes().map(u32::from);
    first | sequence << INDEX_BITS | index
}

pub fn name(kind: Kind) -> &'static str {
    match kind {
        Kind::Queue => "msg",
        Kind::Semaphores => "sem",
        Kind::Memory => "shm",
    }
}
