//! The parts in `ssid`. While there are no addresses, they only wait.

mod agent;
mod inspection;
mod requests;
mod site;

use crate::holding::blocking;
use crate::host;
use crate::network::from_octets;
use crate::record::Reservations;
use crate::wire::{Poll, PollReply};
use parking_lot::Mutex;
use records::Table;
use service::numbers::ADDRESS_POLLS;
use service::{Context, Duplicate};
use site::Site;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;
use tokio::task::JoinHandle;

struct Daemon {
    context: Context,
    table: Table,
    run_dir: PathBuf,
    /// This node's part in each address that has a director.
    sites: Mutex<BTreeMap<IpAddr, Arc<Site>>>,
}

/// Starts the addresses' parts in a daemon. `run_dir` is the node's run directory.
///
/// # Errors
/// A name or number is in use.
pub fn start(context: &Context, table: Table, run_dir: PathBuf) -> Result<(), Duplicate> {
    let daemon = Arc::new(Daemon { context: context.clone(), table, run_dir, sites: Mutex::default() });
    let polled = daemon.clone();
    context.serve(ADDRESS_POLLS, move |from, poll: Poll| {
        let site = from_octets(&poll.ip).and_then(|ip| polled.sites.lock().get(&ip).cloned());
        async move {
            let Some(site) = site else { return PollReply::default() };
            site.answer(from, poll).await
        }
    })?;
    inspection::serve(context)?;
    requests::serve(&daemon)?;
    service::task::spawn(follow_table(daemon));
    Ok(())
}

/// Keeps an agent for each address in the table, and removes what is left of all others.
async fn follow_table(daemon: Arc<Daemon>) {
    let (mut records, mut known) = (daemon.table.watch(), None);
    let mut agents: BTreeMap<IpAddr, (Arc<Site>, JoinHandle<()>)> = BTreeMap::new();
    // Until the first records have arrived, an earlier daemon's addresses must stay.
    if records.wait_for(|records| records.revision() > 0).await.is_ok() {
        records.mark_changed();
    }
    while records.changed().await.is_ok() {
        let wanted = Reservations::decode(&records.borrow_and_update());
        if known.replace(wanted.clone()).as_ref() == Some(&wanted) {
            continue;
        }
        let is_outdated = |ip: &IpAddr, site: &Site| wanted.0.get(ip) != Some(&site.reservation);
        let outdated: BTreeMap<_, _>;
        (outdated, agents) = agents.into_iter().partition(|(ip, (site, _))| is_outdated(ip, site));
        let mut stale = host::installed(&daemon.run_dir);
        stale.retain(|ip| !wanted.0.contains_key(ip));
        for (ip, (site, agent)) in outdated {
            daemon.sites.lock().remove(&ip);
            site.close();
            let _ = agent.await;
            stale.push(ip);
        }
        let run_dir = daemon.run_dir.clone();
        blocking(move || stale.into_iter().for_each(|ip| host::withdraw(&run_dir, ip))).await;
        for (ip, reservation) in wanted.0.into_iter().filter(|(_, each)| each.service.is_none()) {
            agents.entry(ip).or_insert_with(|| {
                let site = Arc::new(Site::new(daemon.context.node, &daemon.run_dir, reservation));
                daemon.sites.lock().insert(ip, site.clone());
                (site.clone(), service::task::spawn(agent::run(daemon.context.clone(), site)))
            });
        }
    }
}
