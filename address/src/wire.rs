//! The messages between a command and its node's `ssid`, and between the daemons.

use prost::Message;

/// The name on the admin socket.
pub const SERVICE: &str = "addresses";

/// A command's request.
#[derive(Clone, PartialEq, Message)]
pub struct Request {
    /// What to do.
    #[prost(oneof = "Operation", tags = "1, 2, 3, 4, 5")]
    pub operation: Option<Operation>,
}

/// The kinds of request.
#[derive(Clone, PartialEq, prost::Oneof)]
pub enum Operation {
    /// Lists the addresses; if true, from the node's copy of the table, which needs no other node.
    #[prost(bool, tag = "1")]
    List(bool),
    /// Adds an address.
    #[prost(message, tag = "2")]
    Add(Add),
    /// Removes the address with this IP.
    #[prost(string, tag = "3")]
    Remove(String),
    /// Checks the nodes and the network of an address, given with its prefix length.
    #[prost(string, tag = "4")]
    Check(String),
    /// As `Check`, and fails if a host has the address, unless it is a service's.
    #[prost(string, tag = "5")]
    CheckForService(String),
}

/// A new address.
#[derive(Clone, PartialEq, Message)]
pub struct Add {
    /// The address with its prefix length.
    #[prost(string, tag = "1")]
    pub cidr: String,
    /// The TCP ports to level.
    #[prost(uint32, repeated, tag = "2")]
    pub ports: Vec<u32>,
    /// The ordinary users whose listeners get connections.
    #[prost(uint32, repeated, tag = "3")]
    pub users: Vec<u32>,
}

/// One address.
#[derive(Clone, PartialEq, Message)]
pub struct AddressStatus {
    /// The address with its prefix length.
    #[prost(string, tag = "1")]
    pub cidr: String,
    /// The TCP ports that are levelled.
    #[prost(uint32, repeated, tag = "2")]
    pub ports: Vec<u32>,
    /// The service that it follows; the service's status then says where it is.
    #[prost(string, optional, tag = "3")]
    pub service: Option<String>,
    /// The name of the node that has it.
    #[prost(string, optional, tag = "4")]
    pub node: Option<String>,
    /// The names of the nodes that get connections.
    #[prost(string, repeated, tag = "5")]
    pub backends: Vec<String>,
    /// See [`Add::users`].
    #[prost(uint32, repeated, tag = "6")]
    pub users: Vec<u32>,
}

/// The daemon's reply.
#[derive(Clone, PartialEq, Message)]
pub struct Reply {
    /// Why the request failed; empty if it did not.
    #[prost(string, tag = "1")]
    pub error: String,
    /// For [`Operation::List`].
    #[prost(message, repeated, tag = "2")]
    pub addresses: Vec<AddressStatus>,
    /// After a check: why some nodes cannot have the address.
    #[prost(string, repeated, tag = "3")]
    pub warnings: Vec<String>,
}

/// From a director or a candidate to every node.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Poll {
    #[prost(bytes = "vec", tag = "1")]
    pub ip: Vec<u8>,
    /// Asks for a promise. Otherwise it only asks whether one would be given.
    #[prost(bool, tag = "2")]
    pub is_claim: bool,
    /// The source of the frames that the sender forwards.
    #[prost(bytes = "vec", tag = "3")]
    pub mac: Vec<u8>,
    #[prost(bool, tag = "4")]
    pub wants_flows: bool,
    /// The sender answers for the address.
    #[prost(bool, tag = "5")]
    pub is_serving: bool,
    #[prost(uint32, repeated, tag = "6")]
    pub backends: Vec<u32>,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct PollReply {
    #[prost(bool, tag = "1")]
    pub is_granted: bool,
    /// Empty if the node cannot be a backend.
    #[prost(bytes = "vec", tag = "2")]
    pub mac: Vec<u8>,
    /// The ports on which it accepts connections to the address.
    #[prost(uint32, repeated, tag = "3")]
    pub listening: Vec<u32>,
    #[prost(bool, tag = "4")]
    pub has_flows: bool,
    #[prost(message, repeated, tag = "5")]
    pub flows: Vec<Flow>,
}

/// A client's connection to the address.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Flow {
    #[prost(bytes = "vec", tag = "1")]
    pub client: Vec<u8>,
    #[prost(uint32, tag = "2")]
    pub client_port: u32,
    #[prost(uint32, tag = "3")]
    pub port: u32,
}

/// Asks whether a node can have an address.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Inspect {
    #[prost(string, tag = "1")]
    pub cidr: String,
    /// Addresses to look for on the link.
    #[prost(bytes = "vec", repeated, tag = "2")]
    pub neighbours: Vec<Vec<u8>>,
    /// The address levels no ports. Older nodes neither send nor read this, and check as if it had some.
    #[prost(bool, tag = "3")]
    pub has_no_ports: bool,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct Inspection {
    /// Empty if it can.
    #[prost(string, tag = "1")]
    pub problem: String,
    /// The node's own address on that network.
    #[prost(bytes = "vec", tag = "2")]
    pub own_ip: Vec<u8>,
    /// One of its interfaces has the address itself.
    #[prost(bool, tag = "3")]
    pub has_address: bool,
    /// The neighbours that have answered.
    #[prost(bytes = "vec", repeated, tag = "4")]
    pub found: Vec<Vec<u8>>,
}
