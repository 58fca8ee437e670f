//! A command's access to the settings.

use crate::error::{Error, step};
use crate::wire::{Inquiry, NodeReport, Operation, Reply, Request, SERVICE, Stored, Topic};
use admin::SocketPaths;
use admin::wire::{RequestKind, View};
use prost::Message;
use std::path::PathBuf;
use std::time::Duration;

const ATTEMPTS_MAX: u32 = 100;
const TIMEOUT: Duration = Duration::from_secs(30);

/// One record of the cluster. Until it is first written, it has its default value.
pub trait Setting: Message + Default + Clone + PartialEq {
    /// Its name among the settings.
    const KEY: &'static str;
}

/// Blocking calls to the `ssid` with these sockets.
#[derive(Clone, Debug)]
pub struct Client(pub SocketPaths);

impl Client {
    pub(crate) fn call(&self, operation: Operation) -> Result<Reply, Error> {
        // Connecting waits for a daemon that is restarting.
        admin::Client::connect(&self.0.admin_socket())?;
        self.call_within(operation, TIMEOUT)
    }

    pub(crate) fn call_within(&self, operation: Operation, timeout: Duration) -> Result<Reply, Error> {
        let reply: Reply = base::Client::open(&self.0.admin_socket(), SERVICE)
            .and_then(|client| client.set_timeout(Some(timeout)).map(|()| client))
            .and_then(|mut client| client.call(&Request { operation: Some(operation) }))
            .map_err(step("call ssid"))?;
        if reply.error.is_empty() { Ok(reply) } else { Err(Error::Relayed(reply.error)) }
    }

    /// The current value.
    pub fn get<S: Setting>(&self) -> Result<S, Error> {
        Ok(S::decode(&*self.call(Operation::Get(S::KEY.into()))?.stored.value)?)
    }

    /// The value in this node's copy, which may lag, but needs no quorum.
    pub fn cached<S: Setting>(&self) -> Result<S, Error> {
        Ok(S::decode(&*self.call(Operation::GetCached(S::KEY.into()))?.stored.value)?)
    }

    /// Changes a setting atomically. `change` runs again if another command was faster.
    pub fn update<S: Setting, T>(
        &self,
        mut change: impl FnMut(&mut S) -> Result<T, Error>,
    ) -> Result<T, Error> {
        for _ in 0..ATTEMPTS_MAX {
            let stored = self.call(Operation::Get(S::KEY.into()))?.stored;
            let mut setting = S::decode(&*stored.value)?;
            let (result, value) = (change(&mut setting)?, setting.encode_to_vec());
            if value == stored.value || !self.call(Operation::Put(Stored { value, ..stored }))?.is_conflict {
                return Ok(result);
            }
        }
        Err(Error::Conflict)
    }

    /// The cluster table.
    pub fn view(&self) -> Result<View, Error> {
        Ok(self.0.ask(RequestKind::Nodes(()))?.view.unwrap_or_default())
    }

    /// The accounts of every running node. With `refreshes`, each first publishes the cluster's latest.
    pub fn accounts(&self, refreshes: bool) -> Result<Vec<NodeReport>, Error> {
        self.ask(if refreshes { Topic::LatestAccounts } else { Topic::Accounts })
    }

    /// Has every running node follow the changes of its shared root, and check it.
    pub fn check_roots(&self) -> Result<Vec<NodeReport>, Error> {
        self.ask(Topic::Root)
    }

    pub(crate) fn ask(&self, topic: Topic) -> Result<Vec<NodeReport>, Error> {
        Ok(self.call(Operation::Ask(Inquiry { topic: topic.into() }))?.reports)
    }

    pub(crate) fn mount_point(&self) -> Result<PathBuf, Error> {
        Ok(self.call(Operation::MountPoint(()))?.mount_point.into())
    }
}

pub(crate) fn property<'a>(node: &'a admin::wire::Node, key: &str) -> Option<&'a str> {
    node.info.iter().find(|property| property.key == key).map(|property| &*property.value)
}

pub(crate) fn is_alive(node: &admin::wire::Node) -> bool {
    node.state() < admin::wire::NodeState::Down
}
