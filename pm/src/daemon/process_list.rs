//! The cluster's process list for `ssi ps` and `ssi top`, about 100 bytes per process.
//!
//! Each node lists its own processes, and the queried node merges the pages. For a remote task, the parent, group and session
//! come from its home: from the shadow (a remote task's stand-in on its home node), or from the command that started it (`ssirun`).
//!
//! Invariant: a page holds every process from the requested pid to its last, each once.

use crate::daemon::RuntimeState;
use crate::daemon::limits::TABLE_TIMEOUT;
use crate::procfs::{HidePid, ReaderIds, pids, read_summary};
use crate::sys::kernel_file::read_status;
use crate::wire::peer::{PeerReply, RequestBody};
use admin::wire::{PROCESSES_MAX, Process, ProcessList, ProcessesRequest};
use base::NodeId;
use futures_util::future::join_all;
use std::collections::BTreeMap;
use std::os::fd::AsFd;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Time limit for reading one page; the requester waits for `TABLE_TIMEOUT`.
const READ_TIME_MAX: Duration = Duration::from_millis(250);

/// Handles a peer's `Census` request.
pub(crate) async fn local(shared: &Arc<RuntimeState>, wanted: ProcessesRequest) -> PeerReply {
    PeerReply { census: Some(own(shared, wanted).await), ..PeerReply::default() }
}

/// A page of this node's processes.
async fn own(shared: &Arc<RuntimeState>, wanted: ProcessesRequest) -> ProcessList {
    let Some(procfs) = shared.procfs.clone() else { return ProcessList::default() };
    let routes = shared.routes();
    let (node, first) = (shared.node().0, routes.regions().node_local().end);
    let shadows = routes.shadows();
    let read = service::task::spawn_blocking(move || {
        let after = wanted.after.max(first.saturating_sub(1));
        let (mut rows, begun) = (Vec::new(), Instant::now());
        let mut pids = pids(procfs.as_fd()).into_iter().filter(|pid| *pid > after);
        for pid in pids.by_ref() {
            rows.extend(read_summary(procfs.as_fd(), pid, wanted.jobs));
            if rows.len() == PROCESSES_MAX || !rows.is_empty() && begun.elapsed() > READ_TIME_MAX {
                break;
            }
        }
        ProcessList { rows, more: pids.next().is_some(), silent: Vec::new() }
    });
    let mut page = read.await.unwrap_or_default();
    for row in &mut page.rows {
        row.node = node;
        row.shadow = shadows.contains(&row.pid);
        // A placeholder does not have the real process's parent or group.
        if routes.is_kin(row.pid) {
            (row.parent, row.group) = (0, 0);
        }
    }
    let end = if page.more { page.rows.last().map_or(0, |row| row.pid) } else { u32::MAX };
    let children = shared
        .started_by()
        .into_iter()
        .filter(|(pid, _)| (wanted.after.saturating_add(1)..=end).contains(pid));
    page.rows.extend(children.map(|(pid, parent)| Process {
        pid,
        parent,
        shadow: true,
        ..Process::default()
    }));
    page.rows.sort_by_key(|row| row.pid);
    page
}

/// The requesting process, with ids in this daemon's namespaces.
#[derive(Clone, Copy, Debug)]
pub struct Requester {
    /// The effective uid.
    pub uid: u32,
    /// The effective gid.
    pub gid: u32,
    /// The pid.
    pub pid: u32,
}

/// A page of all nodes' processes, without those that this node's /proc hides from the requester.
pub(crate) async fn cluster_page(
    shared: &Arc<RuntimeState>,
    mut wanted: ProcessesRequest,
    requester: Requester,
) -> ProcessList {
    let hiding = shared.procfs.as_ref().map(|procfs| HidePid::of_view(procfs.as_fd())).unwrap_or_default();
    let status = read_status(format!("/proc/{}/status", requester.pid));
    let (reader, groups) =
        (ReaderIds { uid: requester.uid, gid: requester.gid }, Vec::from_iter(status.ids("Groups")));
    loop {
        let mut page = all(shared, wanted).await;
        let last = page.rows.last().map_or(u32::MAX, |row| row.pid);
        page.rows.retain(|row| !hiding.hides(1, (row.uid, row.gid), reader, || groups.clone()));
        // Never return an empty page early: the next request starts from this page's last pid.
        if !page.more || !page.rows.is_empty() {
            return page;
        }
        wanted.after = last;
    }
}

async fn all(shared: &Arc<RuntimeState>, wanted: ProcessesRequest) -> ProcessList {
    let routes = shared.routes();
    let ask = async |node: NodeId| {
        let page = if node == shared.node() {
            Some(own(shared, wanted).await)
        } else {
            let reply = shared.request(node, RequestBody::Census(wanted), TABLE_TIMEOUT).await;
            reply.ok().and_then(|reply| reply.census)
        };
        (node, page)
    };
    let pages = join_all(routes.nodes().alive().map(ask)).await;
    let silent = pages.iter().filter(|(_, page)| page.is_none()).map(|(node, _)| node.0).collect();
    ProcessList { silent, ..merge(pages.into_iter().filter_map(|(_, page)| page)) }
}

/// Merges the nodes' pages.
fn merge(pages: impl Iterator<Item = ProcessList>) -> ProcessList {
    let (mut rows, mut shadows) = (BTreeMap::new(), BTreeMap::new());
    // A node with more pages has unlisted processes beyond its last pid.
    let mut end = u32::MAX;
    for page in pages {
        if page.more {
            end = end.min(page.rows.last().map_or(0, |row| row.pid));
        }
        for row in page.rows.into_iter().filter(|row| !row.shadow || row.parent != 0) {
            let place = if row.shadow { &mut shadows } else { &mut rows };
            place.insert(row.pid, row);
        }
    }
    let mut more = end < u32::MAX;
    let mut merged: Vec<Process> = rows.into_values().filter(|row| row.pid <= end).collect();
    if merged.len() > PROCESSES_MAX {
        merged.truncate(PROCESSES_MAX);
        more = true;
    }
    for row in &mut merged {
        if let Some(shadow) = shadows.remove(&row.pid) {
            row.parent = shadow.parent;
            // A command that only started the task shares neither group nor session with it.
            if shadow.group != 0 {
                (row.group, row.session) = (shadow.group, shadow.session);
            }
        }
    }
    ProcessList { rows: merged, more, silent: Vec::new() }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn page(node: u32, pids: &[u32], more: bool) -> ProcessList {
        let row = |pid: &u32| Process { node, pid: *pid, parent: 1, ..Process::default() };
        ProcessList { rows: pids.iter().map(row).collect(), more, silent: Vec::new() }
    }

    fn pids(page: &ProcessList) -> Vec<u32> {
        page.rows.iter().map(|row| row.pid).collect()
    }

    #[test]
    fn relatives_are_told_by_the_shadow() {
        let mut home = page(1, &[1030, 1031], false);
        home.rows[1] = Process { parent: 1030, group: 1031, shadow: true, ..home.rows[1].clone() };
        let all = merge([home, page(2, &[1031, 2050], false)].into_iter());
        assert_eq!(pids(&all), [1030, 1031, 2050]);
        assert_eq!((all.rows[1].node, all.rows[1].parent, all.rows[1].group), (2, 1030, 1031));
        assert!(!all.more);
    }

    #[test]
    fn a_page_ends_where_a_node_has_not_told_all() {
        let all = merge([page(1, &[10, 20, 30], true), page(2, &[15, 40], false)].into_iter());
        assert_eq!((pids(&all), all.more), (vec![10, 15, 20, 30], true));
        // A shadow whose task has exited is not listed.
        let mut gone = page(1, &[7], false);
        gone.rows[0].shadow = true;
        assert_eq!(pids(&merge([gone].into_iter())), []);
    }

    #[test]
    fn a_page_of_many_nodes_is_no_longer_than_one_of_one() {
        let many: Vec<u32> = (1..=PROCESSES_MAX as u32).map(|n| n * 2).collect();
        let odd: Vec<u32> = many.iter().map(|n| n + 1).collect();
        let all = merge([page(1, &many, false), page(2, &odd, false)].into_iter());
        assert_eq!((all.rows.len(), all.more), (PROCESSES_MAX, true));
        assert_eq!(all.rows.last().unwrap().pid, PROCESSES_MAX as u32 + 1);
    }
}
