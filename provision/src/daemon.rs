//! The part in `ssid`: serves the settings to commands, and starts the tasks that follow them.

use crate::wire::{Operation, Reply, Request, SERVICE, Stored, Topic};
use crate::{Error, Setting, accounts, inquiry, netboot, root};
use forwarder::NodeView;
use membership::table::rules::INFO_BYTES_MAX;
use prost::Message;
use records::{Records, Refusal, Table, Transaction, Version};
use service::local::{Access, is_administrator};
use service::{Context, Duplicate};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

const PREFIX: &str = "provision/";
/// The settings that every user may read.
const PUBLIC: [&str; 2] = [root::Roots::KEY, netboot::Netboot::KEY];

/// What the daemon supplies.
pub struct Config {
    /// The table of records.
    pub table: Table,
    /// For this node's properties.
    pub membership: membership::Handle,
    /// This node's view.
    pub view: NodeView,
    /// Where the view has the cluster's filesystem.
    pub mount: PathBuf,
    /// The nodes share one host, which must stay as it is.
    pub is_local_cluster: bool,
}

/// The accounts that this node has published.
type Published = (Version, Arc<accounts::Accounts>);

pub(crate) struct Daemon {
    pub context: Context,
    pub config: Config,
    pub accounts: Arc<tokio::sync::Mutex<Option<Published>>>,
    /// Held while the helper for the root runs.
    pub helper: tokio::sync::Mutex<()>,
    /// A check on request has failed, which the agent has yet to notice.
    pub is_root_damaged: AtomicBool,
}

/// Starts the parts in a daemon.
///
/// # Errors
/// A name or number is in use.
pub fn start(context: &Context, config: Config) -> Result<root::Agent, Duplicate> {
    let (accounts, helper, is_root_damaged) = Default::default();
    let daemon = Arc::new(Daemon { context: context.clone(), config, accounts, helper, is_root_damaged });
    inquiry::serve(daemon.clone())?;
    service::task::spawn(accounts::agent::run(daemon.clone()));
    service::task::spawn(netboot::report_image(daemon.clone()));
    let root = root::Agent(daemon.clone());
    context.local.register(SERVICE, Access::Cluster, move |connection| {
        let (daemon, is_privileged) = (daemon.clone(), is_administrator(connection.peer.uid()));
        async move { connection.reply_to_each(|request| daemon.reply(request, is_privileged)).await }
    })?;
    Ok(root)
}

fn find(records: &Records, key: &str) -> Option<Stored> {
    let whole = [PREFIX, key].concat();
    let record = records.with_prefix(&whole).find(|record| record.key == whole)?;
    Some(Stored { key: key.into(), version: record.version, value: Vec::decode(record.value.clone()).ok()? })
}

/// A setting in a copy of the table; `None` if it was never written, or the copy is still empty.
pub(crate) fn setting<S: Setting>(records: &Records) -> Option<S> {
    S::decode(&*find(records, S::KEY)?.value).ok()
}

pub(crate) fn version<S: Setting>(records: &Records) -> Version {
    records.version(&[PREFIX, S::KEY].concat())
}

impl Daemon {
    /// Sets or removes a property of this node; false if that has failed.
    pub async fn report(&self, key: &str, value: &str) -> bool {
        let (view, node) = (self.context.view(), self.context.node);
        let short = (0..=INFO_BYTES_MAX).rev().find_map(|end| value.get(..end)).unwrap_or_default();
        let known = view.node(node).and_then(|own| own.info.iter().find(|property| property.key == key));
        if known.map_or("", |property| &property.value) == short {
            return true;
        }
        tracing::info!("{key} = {value:?}");
        self.config.membership.set_info(node, key, short).await.is_ok()
    }

    async fn reply(&self, request: Request, is_privileged: bool) -> Reply {
        let result = self.execute(request, is_privileged).await;
        result.unwrap_or_else(|error| Reply { error: error.to_string(), ..Reply::default() })
    }

    async fn execute(&self, request: Request, is_privileged: bool) -> Result<Reply, Error> {
        let (table, mut reply) = (&self.config.table, Reply::default());
        let read = |records: &Records, key: String| match is_privileged || PUBLIC.contains(&&*key) {
            true => Ok(find(records, &key).unwrap_or(Stored { key, ..Stored::default() })),
            false => Err(Error::NotRoot),
        };
        match request.operation {
            Some(Operation::Get(key)) => reply.stored = read(&*table.read().await?, key)?,
            Some(Operation::GetCached(key)) => reply.stored = read(&table.watch().borrow(), key)?,
            Some(Operation::Put(_)) if !is_privileged => return Err(Error::NotRoot),
            Some(Operation::Put(Stored { key, version, value })) => {
                let mut transaction = Transaction::default();
                transaction.put(&[PREFIX, &key].concat(), Version(version), &value);
                match table.commit(transaction).await {
                    Err(records::Error::Refused(Refusal::Conflict)) => reply.is_conflict = true,
                    result => result?,
                }
            }
            Some(Operation::MountPoint(())) => reply.mount_point = self.config.mount.to_string_lossy().into(),
            Some(Operation::Ask(question)) if question.topic() == Topic::ActiveUsers && !is_privileged => {
                return Err(Error::NotRoot);
            }
            Some(Operation::Ask(question)) => reply.reports = inquiry::ask_all(self, question).await,
            None => reply.error = "this ssid is older than the command; run `ssi node reload`".into(),
        }
        Ok(reply)
    }
}
