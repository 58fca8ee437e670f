//! The messages between a command and its node's `ssid`.

use crate::{Definition, Report, Settings};
use prost::Message;
use std::collections::BTreeMap;

/// The name on the admin socket.
pub const SERVICE: &str = "services";
/// As [`SERVICE`], except that [`Operation::Leave`] keeps the services off all nodes.
pub(crate) const HALT_SERVICE: &str = "services-halt";

/// A command's request.
#[derive(Clone, PartialEq, Message)]
pub struct Request {
    /// What to do.
    #[prost(oneof = "Operation", tags = "1, 2, 3, 4, 5, 6, 7")]
    pub operation: Option<Operation>,
}

/// The kinds of request.
#[derive(Clone, PartialEq, prost::Oneof)]
pub enum Operation {
    /// Lists the services.
    #[prost(message, tag = "1")]
    List(List),
    /// Adds or replaces services.
    #[prost(message, tag = "2")]
    Define(Define),
    /// Starts, stops, restarts or removes services.
    #[prost(message, tag = "3")]
    Control(Control),
    /// Moves an instance.
    #[prost(message, tag = "4")]
    Move(Move),
    /// Changes the settings.
    #[prost(message, tag = "5")]
    Configure(Configure),
    /// Reads a log.
    #[prost(message, tag = "6")]
    Log(LogRequest),
    /// Moves all services off this node, and keeps them off while the connection lasts.
    #[prost(message, tag = "7")]
    Leave(()),
}

/// Which services to list.
#[derive(Clone, PartialEq, Message)]
pub struct List {
    /// Their names; empty: all.
    #[prost(string, repeated, tag = "1")]
    pub names: Vec<String>,
    /// Use the node's copy of the table, which may lag, but needs no other node.
    #[prost(bool, tag = "2")]
    pub is_cached: bool,
}

/// Definitions that take effect together or not at all.
#[derive(Clone, PartialEq, Message)]
pub struct Define {
    /// The definitions by name.
    #[prost(btree_map = "string, message", tag = "1")]
    pub services: BTreeMap<String, Definition>,
    /// Existing services may be replaced.
    #[prost(bool, tag = "2")]
    pub may_replace: bool,
}

/// What to do with a service.
#[derive(Clone, Copy, Debug, PartialEq, Eq, prost::Enumeration)]
#[repr(i32)]
pub enum Action {
    /// Let it run.
    Start = 0,
    /// Stop it until it is started.
    Stop = 1,
    /// Replace its instances.
    Restart = 2,
    /// Stop and forget it.
    Remove = 3,
}

/// One action for several services.
#[derive(Clone, PartialEq, Message)]
pub struct Control {
    /// The services.
    #[prost(string, repeated, tag = "1")]
    pub names: Vec<String>,
    /// The action.
    #[prost(enumeration = "Action", tag = "2")]
    pub action: i32,
}

/// A move of one instance.
#[derive(Clone, PartialEq, Message)]
pub struct Move {
    /// The service.
    #[prost(string, tag = "1")]
    pub name: String,
    /// The instance's node; needed if there are several.
    #[prost(uint32, optional, tag = "2")]
    pub from: Option<u32>,
    /// The new node; by default the best one.
    #[prost(uint32, optional, tag = "3")]
    pub to: Option<u32>,
}

/// The settings to change.
#[derive(Clone, PartialEq, Message)]
pub struct Configure {
    /// See [`Settings::level`].
    #[prost(string, optional, tag = "1")]
    pub level: Option<String>,
    /// See [`Settings::allow_users`].
    #[prost(bool, optional, tag = "2")]
    pub allow_users: Option<bool>,
}

/// A request for a service's log on one node.
#[derive(Clone, PartialEq, Message)]
pub struct LogRequest {
    /// The service.
    #[prost(string, tag = "1")]
    pub name: String,
    /// The node.
    #[prost(uint32, tag = "2")]
    pub node: u32,
}

/// The state of a service as a whole.
#[derive(Clone, Copy, Debug, PartialEq, Eq, prost::Enumeration)]
#[repr(i32)]
pub enum ServiceState {
    /// All its instances are ready.
    Running = 0,
    /// An instance is on its way.
    Starting = 1,
    /// An instance is being stopped.
    Stopping = 2,
    /// It is not meant to run.
    Stopped = 3,
    /// An instance keeps failing.
    Failing = 4,
    /// An instance cannot start.
    Blocked = 5,
    /// It waits for its next due time.
    Scheduled = 6,
}

impl ServiceState {
    /// All states.
    pub const ALL: [ServiceState; 7] = [
        Self::Running,
        Self::Starting,
        Self::Stopping,
        Self::Stopped,
        Self::Failing,
        Self::Blocked,
        Self::Scheduled,
    ];

    /// The name that commands print.
    pub fn name(self) -> String {
        format!("{self:?}").to_lowercase()
    }

    /// True if the state changes by itself shortly.
    pub fn is_transient(self) -> bool {
        matches!(self, Self::Starting | Self::Stopping)
    }

    /// True if it needs attention.
    pub fn is_problem(self) -> bool {
        matches!(self, Self::Failing | Self::Blocked)
    }
}

/// One instance, present or past.
#[derive(Clone, PartialEq, Message)]
pub struct InstanceStatus {
    /// Its node.
    #[prost(uint32, tag = "1")]
    pub node: u32,
    /// The node's name.
    #[prost(string, tag = "2")]
    pub node_name: String,
    /// Its processes may be running.
    #[prost(bool, tag = "3")]
    pub is_live: bool,
    /// The runner's last report.
    #[prost(message, required, tag = "4")]
    pub report: Report,
}

/// One service.
#[derive(Clone, PartialEq, Message)]
pub struct ServiceStatus {
    /// Its name.
    #[prost(string, tag = "1")]
    pub name: String,
    /// Its owner.
    #[prost(uint32, tag = "2")]
    pub uid: u32,
    /// Its state.
    #[prost(enumeration = "ServiceState", tag = "3")]
    pub state: i32,
    /// Why it is not running.
    #[prost(string, tag = "4")]
    pub reason: String,
    /// The number of instances that are ready.
    #[prost(uint32, tag = "5")]
    pub running: u32,
    /// The number of instances that should be.
    #[prost(uint32, tag = "6")]
    pub desired: u32,
    /// Its instances.
    #[prost(message, repeated, tag = "7")]
    pub instances: Vec<InstanceStatus>,
    /// Its definition, for its owner and the administrator.
    #[prost(message, optional, tag = "8")]
    pub definition: Option<Definition>,
}

/// The daemon's reply.
#[derive(Clone, PartialEq, Message)]
pub struct Reply {
    /// Why the request failed; empty if it did not.
    #[prost(string, tag = "1")]
    pub error: String,
    /// For [`Operation::List`], and for [`Operation::Leave`] those that are still on the node.
    #[prost(message, repeated, tag = "2")]
    pub services: Vec<ServiceStatus>,
    /// For [`Operation::List`].
    #[prost(message, required, tag = "3")]
    pub settings: Settings,
    /// For [`Operation::Log`]. For [`Operation::Leave`], a line for each new failure to write out a volume.
    #[prost(bytes = "vec", tag = "4")]
    pub log: Vec<u8>,
}
