//! In the caller's forwarder: the processes that have proxies on other nodes, and their calls until `ssid` has delivered the results.

use super::delivery::{Delivery, IDLE_TIME, SessionUse, VERDICT_TIMEOUT};
use super::wire::{Forward, SystemCall};
use crate::peer::{Answer, Call, Event, Handle, LOST, Resource};
use crate::relays::Relays;
use crate::sys;
use crate::wire::{Operation, Reply};
use base::NodeId;
use bytes::Bytes;
use parking_lot::Mutex;
use rustix::io::{Errno, Result};
use rustix::process::{Pid, PidfdFlags, pidfd_open};
use std::collections::HashMap;
use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::sync::{OnceCell, RwLock, SetOnce};
use tokio::time::timeout;

#[derive(Default)]
pub struct Callers {
    sessions: Mutex<HashMap<(Pid, NodeId), Arc<Session>>>,
    /// The sessions that are being closed, with their hosts.
    closing: Mutex<Vec<(NodeId, Event)>>,
    /// By the kernel's id of the trap.
    calls: Mutex<HashMap<u64, Arc<Forwarded>>>,
}

#[derive(Default)]
struct Forwarded {
    cancelled: Event,
    result: SetOnce<Result<Reply>>,
    has_reached_daemon: AtomicBool,
    is_delivered: SetOnce<bool>,
}

/// A process's use of its proxy on one node.
struct Session {
    handle: Handle,
    exited: Event,
    undo: OnceCell<UndoMarker>,
    was_used: AtomicBool,
    /// Each call holds it for reading.
    in_use: RwLock<()>,
}

/// Keeps a process from migrating, which would apply or split its adjustments.
struct UndoMarker(PathBuf);

impl UndoMarker {
    async fn create(path: PathBuf) -> Result<UndoMarker> {
        crate::blocking::briefly(move || {
            std::fs::create_dir_all(&path).map_err(|_| Errno::NOMEM)?;
            Ok(UndoMarker(path))
        })
        .await
    }
}

impl Drop for UndoMarker {
    fn drop(&mut self) {
        let path = std::mem::take(&mut self.0);
        let _ = crate::blocking::spawn_thread(move || {
            let _ = path.ancestors().take(2).try_for_each(std::fs::remove_dir);
        });
    }
}

/// A session takes no calls, but holding it for the peer has the peer monitored.
impl Resource for Session {
    fn answer(self: Arc<Self>, _: Call) -> Answer {
        Box::pin(async { Err(Errno::PROTO) })
    }
}

impl Callers {
    pub async fn forward(relays: &Arc<Relays>, order: Forward) -> Result<Reply> {
        let trap = order.trap;
        let start = || {
            let (relays, forwarded) = (relays.clone(), Arc::<Forwarded>::default());
            let own = forwarded.clone();
            service::task::spawn(async move {
                if let Err(errno) = own.run(&relays, order).await {
                    let _ = own.result.set(Err(errno));
                }
                relays.callers.calls.lock().remove(&trap);
            });
            forwarded
        };
        let forwarded = relays.callers.calls.lock().entry(trap).or_insert_with(start).clone();
        forwarded.result.wait().await.clone().map_err(|errno| match errno {
            LOST => Errno::IDRM,
            Errno::NFILE | Errno::MFILE => Errno::NOMEM,
            errno => errno,
        })
    }

    pub fn reached_daemon(&self, trap: u64) {
        if let Some(call) = self.calls.lock().get(&trap) {
            call.has_reached_daemon.store(true, Relaxed);
        }
    }

    pub fn interrupt(&self, trap: u64) {
        if let Some(call) = self.calls.lock().get(&trap) {
            call.cancelled.set();
        }
    }

    pub fn settle(&self, trap: u64, is_delivered: bool) {
        if let Some(call) = self.calls.lock().get(&trap) {
            call.cancelled.set();
            let _ = call.is_delivered.set(is_delivered);
        }
    }
}

impl Forwarded {
    fn delivery(&self) -> Delivery {
        Delivery {
            verdict: self.is_delivered.get().copied(),
            has_reached_daemon: self.has_reached_daemon.load(Relaxed),
        }
    }

    async fn run(&self, relays: &Arc<Relays>, Forward { process, call, .. }: Forward) -> Result<()> {
        let key = Pid::from_raw(process).zip(pm::system_v::host_of(call.id)).ok_or(Errno::INVAL)?;
        // The caller may have seen a process exit, whose wait must not take what this call gives.
        let closing = relays.callers.closing.lock().clone();
        for (host, finished) in closing {
            if host == key.1 {
                finished.wait().await;
            }
        }
        let session = Session::of(relays, key).await?;
        let in_use = session.in_use.try_read().map_err(|_| LOST)?;
        session.was_used.store(true, Relaxed);
        if call.has_undo() {
            let marker = || {
                relays
                    .view
                    .path(&pm::system_v::undo_marker(call.pid.cast_unsigned()))
                    .join(session.handle.id.0.to_string())
            };
            session.undo.get_or_try_init(|| UndoMarker::create(marker())).await?;
        }
        let result = session.call(call.clone(), &self.cancelled).await;
        let _ = self.result.set(result.clone());
        session.exited.unless(self.is_delivered.wait()).await;
        if self.delivery().awaits_verdict() {
            let _ = timeout(VERDICT_TIMEOUT, self.is_delivered.wait()).await;
        }
        drop(in_use);
        if self.delivery().must_give_back()
            && let Some(back) = call.giving_back(&result?.data)
        {
            let handle = session.handle.peer.new_handle()?;
            let _ = handle.call(Operation::SystemV(back), Bytes::new()).await;
            handle.close().await;
        }
        Ok(())
    }
}

impl Session {
    async fn of(relays: &Arc<Relays>, key @ (process, host): (Pid, NodeId)) -> Result<Arc<Session>> {
        let known = || relays.callers.sessions.lock().get(&key).cloned();
        if let Some(session) = known() {
            return Ok(session);
        }
        let pidfd = sys::register(pidfd_open(process, PidfdFlags::empty())?, Interest::READABLE)?;
        let handle = Box::pin(relays.new_handle(host)).await?;
        if let Some(session) = known() {
            return Ok(session);
        }
        let (exited, undo, was_used, in_use) = Default::default();
        let session = Arc::new(Session { handle, exited, undo, was_used, in_use });
        let (closed, relays, own) =
            (session.handle.insert(session.clone())?, relays.clone(), session.clone());
        relays.callers.sessions.lock().insert(key, session.clone());
        service::task::spawn(async move {
            closed.unless(own.exit_or_idleness(pidfd)).await;
            relays.callers.sessions.lock().remove(&key);
            let finished = Event::default();
            relays.callers.closing.lock().push((host, finished.clone()));
            own.exited.set();
            drop(own.in_use.write().await);
            own.handle.clone().close().await;
            finished.set();
            relays.callers.closing.lock().retain(|(_, other)| !other.is_set());
        });
        Ok(session)
    }

    async fn exit_or_idleness(&self, pidfd: AsyncFd<OwnedFd>) {
        while timeout(IDLE_TIME, pidfd.readable()).await.is_err() {
            let used = SessionUse {
                was_used: self.was_used.swap(false, Relaxed),
                is_in_call: self.in_use.try_write().is_err(),
                has_adjustments: self.undo.initialized(),
            };
            if used.is_idle() {
                return;
            }
        }
    }

    async fn call(&self, call: SystemCall, cancelled: &Event) -> Result<Reply> {
        let mut reply =
            std::pin::pin!(self.handle.call_until(Operation::SystemV(call), Bytes::new(), cancelled));
        if let Some(reply) = self.exited.unless(&mut reply).await {
            return reply;
        }
        cancelled.set();
        reply.await
    }
}
