//! Starts the migration service, and gives it what it needs of membership, loads and batch systems.

use base::NodeId;
use launcher::hosts::Resolver;
use pm::daemon::{MigrationConfig, MigrationHandle};
use rustix::fs::{Mode, OFlags, ResolveFlags};
use std::io::Read;
use std::path::Path;

/// Bytes of a node file that are read.
const NODE_FILE_BYTES_MAX: u64 = 1 << 20;

/// What the migration service needs of membership and of the nodes' loads.
struct MigrationContext {
    load: loadlevel::Handle,
    membership: membership::Handle,
    node: NodeId,
}

pub fn start(
    pm: &pm::Handle,
    load: &loadlevel::Handle,
    membership: &membership::Handle,
    node: NodeId,
) -> MigrationHandle {
    MigrationHandle::start(pm, MigrationContext { load: load.clone(), membership: membership.clone(), node })
}

impl MigrationConfig for MigrationContext {
    fn find_node(&self, word: &str) -> Option<NodeId> {
        let named = self.membership.view().find(word).map(membership::Node::node_id);
        named.or_else(|| self.load.fastnode().filter(|_| word == "fast"))
    }

    fn refusal(&self, memory_bytes: u64) -> Option<String> {
        if self.membership.view().node(self.node).is_some_and(|node| node.drained) {
            return Some("the node is drained".into());
        }
        let own = self.load.table().into_iter().find(|load| load.sample.node == self.node.0)?.sample;
        let free = own.memory_total.saturating_sub(own.memory_used);
        (memory_bytes > free).then(|| {
            format!("it needs {} MiB of memory, and {} MiB are available", memory_bytes >> 20, free >> 20)
        })
    }

    fn allocation(&self, process: &Path) -> Option<Vec<NodeId>> {
        let environment = std::fs::read(process.join("environ")).ok()?;
        let variable = |name: &str| {
            let mut entries =
                environment.split(|byte| *byte == 0).filter_map(|entry| str::from_utf8(entry).ok());
            entries
                .find_map(|entry| entry.strip_prefix(name)?.strip_prefix('='))
                .filter(|value| !value.is_empty())
        };
        let list = match variable("SLURM_JOB_NODELIST").or_else(|| variable("SLURM_NODELIST")) {
            Some(list) => list.to_owned(),
            None => node_file(process, variable("PBS_NODEFILE")?).unwrap_or_default(),
        };
        // An invalid host list gives an empty allocation, which allows no migration.
        let view = crate::daemon::admin::table::view(&self.membership.view());
        let hosts = Resolver::new(&view, self.node).list("the allocation", &list).unwrap_or_default();
        Some(hosts.iter().map(|host| host.node).collect())
    }
}

/// The hosts in a file that the process names, separated by commas.
fn node_file(process: &Path, path: &str) -> Option<String> {
    let root = rustix::fs::open(process.join("root"), OFlags::PATH | OFlags::CLOEXEC, Mode::empty()).ok()?;
    let handle =
        rustix::fs::openat2(root, path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty(), ResolveFlags::IN_ROOT)
            .ok()?;
    // The user chooses the path, and opening a device may have effects.
    let handle = std::fs::File::from(handle);
    handle.metadata().ok().filter(|found| found.is_file() && found.len() > 0)?;
    let file =
        std::fs::File::open(format!("/proc/self/fd/{}", std::os::fd::AsRawFd::as_raw_fd(&handle))).ok()?;
    let mut text = String::new();
    file.take(NODE_FILE_BYTES_MAX).read_to_string(&mut text).ok()?;
    Some(
        text.split_whitespace()
            .collect::<std::collections::BTreeSet<_>>()
            .into_iter()
            .collect::<Vec<_>>()
            .join(","),
    )
}
