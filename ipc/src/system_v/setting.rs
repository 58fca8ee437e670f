//! The setting that gives all processes cluster-wide keys. Each node mirrors its record in a file, which a restarted daemon
//! can use at once.

use super::directory::Directory;
use super::wire::Query;
use prost::Message;
use records::{Table, Transaction};
use service::local::{Connection, is_administrator};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

pub const SERVICE: &str = "ipc-keys";
const RECORD: &str = "ipc/cluster-keys";

/// A request, and its reply.
#[derive(Clone, PartialEq, Message)]
struct Scope {
    #[prost(string, tag = "1")]
    error: String,
    #[prost(bool, optional, tag = "2")]
    is_cluster: Option<bool>,
}

/// Whether all processes have cluster-wide keys, after setting that to `wanted`.
///
/// # Errors
/// The daemon does not reply, or refuses.
pub fn cluster_keys(admin_socket: &Path, wanted: Option<bool>) -> io::Result<bool> {
    let request = Scope { is_cluster: wanted, ..Scope::default() };
    let reply: Scope = base::Client::open(admin_socket, SERVICE)?.call(&request)?;
    reply.is_cluster.ok_or_else(|| io::Error::other(reply.error))
}

#[derive(Clone)]
pub struct Setting {
    pub table: Table,
    pub file: PathBuf,
}

impl Setting {
    pub async fn follow(self) {
        let mut records = self.table.watch();
        records.mark_changed();
        while records.changed().await.is_ok() {
            if let Err(error) = self.mirror() {
                tracing::error!("cannot change {}: {error}", self.file.display());
            }
        }
    }

    pub async fn reload(&self) -> io::Result<bool> {
        self.table.read().await.map_err(io::Error::other)?;
        self.mirror().map(|()| self.file.exists())
    }

    fn mirror(&self) -> io::Result<()> {
        let records = self.table.watch().borrow().clone();
        let wanted = records.with_prefix(RECORD).find_map(|record| bool::decode(record.value.clone()).ok());
        match wanted {
            Some(true) if !self.file.exists() => std::fs::write(&self.file, ""),
            Some(false) if self.file.exists() => std::fs::remove_file(&self.file),
            _ => Ok(()),
        }
    }
}

pub async fn serve(directory: Arc<Directory>, mut connection: Connection) {
    let Some(Scope { is_cluster, .. }) = connection.receive().await else { return };
    let result = match is_cluster {
        None => Ok(directory.setting.file.exists()),
        Some(wanted) if is_administrator(connection.peer.uid()) => change(&directory, wanted).await,
        Some(_) => Err(io::Error::other("only root may; `ssi view --ipc COMMAND` sets it for one command")),
    };
    let error = result.as_ref().err().map(ToString::to_string).unwrap_or_default();
    let _ = connection.send(&Scope { error, is_cluster: result.ok() }).await;
}

async fn change(directory: &Arc<Directory>, wanted: bool) -> io::Result<bool> {
    let (table, mut transaction) = (&directory.setting.table, Transaction::default());
    let seen = table.read().await.map_err(io::Error::other)?.version(RECORD);
    transaction.put(RECORD, seen, &wanted);
    table.commit(transaction).await.map_err(io::Error::other)?;
    if directory
        .ask_others(Query { reloads_setting: true, ..Query::default() })
        .await
        .iter()
        .any(Result::is_err)
    {
        return Err(io::Error::other("it is stored, but a node cannot apply it; see that node's log"));
    }
    directory.setting.reload().await
}
