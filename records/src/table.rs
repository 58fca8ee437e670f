//! A node's access to the replicated table, and its copy of it.

use crate::{Changes, Records, Refusal, Transaction};
use bytes::Bytes;
use fabric::ServiceId;
use prost::Message;
use service::group::{NotLeader, RequestId};
use service::{Context, Duplicate, Group, Leader, Replicated};
use std::sync::Arc;
use tokio::sync::watch;

/// A request to the leader: a transaction, or else a read of the changes after the revision `since`.
#[derive(Clone, PartialEq, Message)]
pub struct Request {
    #[prost(message, optional, tag = "1")]
    transaction: Option<Transaction>,
    #[prost(uint64, tag = "2")]
    since: u64,
}

/// The leader's reply.
#[derive(Clone, PartialEq, Message)]
pub struct Reply {
    #[prost(bool, tag = "1")]
    is_committed: bool,
    #[prost(bool, tag = "2")]
    is_full: bool,
    #[prost(message, optional, tag = "3")]
    changes: Option<Changes>,
}

impl replog::StateMachine for Records {
    fn apply(&mut self, _: replog::Index, command: &[u8]) -> Bytes {
        let transaction = Request::decode(command).ok().and_then(|request| request.transaction);
        let result = transaction.map(|transaction| self.commit(&transaction));
        let (is_committed, is_full) = (result == Some(Ok(())), result == Some(Err(Refusal::Full)));
        Reply { is_committed, is_full, changes: None }.encode_to_vec().into()
    }

    fn snapshot(&mut self) -> Bytes {
        self.changes(0).encode_to_vec().into()
    }

    fn restore(&mut self, snapshot: Bytes) -> Result<(), String> {
        Changes::decode(snapshot).map(|whole| self.catch_up(whole)).map_err(|error| error.to_string())
    }
}

impl Replicated for Records {
    const NAME: &'static str = crate::DIRECTORY;
    const NUMBER: ServiceId = service::numbers::RECORDS;
    const REQUEST_BYTES_MAX: usize = 2 << 20;
    type Request = Request;
    type Reply = Reply;

    async fn execute(leader: &Leader<Self>, id: RequestId, request: Request) -> Result<Reply, NotLeader> {
        if request.transaction.is_some() {
            return leader.propose(id, &request).await;
        }
        let changes = leader.read(move |records| records.changes(request.since)).await?;
        Ok(Reply { changes: Some(changes), ..Reply::default() })
    }

    fn creates_group(request: &Request) -> bool {
        request.transaction.is_some()
    }
}

/// Why the table was not read or changed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// There is no leader. A transaction may still be applied.
    #[error(
        "the cluster's table of records is unavailable: {0}; they need this release and an intact records/ directory"
    )]
    Unavailable(#[from] service::group::Error),
    /// The transaction does not fit into the log.
    #[error("the change is larger than 2 MiB; make it in several steps")]
    TooLarge,
    /// The transaction changed nothing.
    #[error(transparent)]
    Refused(#[from] Refusal),
}

/// A node's access to the table. Clones share it.
#[derive(Clone)]
pub struct Table {
    group: Group<Records>,
    copy: watch::Sender<Arc<Records>>,
}

impl Table {
    /// Starts this node's part of the table. Needs a tokio runtime.
    ///
    /// # Errors
    /// The daemon has one already.
    pub fn start(context: &Context) -> Result<Table, Duplicate> {
        let table = Table { group: Group::start(context)?, copy: watch::Sender::default() };
        crate::notices::receive(context, table.clone())?;
        table.group.while_leading(crate::notices::send);
        Ok(table)
    }

    /// This node's copy, which may lag. It is empty until the daemon has heard from the leader.
    pub fn watch(&self) -> watch::Receiver<Arc<Records>> {
        self.copy.subscribe()
    }

    /// Brings the copy up to date, and returns it. It has every transaction that was committed before the call.
    ///
    /// # Errors
    /// [`Error::Unavailable`].
    pub async fn read(&self) -> Result<Arc<Records>, Error> {
        let since = self.copy.borrow().revision();
        if let Some(changes) = self.group.call(&Request { transaction: None, since }).await?.changes {
            // Another read may have advanced the copy meanwhile. The changes still cover all that it lacks.
            self.copy.send_if_modified(|copy| {
                let is_newer = changes.revision > copy.revision();
                if is_newer {
                    Arc::make_mut(copy).catch_up(changes);
                }
                is_newer
            });
        }
        Ok(self.copy.borrow().clone())
    }

    /// Commits a transaction. The copy follows shortly, or with [`Table::read`].
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn commit(&self, transaction: Transaction) -> Result<(), Error> {
        let request = Request { transaction: Some(transaction), since: 0 };
        if request.encoded_len() > Records::REQUEST_BYTES_MAX {
            return Err(Error::TooLarge);
        }
        match self.group.call(&request).await? {
            Reply { is_committed: true, .. } => Ok(()),
            Reply { is_full: true, .. } => Err(Refusal::Full.into()),
            _ => Err(Refusal::Conflict.into()),
        }
    }

    /// Runs `task` while this node leads the table. An old leader's task may overlap with the new one's.
    pub fn while_leading<Task: Future<Output = ()> + Send>(&self, task: impl Fn() -> Task + Send + 'static) {
        self.group.while_leading(move |_| task());
    }
}
