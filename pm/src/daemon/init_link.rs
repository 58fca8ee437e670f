//! The runtime's connection to its node's `ssi-init`: requests, replies and reports.
//!
//! Invariant: a reply goes to its requester, if that still waits; every other report goes to the core or the exit watches. When
//! the connection ends, so does the runtime.

use super::Event;
use super::limits::INIT_TIMEOUT;
use super::rpc::raw;
use super::runtime::RuntimeState;
use super::syscalls::forward::UNKNOWN;
use crate::sys::stream::LocalStream;
use crate::wire::call::CallResult;
use crate::wire::init::{FromInit, InitReport, Request, ToInit};
use crate::wire::placeholder::{PlaceholderEvent, PlaceholderReport};
use base::FrameReader;
use rustix::net::sockopt::socket_peercred;
use rustix::process::{PidfdFlags, pidfd_open};
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tokio::sync::oneshot;

/// A pidfd of the socket's peer.
pub(super) fn process(stream: &LocalStream) -> std::io::Result<OwnedFd> {
    let pid = socket_peercred(stream)?.pid;
    Ok(pidfd_open(pid, PidfdFlags::empty())?)
}

impl RuntimeState {
    /// Has `ssi-init` deliver a signal or make a call. `UNKNOWN` on timeout; a retry is deduplicated by its `CallId`.
    pub(super) async fn call_init(&self, request: Request) -> CallResult {
        let request_id = self.next_request_id.fetch_add(1, Ordering::Relaxed);
        let (sender, receiver) = oneshot::channel();
        self.pending_replies.lock().insert(request_id, sender);
        self.send_to_init(&ToInit { task: None, request_id, request: Some(request) });
        let reply = tokio::time::timeout(INIT_TIMEOUT, receiver).await;
        self.pending_replies.lock().remove(&request_id);
        match reply {
            Ok(Ok(called)) => called,
            _ => CallResult::failed(raw(UNKNOWN)),
        }
    }

    fn take_report(self: &Arc<Self>, report: FromInit) {
        let Some(report) = self.movers.take_reply(report) else { return };
        let called = match report.report {
            Some(InitReport::Errno(errno)) => Some(CallResult::failed(errno)),
            Some(InitReport::Called(ref called)) => Some(called.clone()),
            Some(InitReport::Kin(PlaceholderReport { news: Some(PlaceholderEvent::Held(number)) })) => {
                Some(CallResult { value: number.into(), ..CallResult::default() })
            }
            _ => None,
        };
        if let Some((called, sender)) = called.zip(self.pending_replies.lock().remove(&report.request_id)) {
            // The requester may have timed out.
            let _ = sender.send(called);
            return;
        }
        if matches!(
            report.report,
            Some(
                InitReport::Started(_) | InitReport::Changed(_) | InitReport::Task(_) | InitReport::Left(())
            )
        ) {
            self.regrouped.notify_one();
        }
        match report.report {
            Some(InitReport::Kin(event)) => self.take_placeholder_report(event),
            Some(InitReport::Pids(pids)) => drop(self.pids.send_replace(Some(pids))),
            _ => drop(self.take(Event::Init(report))),
        }
    }

    /// Sends `ssi-init` a request that concerns no task and has no reply.
    pub(crate) fn notify_init(&self, request: Request) {
        self.send_to_init(&ToInit { task: None, request_id: 0, request: Some(request) });
    }

    pub(super) fn send_to_init(&self, message: &ToInit) {
        self.frames.lock().for_init(message);
        self.send_frames();
    }

    fn init_is_gone(&self, why: &str) {
        tracing::error!("the connection to ssi-init is gone: {why}");
        self.stop.send_replace(true);
    }
}

pub(super) async fn write(shared: Arc<RuntimeState>) {
    if let Err(error) = shared.init.run(|_| {}).await {
        shared.init_is_gone(&error.to_string());
    }
}

pub(super) async fn read(shared: Arc<RuntimeState>, stream: Arc<LocalStream>, mut reader: FrameReader) {
    let why = loop {
        match reader.next::<FromInit>() {
            Ok(Some(report)) => {
                shared.take_report(report);
                continue;
            }
            Ok(None) => shared.send_frames(),
            Err(error) => break error.to_string(),
        }
        match stream.read(&mut reader).await {
            Ok(0) => break "it closed the connection".to_owned(),
            Ok(_) => {}
            Err(error) => break error.to_string(),
        }
    };
    shared.init_is_gone(&why);
}
