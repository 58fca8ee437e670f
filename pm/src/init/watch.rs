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

use super::poller::Key;
use super::server::Server;
use crate::sys::ledger::SLOTS;
use crate::sys::wait::{self, Waited};
use crate::sys::{native, ptrace, signal, watch};
use crate::wire::Signal;
use crate::wire::call::CallId;
use crate::wire::init::{FromInit, Report};
use crate::wire::kin::{Errand, Gone, Kin, KinNews, KinOrder, News};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::time::SystemTime;

/// Most proxies on one node.
pub(super) const WATCHES_MAX: usize = 1_024;
/// Pidfds held for daemons at the same time.
const HELD_MAX: usize = 256;
/// Most signals in flight, plus one per proxy.
const SENT_MAX: usize = 4_096;

/// One pidfd proxy.
#[derive(Debug)]
struct Watch {
    kin: Kin,
    process: OwnedFd,
    released: bool,
    /// The `CallId` slot of its signals. In-flight signals of different proxies never share a slot.
    place: u32,
}

/// All proxies, and the pidfds that a daemon has not fetched yet.
#[derive(Debug, Default)]
pub(super) struct Watches {
    shadows: BTreeMap<u32, Watch>,
    held: BTreeMap<u32, (Key, OwnedFd)>,
    /// Signals whose delivery no daemon has confirmed.
    sent: VecDeque<Signal>,
    /// Proxies that stay stopped until fewer signals are in flight.
    waiting: BTreeSet<u32>,
    last: u64,
}

impl Watches {
    /// The proxies' pids.
    pub(super) fn pids(&self) -> impl Iterator<Item = u32> + '_ {
        self.shadows.keys().copied()
    }

    /// Closes the pidfds held for a daemon that has disconnected.
    pub(super) fn forget(&mut self, daemon: Key) {
        self.held.retain(|_, (key, _)| *key != daemon);
    }

    /// The lowest free slot.
    fn free_place(&self) -> u32 {
        let sent = self.sent.iter().filter_map(|signal| Some(signal.call?.slot));
        let taken: BTreeSet<u32> = self.shadows.values().map(|watch| watch.place).chain(sent).collect();
        (SLOTS as u32..).find(|place| !taken.contains(place)).unwrap_or(u32::MAX)
    }

    /// Records a signal that proxy `pid` received, under an id that is unique across this node's incarnations.
    fn keep(&mut self, node: u32, pid: u32, signal: Signal) -> Option<Signal> {
        let watch = self.shadows.get(&pid)?;
        let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        self.last = (self.last + 1).max(now.as_nanos() as u64);
        let call = CallId { node, slot: watch.place, id: self.last, part: 0 };
        let (target, start_time) = (pid.cast_signed(), watch.kin.start_time);
        let signal = watch.kin.signalled_by(Signal { target, start_time, call: Some(call), ..signal });
        self.sent.push_back(signal.clone());
        Some(signal)
    }

    fn hold(&mut self, daemon: Key, process: OwnedFd) -> io::Result<u32> {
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
    pub(super) fn kin(&mut self, daemon: Key, request_id: u64, order: KinOrder) {
        let held = match order.errand {
            Some(Errand::Watch(kin)) => {
                self.watch(&kin).and_then(|process| self.watches.hold(daemon, process))
            }
            Some(Errand::Hold(pid)) => {
                native::pidfd_open(pid).and_then(|process| self.watches.hold(daemon, process))
            }
            Some(Errand::Drop(number)) => {
                self.watches.held.remove(&number);
                return;
            }
            Some(Errand::Release(pid)) => return self.release(pid),
            Some(Errand::Keep(kept)) => return self.keep_numbers(&kept.numbers),
            Some(Errand::Passed(id)) => return self.passed(id),
            None => Err(io::Error::from_raw_os_error(libc::EINVAL)),
        };
        let report = match held {
            Ok(number) => Report::Kin(KinNews { news: Some(News::Held(number)) }),
            Err(error) => Report::Errno(error.raw_os_error().unwrap_or(libc::EIO) as u32),
        };
        if let Some(daemon) = self.daemons.get_mut(&daemon) {
            daemon.connection.send(&FromInit { task: None, request_id, report: Some(report) });
        }
    }

    /// A pidfd of the remote process's proxy, which is created if needed.
    fn watch(&mut self, kin: &Kin) -> io::Result<OwnedFd> {
        if let Some(watch) = self.watches.shadows.get(&kin.pid) {
            // The proxy of an earlier process with this pid may still be exiting.
            let same = watch.kin.start_time == kin.start_time && !watch.released;
            return if same {
                watch.process.try_clone()
            } else {
                Err(io::Error::from_raw_os_error(libc::ESRCH))
            };
        }
        if self.relatives.bears(kin.pid) {
            // A placeholder exits with its process, which is what most holders of a parent's pidfd wait for.
            return native::pidfd_open(kin.pid);
        }
        if self.watches.shadows.len() >= WATCHES_MAX {
            return Err(io::Error::from_raw_os_error(libc::EMFILE));
        }
        let born = self.cursor.with_room_for(kin.pid, || watch::start(kin.pid, kin.uid, kin.saved_uid))?;
        // Wait only after pid_max is restored, since this can take a while on a busy machine.
        let born = born.when_ready();
        let process = native::pidfd_open(born)?;
        if let Err(error) = ptrace::seize(born) {
            signal::kill(process.as_fd());
            return Err(error);
        }
        let place = self.watches.free_place();
        let watch = Watch { kin: kin.clone(), process: process.try_clone()?, released: false, place };
        self.watches.shadows.insert(born, watch);
        Ok(process)
    }

    fn release(&mut self, pid: u32) {
        if let Some(watch) = self.watches.shadows.get_mut(&pid) {
            watch.released = true;
            signal::kill(watch.process.as_fd());
        } else if self.relatives.bears(pid) {
            self.tell_kin(News::Gone(Gone { pid, killed: false }));
            self.tell_kin(News::Borne(pid));
        }
    }

    /// Ends the proxy of a process that is coming to this node, to free its pid. Holders of its pidfd see an exit.
    pub(super) fn give_way(&mut self, pid: u32) {
        if !self.watches.shadows.contains_key(&pid) {
            return;
        }
        self.release(pid);
        while let Some(waited) = wait::end(pid) {
            self.watch_changed(&waited);
            if waited.has_ended() {
                break;
            }
        }
    }

    /// Handles a status change if it is a proxy's, and returns whether it was.
    pub(super) fn watch_changed(&mut self, waited: &Waited) -> bool {
        let pid = waited.pid;
        let Some(watch) = self.watches.shadows.get(&pid) else { return false };
        if waited.has_ended() {
            if !watch.released {
                // The sender of the SIGKILL is unknown.
                let uid = watch.kin.signalled_by(Signal::default()).sender_euid;
                let number = libc::SIGKILL as u32;
                self.pass_on(pid, Signal { number, sender_uid: uid, ..Signal::default() });
            }
            self.watches.shadows.remove(&pid);
            self.watches.waiting.remove(&pid);
            self.tell_kin(News::Gone(Gone { pid, killed: false }));
            return true;
        }
        let number = waited.status >> 8 & 0xff;
        if waited.status >> 16 == 0 && waited.status != 0xffff {
            let origin = ptrace::origin(pid).unwrap_or_default();
            // The kernel has checked that the sender may signal a process of these ids.
            self.pass_on(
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
        if self.watches.sent.len() < SENT_MAX {
            let _ = ptrace::proceed(pid, 0);
        } else {
            self.watches.waiting.insert(pid);
        }
        true
    }

    fn pass_on(&mut self, pid: u32, signal: Signal) {
        if let Some(signal) = self.watches.keep(self.config.node.0, pid, signal) {
            self.tell_kin(News::Signal(signal));
        }
    }

    /// Drops a signal that was delivered or has no target.
    fn passed(&mut self, id: u64) {
        self.watches.sent.retain(|signal| signal.call.is_none_or(|call| call.id != id));
        if self.watches.sent.len() < SENT_MAX {
            for pid in std::mem::take(&mut self.watches.waiting) {
                let _ = ptrace::proceed(pid, 0);
            }
        }
    }

    /// Reports all proxies and unconfirmed signals to a new daemon.
    pub(super) fn tell_watches(&mut self) {
        let watched: Vec<Kin> = self.watches.shadows.values().map(|watch| watch.kin.clone()).collect();
        watched.into_iter().for_each(|kin| self.tell_kin(News::Watched(kin)));
        let sent: Vec<Signal> = self.watches.sent.iter().cloned().collect();
        sent.into_iter().for_each(|signal| self.tell_kin(News::Signal(signal)));
    }

    /// Sends the control daemon an event about placeholders or proxies.
    pub(super) fn tell_kin(&mut self, news: News) {
        self.tell_control(FromInit {
            task: None,
            request_id: 0,
            report: Some(Report::Kin(KinNews { news: Some(news) })),
        });
    }
}
