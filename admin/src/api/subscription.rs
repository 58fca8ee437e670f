//! Reads transitions, by position or as they happen.
//!
//! Invariant: the client tracks its own position and sends it with each request, so a daemon restart loses and repeats nothing.

use super::change::{Change, TransId, changes};
use super::{Cluster, TransitionSelector};
use crate::client::{Client, REPLY_TIMEOUT, pause};
use crate::error::Error;
use crate::wire::{ErrorKind, RequestKind, Transition, TransitionsRequest, WAIT_MS_MAX};
use std::time::{Duration, Instant};

/// How long a waiting client keeps reconnecting to a restarting daemon.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(20);

impl Cluster {
    /// Looks up one change, relative to `id`.
    ///
    /// # Errors
    /// [`Error::NoTransition`] if there is none, [`Error::TooOld`], or no daemon responds.
    pub fn transition(&self, which: TransitionSelector, id: TransId) -> Result<Change, Error> {
        let found = match which {
            TransitionSelector::First => self.after(TransId::BEGINNING, |_| true)?,
            TransitionSelector::Next => self.after(id, |_| true)?,
            TransitionSelector::Last => self.before(u64::MAX, |_| true)?,
            TransitionSelector::Previous => {
                self.before(id.number().saturating_add(1), |change| change.id < id)?
            }
            TransitionSelector::This => {
                let page = self.page(id.number().saturating_sub(1), 0)?;
                page.iter().flat_map(changes).find(|change| change.id == id)
            }
        };
        found.ok_or(Error::NoTransition)
    }

    /// The first change after `id` in which a node enters or leaves UP; `None` if there is none yet.
    ///
    /// # Errors
    /// [`Error::TooOld`], or no daemon responds.
    pub fn next_simple(&self, id: TransId) -> Result<Option<Change>, Error> {
        self.after(id, Change::is_simple)
    }

    /// Waits for changes after `id`, and returns at most `max` of them (0 counts as 1). Returns none if `limit` expires first.
    ///
    /// # Errors
    /// [`Error::TooOld`]; [`Error::Interrupted`] by a signal; no daemon responds, and none restarts in time.
    pub fn wait(
        &self,
        id: TransId,
        simple: bool,
        max: usize,
        limit: Option<Duration>,
    ) -> Result<Vec<Change>, Error> {
        let until = limit.and_then(|limit| Instant::now().checked_add(limit));
        let left = || until.map(|until| until.saturating_duration_since(Instant::now()));
        let mut position = id.read_after();
        loop {
            let longest = Duration::from_millis(WAIT_MS_MAX.into());
            let timeout = left().map_or(longest, |left| left.min(longest));
            let page = self.wait_for_page(position, timeout)?;
            let found = page.iter().flat_map(changes).filter(|change| change.id > id);
            let found: Vec<Change> =
                found.filter(|change| !simple || change.is_simple()).take(max.max(1)).collect();
            if !found.is_empty() || (page.is_empty() && left().is_some_and(|left| left.is_zero())) {
                return Ok(found);
            }
            position = page.last().map_or(position, |last| last.number);
        }
    }

    /// The first matching change after `id`.
    fn after(&self, id: TransId, wanted: impl Fn(&Change) -> bool) -> Result<Option<Change>, Error> {
        let mut position = id.read_after();
        loop {
            let page = self.page(position, 0)?;
            let Some(last) = page.last() else { return Ok(None) };
            position = last.number;
            let found = page.iter().flat_map(changes).find(|change| change.id > id && wanted(change));
            if found.is_some() {
                return Ok(found);
            }
        }
    }

    /// The last matching change in a transition with a number below `number`.
    fn before(&self, number: u64, wanted: impl Fn(&Change) -> bool) -> Result<Option<Change>, Error> {
        let mut position = number;
        loop {
            let page = self.page(0, position)?;
            let Some(first) = page.first() else { return Ok(None) };
            position = first.number;
            let found = page.iter().flat_map(changes).filter(&wanted).last();
            if found.is_some() || position <= 1 {
                return Ok(found);
            }
        }
    }

    fn page(&self, after: u64, before: u64) -> Result<Vec<Transition>, Error> {
        let wanted = TransitionsRequest { after, before, ..Default::default() };
        let reply = self.paths.ask(RequestKind::Transitions(wanted));
        Ok(reply.map_err(|error| too_old(error, after))?.transitions)
    }

    /// Long-polls for transitions, reconnecting if the daemon restarts.
    fn wait_for_page(&self, after: u64, timeout: Duration) -> Result<Vec<Transition>, Error> {
        let until = Instant::now() + timeout;
        let mut down_since: Option<Instant> = None;
        loop {
            let left = until.saturating_duration_since(Instant::now());
            match self.wait_once(after, left) {
                Err(
                    error
                    @ (Error::NoDaemon { .. } | Error::Closed | Error::Broken(_) | Error::Silent { .. }),
                ) => {
                    let since = *down_since.get_or_insert_with(Instant::now);
                    if since.elapsed() > RECONNECT_TIMEOUT {
                        return Err(error);
                    }
                    if left.is_zero() {
                        return Ok(Vec::new());
                    }
                    pause()?;
                }
                result => return result,
            }
        }
    }

    fn wait_once(&self, after: u64, timeout: Duration) -> Result<Vec<Transition>, Error> {
        let wait_ms = u32::try_from(timeout.as_millis()).unwrap_or(WAIT_MS_MAX);
        let wanted = TransitionsRequest { after, wait_ms, ..Default::default() };
        let mut client = Client::connect(&self.paths.admin_socket())?;
        client.send(RequestKind::Transitions(wanted))?;
        let reply = client.receive(timeout + REPLY_TIMEOUT);
        Ok(reply.map_err(|error| too_old(error, after))?.transitions)
    }
}

fn too_old(error: Error, after: u64) -> Error {
    if error.why() == Some(ErrorKind::TooOld) { Error::TooOld(after) } else { error }
}
