//! `ssi fs df`.

use crate::cli::commands::{CommandResult, print_json, print_table};
use crate::client::files::stores::spaces;
use crate::units::format_bytes;
use admin::SocketPaths;
use admin::wire::{ObjectServerSpace, RequestKind};
use lustre_like_fs::local::{DiskNumber, StoreNumber, StoreSpace};
use serde_json::json;

pub fn show(sockets: &SocketPaths, json: bool) -> CommandResult {
    let (nodes, disks) = (sockets.ask_data(RequestKind::Space(()))?.space, spaces(sockets)?);
    let number = |disk: &StoreSpace| StoreNumber(disk.store);
    let sizes = |disk: &StoreSpace| disk.space.map_or((0, 0), |space| (space.total, space.available));
    if json {
        let disk = |disk: &StoreSpace| {
            let (total, free) = sizes(disk);
            json!({"disk": number(disk).disk().0, "directory": disk.directory, "total": total, "free": free,
                "error": disk.error})
        };
        let row = |node: &ObjectServerSpace| {
            let own: Vec<_> =
                disks.iter().filter(|own| number(own).node().0 == node.node).map(disk).collect();
            json!({"node": node.node, "total": node.total, "free": node.free, "error": node.error, "disks": own})
        };
        return print_json(&nodes.iter().map(row).collect());
    }
    if disks.iter().all(|disk| number(disk).disk() == DiskNumber::FIRST) {
        let rows: Vec<_> =
            nodes.iter().map(|node| cells(node.node, (node.total, node.free), &node.error)).collect();
        return print_table(&["NODE", "SIZE", "USED", "FREE"], &rows).map(|()| 0);
    }
    let row = |disk: &StoreSpace| {
        let state = if disk.error.is_empty() { "" } else { "out of service" };
        let place = [number(disk).disk().to_string(), disk.directory.clone()];
        cells(number(disk).node().0, sizes(disk), state).into_iter().chain(place).collect()
    };
    print_table(
        &["NODE", "SIZE", "USED", "FREE", "DISK", "DIRECTORY"],
        &disks.iter().map(row).collect::<Vec<_>>(),
    )?;
    for disk in disks.iter().filter(|disk| !disk.error.is_empty()) {
        crate::say!("{}:{}: {}", number(disk).node(), number(disk).disk(), disk.error)?;
    }
    Ok(0)
}

fn cells(node: u32, (total, free): (u64, u64), error: &str) -> Vec<String> {
    let sizes = match error {
        "" => [total, total.saturating_sub(free), free].map(format_bytes),
        error => [error.to_owned(), String::new(), String::new()],
    };
    std::iter::once(node.to_string()).chain(sizes).collect()
}
