//! Polls the data for `ssi top` on a separate thread, so that keys still work while a node is unresponsive.

use crate::Error;
use crate::cli::commands::process::ps::process_list::{ProcessList, fetch};
use crate::client::view;
use admin::SocketPaths;
use admin::wire::{Load, RequestKind, View};
use pm::migrate::{Client, MoveStatus};
use std::io::{Read, Write};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::net::UnixStream;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::time::Duration;

/// The cluster at one moment.
#[derive(Debug)]
pub struct Snapshot {
    /// The membership table.
    pub table: View,
    /// The nodes' loads.
    pub loads: Vec<Load>,
    /// The processes.
    pub census: ProcessList,
    /// The latest migrations, oldest first.
    pub moves: Vec<MoveStatus>,
}

/// A snapshot, or why there is none.
pub type PollResult = Result<Box<Snapshot>, String>;

/// A handle to the polling thread, which ends when this is dropped.
pub struct Poller {
    results: Receiver<PollResult>,
    hurry: Sender<()>,
    wakeup: UnixStream,
}

impl Poller {
    /// Starts polling, at once and then every `delay`.
    ///
    /// # Errors
    /// The thread or its socket pair cannot be created.
    pub fn start(sockets: SocketPaths, delay: Duration) -> Result<Poller, Error> {
        let (news_in, update) = channel();
        let (hurry, hurried) = channel();
        let (wakeup, mut ring) = UnixStream::pair().map_err(Error::step("make a socket pair"))?;
        wakeup.set_nonblocking(true).map_err(Error::step("make a socket pair"))?;
        let ask = move || {
            loop {
                let told = take_snapshot(&sockets).map_err(|error| error.to_string());
                if news_in.send(told).is_err() || ring.write_all(&[1]).is_err() {
                    return;
                }
                if hurried.recv_timeout(delay) == Err(RecvTimeoutError::Disconnected) {
                    return;
                }
            }
        };
        std::thread::Builder::new().name("feed".into()).spawn(ask).map_err(Error::step("start a thread"))?;
        Ok(Poller { results: update, hurry, wakeup })
    }

    /// The results that have arrived.
    pub fn take(&self) -> Vec<PollResult> {
        let mut rung = [0; 16];
        // The socket only signals readiness, so an empty read is fine.
        let _ = (&self.wakeup).read(&mut rung);
        self.results.try_iter().collect()
    }

    /// Requests a new snapshot immediately.
    pub fn hurry(&self) {
        // The thread ends only when this handle is dropped.
        let _ = self.hurry.send(());
    }
}

impl AsFd for Poller {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.wakeup.as_fd()
    }
}

fn take_snapshot(sockets: &SocketPaths) -> Result<Box<Snapshot>, Error> {
    let (table, _) = view(sockets)?;
    let loads = sockets.ask(RequestKind::Loads(()))?.loads;
    // An older daemon has no migration history.
    let moves =
        Client::connect(&sockets.admin_socket()).and_then(|mut client| client.history()).unwrap_or_default();
    Ok(Box::new(Snapshot { table, loads, moves, census: fetch(sockets, false)? }))
}
