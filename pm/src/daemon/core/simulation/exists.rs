//! The checker that looks up every live process from every live node at each step; none may be reported missing.

use super::MILLISECOND;
use super::world::World;
use crate::daemon::core::routes::Route;
use crate::daemon::limits::KILL_TIMEOUT;
use std::collections::BTreeSet;

/// The result of a lookup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LookupResult {
    /// The process was found.
    Yes,
    /// Retry: a daemon on the path is restarting, or lacks a report.
    Later,
    /// The lookup returned "no such process".
    No,
}

/// The state that lookups depend on: live processes, the cores' route versions, exited clients, and reserved pids.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct LookupCheckState {
    living: Vec<u32>,
    routes: Vec<(u32, u64, u64)>,
    gone: usize,
    reserved: usize,
}

impl World {
    /// Asserts that no lookup of a live process fails, or stays undecided for too long.
    pub(super) fn check_exists(&mut self) {
        let living = self.living();
        let routes =
            self.cores.iter().map(|(node, (incarnation, core))| (*node, *incarnation, core.routes_version()));
        let known = LookupCheckState {
            routes: routes.collect(),
            gone: self.clients.iter().filter(|client| client.gone).count(),
            reserved: self.reserved.values().map(BTreeSet::len).sum(),
            living: living.clone(),
        };
        if self.unknown.is_empty() && self.checked.as_ref() == Some(&known) {
            return;
        }
        self.checked = Some(known);
        let mut unknown = std::mem::take(&mut self.unknown);
        unknown.retain(|(requester, pid), _| self.cores.contains_key(requester) && living.contains(pid));
        for pid in living {
            for requester in self.cores.keys() {
                let found = self.find(*requester, pid);
                let now = self.now / MILLISECOND;
                assert!(
                    found != LookupResult::No,
                    "{now} ms: node {requester} does not find process {pid}, which lives"
                );
                if found == LookupResult::Yes {
                    unknown.remove(&(*requester, pid));
                    continue;
                }
                let since = *unknown.entry((*requester, pid)).or_insert(now);
                let timeout = KILL_TIMEOUT.as_millis() as u64;
                assert!(
                    now - since < timeout,
                    "{now} ms: node {requester} has not found process {pid} for {timeout} ms"
                );
            }
        }
        self.unknown = unknown;
    }

    /// All live processes, except those being killed because their client is gone.
    fn living(&self) -> Vec<u32> {
        let wanted = |session| {
            let client = self.clients.iter().find(|client| client.session == session);
            client.is_some_and(|client| !client.gone || self.dead == Some(client.node))
        };
        let processes = self.processes.values().flatten();
        let living = processes.filter(|(id, process)| process.change.is_none() && wanted(id.session));
        living.map(|(_, process)| process.pid).collect()
    }

    /// kill(pid, 0) by a process of the given node, as if messages took no time.
    fn find(&self, requester: u32, pid: u32) -> LookupResult {
        let mut at = requester;
        let mut route = match self.has(at, pid) {
            true => Route::Here,
            false => self.cores[&at].1.routes().from_here(pid as i32),
        };
        for _ in 0..3 {
            match route {
                Route::Here if self.has(at, pid) => return LookupResult::Yes,
                Route::Here if !self.cores[&at].1.routes().is_final(pid as i32) => {
                    return LookupResult::Later;
                }
                Route::Here | Route::Errno(_) => return LookupResult::No,
                Route::Unknown => return LookupResult::Later,
                Route::Node(node) => {
                    let Some((_, core)) = self.cores.get(&node.0) else { return LookupResult::Later };
                    at = node.0;
                    route = core.routes().from_peer(pid as i32);
                }
            }
        }
        panic!("a question about {pid} goes in circles from node {requester}");
    }

    /// True if the kernel of `node` has the pid: for a task, a client or shadow, or a reserving proxy.
    pub(super) fn has(&self, node: u32, pid: u32) -> bool {
        self.processes[&node].values().any(|process| process.pid == pid && process.change.is_none())
            || self.clients.iter().any(|client| client.node == node && client.pid == pid && !client.gone)
            || self.reserved.get(&node).is_some_and(|reserved| reserved.contains(&pid))
    }
}
