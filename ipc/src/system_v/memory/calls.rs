//! In the caller's `ssid`: `shmat`, `shmdt` and `shmctl`.

use super::status::Status;
use crate::client::RelayClient;
use crate::system_v::caller::Caller;
use crate::system_v::directory::Directory;
use crate::system_v::owners;
use crate::system_v::wire::{Extent, Function, Map, Query, SystemCall, Unmap};
use crate::wire::Task;
use pm::daemon::TrappedCall;
use pm::sys::notify::Response;
use pm::system_v::host_of;
use rustix::fs::OFlags;
use rustix::io::{Errno, Result};
use std::sync::Arc;
use std::time::Duration;

/// Nothing reports that the last user of a removed segment has exited.
const SWEEP_INTERVAL: Duration = Duration::from_secs(5);

/// Frees this node's removed segments once they are unused. It rests while there are none.
pub async fn sweep_periodically(directory: Arc<Directory>) {
    loop {
        tokio::time::sleep(SWEEP_INTERVAL).await;
        let removed =
            directory.inside(|own, inside| Ok(own.segments.removed(inside))).await.unwrap_or_default();
        if removed.is_empty() {
            directory.segments.removal.notified().await;
        } else if let Ok(attached) = directory.attached().await {
            for id in removed.into_iter().filter(|id| !attached.contains(id)) {
                let _ = directory.inside(move |own, inside| own.segments.destroy(inside, id)).await;
            }
        }
    }
}

pub struct SegmentCalls<'a> {
    pub directory: &'a Arc<Directory>,
    pub relays: &'a RelayClient,
    pub runtime: &'a tokio::runtime::Handle,
    pub trap: &'a TrappedCall,
    pub caller: &'a Caller,
}

impl SegmentCalls<'_> {
    /// `shmat` or `shmctl`, with its pointer argument.
    pub fn run(&self, call: SystemCall, pointer: u64) -> Result<Response> {
        let is_attach = call.function() == Function::Shmat;
        match if is_attach { self.attach(call, pointer) } else { self.control(call, pointer) } {
            Err(Errno::NOENT) => Ok(Response::Continue),
            result => result,
        }
    }

    fn attach(&self, call: SystemCall, address: u64) -> Result<Response> {
        let mut map = Map::new(self.caller.thread, address, call.command)?;
        let access = if call.command & libc::SHM_RDONLY == 0 { OFlags::RDWR } else { OFlags::RDONLY };
        let (id, status) = self.on_host(call)?;
        if status.is_removed() && self.count_attachments(id, &status, 0)? == 0 {
            return Err(Errno::INVAL);
        }
        map.extent.bytes = status.bytes();
        self.directory.attachments.announce().map_err(|_| Errno::NOMEM)?;
        let file = self.directory.segments.files.open(id, access);
        let file = file.map_err(|errno| if errno == Errno::NOENT { Errno::IDRM } else { errno })?;
        self.inject(Task::Map(map)).map(|()| Response::Descriptor(file))
    }

    /// It works without the host too.
    pub fn detach(&self, id: i32, extents: Vec<Extent>) -> Result<Response> {
        let leaving = extents.len();
        self.inject(Task::Unmap(Unmap { thread: self.caller.thread, extents }))?;
        let call = SystemCall { function: Function::Shmdt.into(), id, ..SystemCall::default() };
        if let Some((_, status)) = self.on_host(call).ok().filter(|(_, status)| status.is_removed()) {
            let _ = self.count_attachments(id, &status, leaving);
        }
        Ok(Response::Value(0))
    }

    fn control(&self, mut call: SystemCall, buffer: u64) -> Result<Response> {
        let (input, output) = call.buffer_bytes()?;
        call.input = self.caller.read(buffer, input).ok();
        owners::from_caller(self.caller, &mut call)?;
        let (id, mut status) = self.on_host(call.clone())?;
        if status.is_removed() || output != 0 {
            match self.count_attachments(id, &status, 0)? {
                0 if status.is_removed() && call.command != libc::IPC_RMID => return Err(Errno::INVAL),
                count => status.set_attachments(count as u64),
            }
        }
        if output != 0 && self.trap.is_waiting() {
            self.caller.write(buffer, owners::to_caller(self.caller, &call, status.0.to_vec()))?;
        }
        Ok(Response::Value(if call.takes_segment_index() { id.into() } else { 0 }))
    }

    fn inject(&self, task: Task) -> Result<()> {
        if self.trap.is_waiting() { self.relays.order_blocking(task) } else { Err(Errno::SRCH) }
    }

    fn on_host(&self, call: SystemCall) -> Result<(i32, Status)> {
        let call = SystemCall { caller: self.caller.credentials.clone(), pid: self.caller.pid, ..call };
        if !self.trap.is_waiting() {
            return Err(Errno::SRCH);
        }
        let (ids, status) = self.ask_host(call.id, Query { segment: Some(call), ..Query::default() })?;
        Ok((*ids.first().ok_or(Errno::IDRM)?, Status::new(&status)?))
    }

    /// Counts on all nodes, without the `leaving` ones. Destroys a removed segment that has none.
    fn count_attachments(&self, id: i32, status: &Status, leaving: usize) -> Result<usize> {
        let attached = self.runtime.block_on(self.directory.attached())?;
        let count = attached.into_iter().filter(|other| *other == id).count().saturating_sub(leaving);
        if count == 0 && status.is_removed() {
            self.ask_host(id, Query { destroy: Some(id), ..Query::default() })?;
        }
        Ok(count)
    }

    fn ask_host(&self, id: i32, query: Query) -> Result<(Vec<i32>, bytes::Bytes)> {
        let host = host_of(id).unwrap_or(self.directory.namespace.node);
        self.runtime.block_on(self.directory.ask(host, &query)).map(|found| (found.ids, found.status))
    }
}
