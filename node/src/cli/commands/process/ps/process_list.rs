//! Fetches the cluster's process list page by page, and caches user names.

use crate::Error;
use crate::sys::user_name;
use admin::SocketPaths;
use admin::wire::{Process, ProcessesRequest, RequestKind};
use std::collections::{BTreeSet, HashMap};

#[doc(hidden)]
pub use crate::compat::commands_ps_process_list::*;

/// All processes of the cluster, ordered by pid.
#[derive(Debug, Default)]
pub struct ProcessList {
    /// The processes.
    pub rows: Vec<Process>,
    /// Nodes that are alive and did not answer.
    pub silent: BTreeSet<u32>,
}

/// Fetches the whole list.
///
/// # Errors
/// No daemon responds, or it is too old for this request.
pub fn fetch(sockets: &SocketPaths, jobs: bool) -> Result<ProcessList, Error> {
    let (mut list, mut after) = (ProcessList::default(), 0);
    loop {
        let reply = sockets.ask(RequestKind::Processes(ProcessesRequest { after, jobs }))?;
        let page = reply.processes.unwrap_or_default();
        let last = page.rows.last().map_or(after, |row| row.pid);
        list.rows.extend(page.rows);
        list.silent.extend(page.silent);
        if !page.more || last <= after {
            return Ok(list);
        }
        after = last;
    }
}

/// The names of users, each looked up once.
#[derive(Debug, Default)]
pub struct UserNames {
    known: HashMap<u32, String>,
}

impl UserNames {
    /// The name of a user, or the number.
    pub fn name(&mut self, uid: u32) -> &str {
        self.known.entry(uid).or_insert_with(|| user_name(uid).unwrap_or_else(|| uid.to_string()))
    }

    /// True if the name or number denotes the user `uid`.
    pub fn is(&mut self, uid: u32, said: &str) -> bool {
        uid.to_string() == said || self.name(uid) == said
    }
}
