//! Tells the requests of NFS servers from everybody else's, by their handle or their thread.

use super::ServerId;
use crate::cache::gateway_table::Server;
use crate::mount::processes::ProcessAccess;
use crate::mount::{MountState, snapshots};
use fuse::{Header, Operation};
use parking_lot::RwLock;
use rustix::fs::{AtFlags, Mode, OFlags};
use rustix::io::Errno;
use std::collections::HashMap;
use std::os::fd::OwnedFd;
use std::sync::OnceLock;

struct Process {
    pid: u32,
    /// Its directory `task` in procfs.
    threads: OnceLock<OwnedFd>,
}

impl Process {
    fn find(&self, processes: &dyn ProcessAccess, thread: u32) -> Result<(), Errno> {
        let threads = match self.threads.get() {
            Some(threads) => threads,
            None => {
                let path = processes.procfs().join(format!("{}/task", self.pid));
                let opened = rustix::fs::open(path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?;
                self.threads.get_or_init(|| opened)
            }
        };
        rustix::fs::statat(threads, thread.to_string(), AtFlags::empty()).map(drop)
    }
}

#[derive(Default)]
pub struct ServerThreads(RwLock<HashMap<ServerId, Process>>);

impl ServerThreads {
    pub fn add(&self, server: ServerId, pid: u32) {
        self.0.write().insert(server, Process { pid, threads: OnceLock::new() });
    }

    fn registered_by(&self, handle: u64) -> Option<ServerId> {
        Some(ServerId(handle)).filter(|server| self.0.read().contains_key(server))
    }

    fn server_of(&self, processes: &dyn ProcessAccess, thread: u32) -> Result<Option<ServerId>, Errno> {
        for (server, process) in &*self.0.read() {
            match process.find(processes, thread) {
                Err(Errno::NOENT | Errno::SRCH) => {}
                found => return found.map(|()| Some(*server)),
            }
        }
        Ok(None)
    }
}

impl MountState {
    /// The server that has sent a request, if the gateway mode has something to do for it.
    pub(in crate::mount) fn server_of(
        &self,
        header: &Header,
        operation: &Operation,
    ) -> Result<Option<ServerId>, Errno> {
        let threads = &self.gateways.threads;
        if threads.0.read().is_empty() {
            return Ok(None);
        }
        let known = |handle| self.gateway_table(|table| table.handles.get(&handle).copied());
        let by_thread = || threads.server_of(&*self.processes, header.pid);
        match *operation {
            Operation::Ioctl { fh, .. } => Ok(threads.registered_by(fh)),
            Operation::Write { fh, .. } => {
                Ok(known(fh).filter(|own| !own.has_written).map(|own| ServerId(own.server)))
            }
            Operation::Release { fh, .. } => Ok(known(fh).map(|own| ServerId(own.server))),
            Operation::Fsync { fh, .. }
            | Operation::GetLock { fh, flock: false, .. }
            | Operation::SetLock { fh, flock: false, wait: false, .. } => {
                known(fh).map_or_else(by_thread, |own| Ok(Some(ServerId(own.server))))
            }
            Operation::Open { flags } if flags.cast_signed() & libc::O_ACCMODE != libc::O_RDONLY => {
                by_thread()
            }
            _ if snapshots::is_change(operation) => by_thread(),
            _ => Ok(None),
        }
    }

    /// Refuses a server the attributes of a removed inode, which the kernel needs for every use of its file handle. The
    /// client then looks the name up again, instead of working on what is in the trash or about to vanish.
    pub(in crate::mount) fn hide_from_servers(&self, header: &Header) -> Result<(), Errno> {
        self.gateways.threads.server_of(&*self.processes, header.pid)?.map_or(Ok(()), |_| Err(Errno::STALE))
    }

    /// Called for every request, before it is executed. Ends the registration of a server that closes its file.
    pub(in crate::mount) fn track_servers(&self, header: &Header, operation: &Operation) {
        let (Operation::Flush { fh, .. } | Operation::Release { fh, .. }) = *operation else { return };
        let threads = &self.gateways.threads;
        let Some(server) = threads.registered_by(fh) else { return };
        // A child of the server may close its copy of the descriptor.
        if matches!(operation, Operation::Release { .. })
            || threads.server_of(&*self.processes, header.pid) != Ok(None)
        {
            self.change_gateway_table(|_, change| _ = change.servers.insert(fh, Server::default()));
            threads.0.write().remove(&server);
        }
    }
}
