//! Makes this node do what the table says, and writes back what its runners report. A restarted daemon finds its runners by the
//! instances in the table.

use super::{Daemon, lease, link};
use crate::model::{Duty, Offer, RecordId, Report, State};
use crate::runner::{self, Assignment, log};
use parking_lot::Mutex;
use records::Transaction;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tokio::sync::{Notify, Semaphore, watch};
use tokio::task::JoinHandle;

/// The runners that start at once.
const STARTS_MAX: usize = 4;

pub struct Agent {
    pub daemon: Arc<Daemon>,
    pub starts: Semaphore,
    /// The latest report of each instance.
    reports: Mutex<BTreeMap<RecordId, Report>>,
    reported: Notify,
}

pub fn start(daemon: Arc<Daemon>) {
    let starts = Semaphore::new(STARTS_MAX);
    let agent = Arc::new(Agent { daemon, starts, reports: Mutex::default(), reported: Notify::new() });
    service::task::spawn(agent.clone().dispatch());
    service::task::spawn(agent.clone().tidy());
    service::task::spawn(agent.publish());
}

impl Agent {
    pub fn report(&self, instance: RecordId, report: Report) {
        self.reports.lock().insert(instance, report);
        self.reported.notify_one();
    }

    /// Keeps a link to a runner for each instance of this node. It never waits for the table.
    async fn dispatch(self: Arc<Self>) {
        let (context, mut records) = (&self.daemon.context, self.daemon.config.table.watch());
        let mut links: BTreeMap<RecordId, watch::Sender<Duty>> = BTreeMap::new();
        let mut guard: Option<JoinHandle<()>> = None;
        // The first records may have arrived before this task.
        if records.wait_for(|records| records.revision() > 0).await.is_ok() {
            records.mark_changed();
        }
        while records.changed().await.is_ok() {
            let (state, mut previous) = (self.daemon.state(), std::mem::take(&mut links));
            for entry in state.entries.values() {
                for instance in &entry.instances {
                    let Some(duty) = entry.duty(instance, context.node, context.incarnation.0) else {
                        continue;
                    };
                    let link = previous.remove(&instance.id).unwrap_or_else(|| {
                        let [_, log] = log::names(&entry.name, entry.service.id);
                        let assignment = Assignment {
                            name: entry.name.clone(),
                            program: entry.service.definition.program.clone(),
                            uid: entry.service.uid,
                            gid: entry.service.gid,
                            log,
                            report: instance.report.clone(),
                        };
                        let (link, duties) = watch::channel(duty);
                        service::task::spawn(link::run(self.clone(), instance.id, assignment, duties));
                        link
                    });
                    link.send_if_modified(|known| std::mem::replace(known, duty) != duty);
                    links.insert(instance.id, link);
                }
            }
            self.reports.lock().retain(|id, _| links.contains_key(id));
            if links.is_empty() {
                guard.take().inspect(JoinHandle::abort);
            } else {
                guard.get_or_insert_with(|| service::task::spawn(lease::guard(self.daemon.clone())));
            }
        }
    }

    /// Removes stale files whenever the set of services changes. Nothing else waits for the disk.
    async fn tidy(self: Arc<Self>) {
        let (mut records, mut known) = (self.daemon.config.table.watch(), None);
        // Until the first records have arrived, the files must stay.
        while records.wait_for(|records| records.revision() > 0).await.is_ok() {
            let services: Vec<_> =
                self.daemon.state().entries.values().map(|entry| entry.service.id).collect();
            if known.replace(services) != known {
                let agent = self.clone();
                let _ = service::task::spawn_blocking(move || agent.remove_stale_files()).await;
            }
            if records.changed().await.is_err() {
                return;
            }
        }
    }

    /// Removes the logs of removed services, and the sockets of former instances.
    fn remove_stale_files(&self) {
        // The files are listed first, so that none is newer than the records.
        let directories = [self.daemon.sockets(), self.daemon.directory()];
        let files: Vec<_> = directories.iter().flat_map(std::fs::read_dir).flatten().flatten().collect();
        let (state, mut needed) = (self.daemon.state(), BTreeSet::new());
        for entry in state.entries.values() {
            needed.extend(log::names(&entry.name, entry.service.id));
            needed.extend(entry.instances.iter().map(|instance| runner::socket_name(instance.id)));
        }
        for file in files {
            if !file.file_name().to_str().is_some_and(|name| needed.contains(name)) {
                let _ = std::fs::remove_file(file.path());
            }
        }
    }

    /// Writes the node's offer and the reports into the table, until it has them.
    async fn publish(self: Arc<Self>) {
        let (mut records, mut leaving) = (self.daemon.config.table.watch(), self.daemon.leaving.subscribe());
        loop {
            records.mark_unchanged();
            let is_leaving = *leaving.borrow_and_update() > 0;
            let transactions = self.unpublished(&self.daemon.state(), is_leaving);
            if !transactions.is_empty() {
                self.daemon.commit_all(transactions).await;
                continue;
            }
            tokio::select! {
                _ = records.changed() => {}
                _ = leaving.changed() => {}
                () = self.reported.notified() => {}
            }
        }
    }

    fn unpublished(&self, state: &State, is_leaving: bool) -> Vec<Transaction> {
        let (node, incarnation) = (self.daemon.context.node, self.daemon.context.incarnation.0);
        let halts_all = self.daemon.halting.load(Ordering::SeqCst) > 0;
        let (offer, mut transactions) =
            (Offer { incarnation, is_leaving, knows_types: true, halts_all }, Vec::new());
        if !state.entries.is_empty() && state.offer(node, incarnation) != Some(&offer) {
            let mut transaction = Transaction::default();
            state.put_offer(&mut transaction, node, &offer);
            transactions.push(transaction);
        }
        let reports = self.reports.lock();
        for entry in state.entries.values() {
            for instance in entry.instances.iter().filter(|own| entry.duty(own, node, incarnation).is_some())
            {
                if let Some(report) = reports.get(&instance.id).filter(|report| **report != instance.report) {
                    let mut transaction = Transaction::default();
                    instance.update(&mut transaction, |instance| instance.report = report.clone());
                    transactions.push(transaction);
                }
            }
        }
        transactions
    }
}
