//! Pidfd proxies: the local processes to which pidfds of remote processes refer.
//!
//! ```text
//!  none --Watch--> WATCHING --Release (the process has exited, or no pidfd is left)--> killed --Gone--> none
//!                   |    ^ '--killed by a user------------------------------------------> Gone(killed)
//!                   '----' a signal reaches it: reported, suppressed
//! ```
//!
//! The local kernel handles polling and pidfd_send_signal(2) on the proxy. The proxy is traced, and its signals are reported with
//! their sender to the daemon, which forwards them to the process. If the process itself comes to this node, the proxy exits to
//! free the pid.
//!
//! Invariants: only SIGKILL is ever delivered to a proxy. It outlives daemons; each new one learns of it and of every unconfirmed
//! signal. A signal has a `CallId`, so that the process gets it once. While too many are in flight, the proxies stay stopped.

use crate::init::poller::PollKey;
use crate::init::server::Server;
use crate::sys::pending_calls::SLOTS;
use crate::sys::wait::{self, WaitResult};
use crate::sys::{native, pidfd_proxy, ptrace, signal};
use crate::wire::Signal;
use crate::wire::call::CallId;
use crate::wire::init::{FromInit, InitReport};
use crate::wire::placeholder::{
    PlaceholderEvent, PlaceholderOp, PlaceholderReport, PlaceholderRequest, ProxyExit, RemoteProcess,
};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::time::SystemTime;

/// Most proxies on one node.
pub(in crate::init) const PROXIES_MAX: usize = 1_024;
/// Pidfds held for daemons at the same time.
const HELD_MAX: usize = 256;
/// Most signals in flight, plus one per proxy.
const SENT_MAX: usize = 4_096;

/// One pidfd proxy.
#[derive(Debug)]
struct PidfdProxy {
    remote: RemoteProcess,
    process: OwnedFd,
    released: bool,
    /// The `CallId` slot of its signals. In-flight signals of different proxies never share a slot.
    slot: u32,
}

/// All proxies, and the pidfds that a daemon has not fetched yet.
#[derive(Debug, Default)]
pub(in crate::init) struct PidfdProxies {
    by_pid: BTreeMap<u32, PidfdProxy>,
    held: BTreeMap<u32, (PollKey, OwnedFd)>,
    /// Signals whose delivery no daemon has confirmed.
    sent: VecDeque<Signal>,
    /// Proxies that stay stopped until fewer signals are in flight.
    waiting: BTreeSet<u32>,
    last: u64,
}

impl PidfdProxies {
    /// The proxies' pids.
    pub(in crate::init) fn pids(&self) -> impl Iterator<Item = u32> + '_ {
        self.by_pid.keys().copied()
    }

    /// Closes the pidfds held for a daemon that has disconnected.
    pub(in crate::init) fn forget(&mut self, daemon: PollKey) {
        self.held.retain(|_, (key, _)| *key != daemon);
    }

    /// The lowest free slot.
    fn free_slot(&self) -> u32 {
        let sent = self.sent.iter().filter_map(|signal| Some(signal.call?.slot));
        let taken: BTreeSet<u32> = self.by_pid.values().map(|watch| watch.slot).chain(sent).collect();
        (SLOTS as u32..).find(|place| !taken.contains(place)).unwrap_or(u32::MAX)
    }

    /// Records a signal that proxy `pid` received, under an id that is unique across this node's incarnations.
    fn keep(&mut self, node: u32, pid: u32, signal: Signal) -> Option<Signal> {
        let watch = self.by_pid.get(&pid)?;
        let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        self.last = (self.last + 1).max(now.as_nanos() as u64);
        let call = CallId { node, slot: watch.slot, id: self.last, part: 0 };
        let (target, start_time) = (pid.cast_signed(), watch.remote.start_time);
        let signal = watch.remote.signalled_by(Signal { target, start_time, call: Some(call), ..signal });
        self.sent.push_back(signal.clone());
        Some(signal)
    }

    fn hold(&mut self, daemon: PollKey, process: OwnedFd) -> io::Result<u32> {
        if self.held.len() >= HELD_MAX {
            return Err(io::Error::from_raw_os_error(libc::EMFILE));
        }
        let number = process.as_raw_fd() as u32;
        self.held.insert(number, (daemon, process));
        Ok(number)
    }
}

impl Server {
    /// Handles a daemon's request about placeholders and pidfds.
    pub(in crate::init) fn placeholder_request(
        &mut self,
        daemon: PollKey,
        request_id: u64,
        order: PlaceholderRequest,
    ) {
        let held = match order.errand {
            Some(PlaceholderOp::Watch(remote)) => {
                self.open_proxy(&remote).and_then(|process| self.proxies.hold(daemon, process))
            }
            Some(PlaceholderOp::Hold(pid)) => {
                native::pidfd_open(pid).and_then(|process| self.proxies.hold(daemon, process))
            }
            Some(PlaceholderOp::Drop(number)) => {
                self.proxies.held.remove(&number);
                return;
            }
            Some(PlaceholderOp::Release(pid)) => return self.release(pid),
            Some(PlaceholderOp::Keep(kept)) => return self.reserve_pids(&kept.numbers),
            Some(PlaceholderOp::Passed(id)) => return self.signal_delivered(id),
            None => Err(io::Error::from_raw_os_error(libc::EINVAL)),
        };
        let report = match held {
            Ok(number) => InitReport::Kin(PlaceholderReport { news: Some(PlaceholderEvent::Held(number)) }),
            Err(error) => InitReport::Errno(error.raw_os_error().unwrap_or(libc::EIO) as u32),
        };
        if let Some(daemon) = self.daemons.get_mut(&daemon) {
            daemon.connection.send(&FromInit { task: None, request_id, report: Some(report) });
        }
    }

    /// A pidfd of the remote process's proxy, which is created if needed.
    fn open_proxy(&mut self, remote: &RemoteProcess) -> io::Result<OwnedFd> {
        if let Some(watch) = self.proxies.by_pid.get(&remote.pid) {
            // The proxy of an earlier process with this pid may still be exiting.
            let same = watch.remote.start_time == remote.start_time && !watch.released;
            return if same {
                watch.process.try_clone()
            } else {
                Err(io::Error::from_raw_os_error(libc::ESRCH))
            };
        }
        if self.placeholders.contains(remote.pid) {
            // A placeholder already holds the pid, so it serves as the proxy: it exits when the remote process does, which is what most holders of a
            // parent's pidfd wait for.
            return native::pidfd_open(remote.pid);
        }
        if self.proxies.by_pid.len() >= PROXIES_MAX {
            return Err(io::Error::from_raw_os_error(libc::EMFILE));
        }
        let born = self
            .cursor
            .with_room_for(remote.pid, || pidfd_proxy::start(remote.pid, remote.uid, remote.saved_uid))?;
        // Wait only after pid_max is restored, since this can take a while on a busy machine.
        let born = born.when_ready();
        let process = native::pidfd_open(born)?;
        if let Err(error) = ptrace::seize(born) {
            signal::kill(process.as_fd());
            return Err(error);
        }
        let slot = self.proxies.free_slot();
        let watch =
            PidfdProxy { remote: remote.clone(), process: process.try_clone()?, released: false, slot };
        self.proxies.by_pid.insert(born, watch);
        Ok(process)
    }

    fn release(&mut self, pid: u32) {
        if let Some(watch) = self.proxies.by_pid.get_mut(&pid) {
            watch.released = true;
            signal::kill(watch.process.as_fd());
        } else if self.placeholders.contains(pid) {
            self.report_placeholder_event(PlaceholderEvent::Gone(ProxyExit { pid, killed: false }));
            self.report_placeholder_event(PlaceholderEvent::Borne(pid));
        }
    }

    /// Ends the proxy of a process that is coming to this node, to free its pid. Holders of its pidfd see an exit.
    pub(in crate::init) fn evict_proxy(&mut self, pid: u32) {
        if !self.proxies.by_pid.contains_key(&pid) {
            return;
        }
        self.release(pid);
        while let Some(waited) = wait::end(pid) {
            self.proxy_changed(&waited);
            if waited.has_ended() {
                break;
            }
        }
    }

    /// Handles a status change if it is a proxy's, and returns whether it was.
    pub(in crate::init) fn proxy_changed(&mut self, waited: &WaitResult) -> bool {
        let pid = waited.pid;
        let Some(watch) = self.proxies.by_pid.get(&pid) else { return false };
        if waited.has_ended() {
            if !watch.released {
                // The sender of the SIGKILL is unknown.
                let uid = watch.remote.signalled_by(Signal::default()).sender_euid;
                let number = libc::SIGKILL as u32;
                self.forward_signal(pid, Signal { number, sender_uid: uid, ..Signal::default() });
            }
            self.proxies.by_pid.remove(&pid);
            self.proxies.waiting.remove(&pid);
            self.report_placeholder_event(PlaceholderEvent::Gone(ProxyExit { pid, killed: false }));
            return true;
        }
        let number = waited.status >> 8 & 0xff;
        if waited.status >> 16 == 0 && waited.status != 0xffff {
            let origin = ptrace::origin(pid).unwrap_or_default();
            // The proxy has the remote process's uids, so the kernel has already checked the sender's permission.
            self.forward_signal(
                pid,
                Signal {
                    number,
                    sender: origin.pid,
                    sender_uid: origin.uid,
                    privileged: origin.uid == 0,
                    value: origin.value,
                    ..Signal::default()
                },
            );
        }
        if self.proxies.sent.len() < SENT_MAX {
            let _ = ptrace::proceed(pid, 0);
        } else {
            self.proxies.waiting.insert(pid);
        }
        true
    }

    fn forward_signal(&mut self, pid: u32, signal: Signal) {
        if let Some(signal) = self.proxies.keep(self.config.node.0, pid, signal) {
            self.report_placeholder_event(PlaceholderEvent::Signal(signal));
        }
    }

    /// Drops a signal that was delivered or has no target.
    fn signal_delivered(&mut self, id: u64) {
        self.proxies.sent.retain(|signal| signal.call.is_none_or(|call| call.id != id));
        if self.proxies.sent.len() < SENT_MAX {
            for pid in std::mem::take(&mut self.proxies.waiting) {
                let _ = ptrace::proceed(pid, 0);
            }
        }
    }

    /// Reports all proxies and unconfirmed signals to a new daemon.
    pub(in crate::init) fn report_proxies(&mut self) {
        let watched: Vec<RemoteProcess> =
            self.proxies.by_pid.values().map(|watch| watch.remote.clone()).collect();
        watched
            .into_iter()
            .for_each(|remote| self.report_placeholder_event(PlaceholderEvent::Watched(remote)));
        let sent: Vec<Signal> = self.proxies.sent.iter().cloned().collect();
        sent.into_iter().for_each(|signal| self.report_placeholder_event(PlaceholderEvent::Signal(signal)));
    }

    /// Sends the control daemon an event about placeholders or proxies.
    pub(in crate::init) fn report_placeholder_event(&mut self, event: PlaceholderEvent) {
        self.send_to_control(FromInit {
            task: None,
            request_id: 0,
            report: Some(InitReport::Kin(PlaceholderReport { news: Some(event) })),
        });
    }
}
