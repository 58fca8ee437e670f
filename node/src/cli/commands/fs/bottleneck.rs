//! The part of `ssi fs stats --interval` that says what limits this node's transfers.

use crate::cli::commands::{CommandResult, print_table};
use crate::say;
use crate::utilisation::{Resource, SERVICE, Sample, Utilisation, limit};
use admin::SocketPaths;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(5);

/// Empty if the daemon is too old to have one, or a hung disk holds it up. The other statistics are still shown then.
pub fn sample(sockets: &SocketPaths) -> Sample {
    let exchange = || {
        let mut client = base::Client::open(&sockets.data_socket(), SERVICE)?;
        client.set_timeout(Some(TIMEOUT))?;
        client.call::<Sample>(&())
    };
    exchange().unwrap_or_default()
}

fn name(resource: Resource) -> &'static str {
    match resource {
        Resource::Link => "link",
        Resource::Processor => "processor",
        Resource::Disk => "disk",
    }
}

pub fn print(busiest: &[Utilisation]) -> CommandResult {
    if busiest.is_empty() {
        return Ok(0);
    }
    let row = |one: &Utilisation| {
        vec![name(one.resource).into(), format!("{:.0}%", one.busy * 100.0), one.name.clone()]
    };
    say!("")?;
    print_table(&["RESOURCE", "BUSY", "BUSIEST"], &Vec::from_iter(busiest.iter().map(row)))?;
    match limit(busiest) {
        Some(resource) => say!("Transfers are limited by this node's {}.", name(resource))?,
        None => say!("None of these limits transfers; look at the other nodes, and at the program.")?,
    }
    Ok(0)
}
