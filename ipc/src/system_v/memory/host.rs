//! In the host's `ssid`: its segments' anchors, files and records.
//!
//! Invariant: a segment's record is created before its file and anchor, and removed after them. So a sweep finds what a crash leaves.

use super::files::{DIRECTORY, Files};
use super::status::Status;
use crate::client::RelayClient;
use crate::sys::errno;
use crate::system_v::arguments::SHM_STAT_ANY;
use crate::system_v::kernel::{self, Attachment};
use crate::system_v::namespace::{Inside, Namespace};
use crate::system_v::wire::{Function, Get, Kind, SystemCall, Usage};
use crate::wire::{Reply, Task};
use parking_lot::Mutex;
use prost::Message;
use rustix::io::{Errno, Result};
use rustix::time::{ClockId, clock_gettime};
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tokio::sync::Notify;

/// A native `shmget` may take the id that was meant for an anchor.
const ATTEMPTS_MAX: usize = 100;

pub struct Segments {
    namespace: Arc<Namespace>,
    relays: RelayClient,
    pub(super) files: Files,
    /// The directory that has each segment's [`Usage`]. Its lock covers every change.
    records: Mutex<PathBuf>,
    pub(super) removal: Notify,
}

fn status(id: i32) -> Result<Status> {
    Status::new(&kernel::execute(&SystemCall::control(Kind::Memory, id, libc::IPC_STAT))?.data)
}

fn store(record: &Path, usage: &Usage) -> Result<()> {
    // Overwriting is whole, and works on a full disk.
    let file = fs::File::options().create(true).truncate(false).write(true).open(record);
    file.and_then(|mut file| std::io::Write::write_all(&mut file, &usage.encode_to_vec())).map_err(errno)
}

impl Segments {
    /// `shared` is the daemon's path to the shared filesystem.
    pub fn new(namespace: Arc<Namespace>, relays: RelayClient, state_dir: &Path, shared: &Path) -> Segments {
        let (files, records) = (Files(shared.join(DIRECTORY)), Mutex::new(state_dir.join("segments")));
        Segments { namespace, relays, files, records, removal: Notify::new() }
    }

    /// `shmget`, for a call that may create.
    pub fn create(&self, inside: Inside, get: &Get) -> Result<i32> {
        if get.flags & libc::SHM_HUGETLB != 0 {
            return Err(Errno::NOMEM);
        }
        let records = self.records.lock();
        fs::create_dir_all(&*records).map_err(errno)?;
        for _ in 0..ATTEMPTS_MAX {
            let id = self.namespace.free_segment_id(inside)?;
            let record = records.join(id.to_string());
            store(&record, &Usage { creator: get.pid, ..Usage::default() })?;
            let created = self.create_as(inside, get, id);
            if created != Ok(id) {
                self.discard(&record, id);
            }
            match created {
                Ok(other) if other != id => {
                    _ = kernel::execute(&SystemCall::control(Kind::Memory, other, libc::IPC_RMID))
                }
                Err(Errno::EXIST) if get.flags & libc::IPC_EXCL == 0 => {
                    return self
                        .namespace
                        .get(inside, &Get { flags: get.flags & !libc::IPC_CREAT, ..get.clone() });
                }
                result => return result,
            }
        }
        Err(Errno::NOSPC)
    }

    fn create_as(&self, inside: Inside, get: &Get, id: i32) -> Result<i32> {
        self.files.create(&self.namespace, inside, id, get.bytes, &get.caller).map_err(
            |errno| match errno {
                Errno::INVAL | Errno::FBIG => Errno::INVAL,
                _ => {
                    tracing::warn!("cannot store a segment in {DIRECTORY} of the shared filesystem: {errno}");
                    Errno::NOSPC
                }
            },
        )?;
        let flags = get.flags | libc::IPC_EXCL;
        let created = self.namespace.create_anchor(inside, &Get { flags, ..get.clone() }, id)?;
        // Only now has the kernel checked the size.
        if created == id && get.flags & libc::SHM_NORESERVE == 0 && self.files.reserve(id).is_err() {
            kernel::execute(&SystemCall::control(Kind::Memory, id, libc::IPC_RMID))?;
            return Err(Errno::NOSPC);
        }
        Ok(created)
    }

    fn discard(&self, record: &Path, id: i32) {
        if self.files.remove(id).is_ok() {
            let _ = fs::remove_file(record);
        }
    }

    /// Makes a call on the anchor, and returns the id and status after it. It may be repeated. ENOENT: the segment is not cluster-wide.
    pub fn execute(&self, inside: Inside, call: &SystemCall) -> Result<Reply> {
        let records = self.records.lock();
        let id = match call.takes_segment_index() {
            true => kernel::execute(&SystemCall::control(Kind::Memory, call.id, SHM_STAT_ANY))?.value as i32,
            false => call.id,
        };
        let record = records.join(id.to_string());
        let mut usage = Usage::decode(&fs::read(&record).map_err(errno)?[..]).unwrap_or_default();
        let (earlier, now) = (usage, clock_gettime(ClockId::RealtimeCoarse).tv_sec);
        match (call.function(), call.command) {
            (Function::Shmat, flags) => {
                self.namespace.as_caller(inside, &call.caller, || Attachment::new(id, flags))?;
                (usage.last_user, usage.attached) = (call.pid, now);
            }
            (Function::Shmdt, _) => (usage.last_user, usage.detached) = (call.pid, now),
            (_, libc::IPC_RMID) => self.remove(inside, call)?,
            // The contents go to disks in any case.
            (_, libc::SHM_LOCK) => return Err(Errno::PERM),
            _ => _ = self.namespace.as_caller(inside, &call.caller, || kernel::execute(call))?,
        }
        if usage != earlier {
            store(&record, &usage)?;
        }
        let mut status = status(id)?;
        status.set_usage(&usage);
        Ok(Reply { value: id as u64, ..Reply::data(status.0.to_vec()) })
    }

    fn remove(&self, inside: Inside, call: &SystemCall) -> Result<()> {
        self.relays.order_blocking(Task::Hold(call.id))?;
        let removed = self.namespace.as_caller(inside, &call.caller, || kernel::execute(call));
        if !status(call.id)?.is_removed() {
            self.relays.order_blocking(Task::Release(call.id))?;
        }
        removed.map(|_| self.removal.notify_one())
    }

    /// Ends a removed segment that nobody has attached.
    pub fn destroy(&self, _: Inside, id: i32) -> Result<()> {
        let records = self.records.lock();
        if status(id).is_ok_and(|status| status.is_removed()) {
            self.relays.order_blocking(Task::Release(id))?;
        }
        if status(id).err() == Some(Errno::INVAL) {
            self.discard(&records.join(id.to_string()), id);
        }
        Ok(())
    }

    /// The segments that are removed, or have lost their anchors.
    pub fn removed(&self, _: Inside) -> Vec<i32> {
        let records = self.records.lock();
        let entries = fs::read_dir(&*records).into_iter().flatten().flatten();
        let ids = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
        ids.filter(|id| status(*id).ok().is_none_or(|status| status.is_removed())).collect()
    }
}
