//! Polls the data for `ssi top` on a separate thread, so that keys still work while a node is unresponsive.

use crate::Error;
use crate::verb::ps::census::{Census, take};
use crate::verb::view;
use admin::SocketPaths;
use admin::wire::{Load, RequestKind, View};
use pm::migrate::{Client, Move};
use std::io::{Read, Write};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::net::UnixStream;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::time::Duration;

/// The cluster at one moment.
#[derive(Debug)]
pub struct Snapshot {
    /// The nodes.
    pub table: View,
    /// Their loads.
    pub loads: Vec<Load>,
    /// The processes.
    pub census: Census,
    /// The latest migrations, oldest first.
    pub moves: Vec<Move>,
}

/// A snapshot, or why there is none.
pub type News = Result<Box<Snapshot>, String>;

/// A handle to the polling thread, which ends when this is dropped.
pub struct Feed {
    news: Receiver<News>,
    hurry: Sender<()>,
    bell: UnixStream,
}

impl Feed {
    /// Starts polling, at once and then every `delay`.
    ///
    /// # Errors
    /// The thread or its socket pair cannot be created.
    pub fn start(place: SocketPaths, delay: Duration) -> Result<Feed, Error> {
        let (news_in, news) = channel();
        let (hurry, hurried) = channel();
        let (bell, mut ring) = UnixStream::pair().map_err(Error::step("make a socket pair"))?;
        bell.set_nonblocking(true).map_err(Error::step("make a socket pair"))?;
        let ask = move || {
            loop {
                let told = look(&place).map_err(|error| error.to_string());
                if news_in.send(told).is_err() || ring.write_all(&[1]).is_err() {
                    return;
                }
                if hurried.recv_timeout(delay) == Err(RecvTimeoutError::Disconnected) {
                    return;
                }
            }
        };
        std::thread::Builder::new().name("feed".into()).spawn(ask).map_err(Error::step("start a thread"))?;
        Ok(Feed { news, hurry, bell })
    }

    /// The results that have arrived.
    pub fn take(&self) -> Vec<News> {
        let mut rung = [0; 16];
        // The socket only signals readiness, so an empty read is fine.
        let _ = (&self.bell).read(&mut rung);
        self.news.try_iter().collect()
    }

    /// Polls again immediately.
    pub fn hurry(&self) {
        // The thread ends only when this handle is dropped.
        let _ = self.hurry.send(());
    }
}

impl AsFd for Feed {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.bell.as_fd()
    }
}

fn look(place: &SocketPaths) -> Result<Box<Snapshot>, Error> {
    let (table, _) = view(place)?;
    let loads = place.ask(RequestKind::Loads(()))?.loads;
    // An older daemon has no migration history.
    let moves =
        Client::connect(&place.admin_socket()).and_then(|mut client| client.history()).unwrap_or_default();
    Ok(Box::new(Snapshot { table, loads, moves, census: take(place, false)? }))
}
