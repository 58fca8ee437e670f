//! The messages on the admin socket. lvmlockd outlives upgrades, so they may only gain fields.

use prost::{Enumeration, Message, Oneof};

pub(crate) const SERVICE: &str = "shared-disk";
/// Gives libdlm the admin socket, in an lvmlockd that the node has started.
pub const SOCKET_VARIABLE: &str = "SSI_LVM_SOCKET";
/// The start of the names of lvmlockd's lockspaces.
pub const LVM_PREFIX: &str = "lvm_";

/// A user of shared disks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Enumeration)]
pub enum Feature {
    /// Shared volume groups.
    Lvm = 0,
    /// The kernel's cluster filesystem.
    Gfs2 = 1,
}

impl Feature {
    /// The name of its command.
    pub fn name(self) -> &'static str {
        match self {
            Feature::Lvm => "lvm",
            Feature::Gfs2 => "gfs2",
        }
    }
}

/// The strength of an LVM lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Enumeration)]
pub enum Mode {
    /// No lock.
    Unlocked = 0,
    /// Excludes exclusive locks.
    Shared = 1,
    /// Excludes all others.
    Exclusive = 2,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct Request {
    #[prost(oneof = "Operation", tags = "1, 2, 3, 4, 5, 6, 7, 8")]
    pub operation: Option<Operation>,
}

/// A request. All but `Status` are for the administrator.
#[derive(Clone, PartialEq, Oneof)]
pub enum Operation {
    /// Describes a [`Feature`].
    #[prost(enumeration = "Feature", tag = "1")]
    Status(i32),
    /// Switches it on for this node.
    #[prost(enumeration = "Feature", tag = "2")]
    Enable(i32),
    /// Switches it off, unless it is in use.
    #[prost(enumeration = "Feature", tag = "3")]
    Disable(i32),
    /// Releases the locks of the named node, which the administrator knows to be off.
    #[prost(string, tag = "4")]
    ConfirmOff(String),
    /// Prepares for the node's stop, unless something is in use.
    #[prost(message, tag = "5")]
    Stop(()),
    /// lvmlockd opens this lockspace.
    #[prost(string, tag = "6")]
    Join(String),
    /// lvmlockd has released this lockspace.
    #[prost(string, tag = "7")]
    Leave(String),
    /// lvmlockd is about to raise a lock, or has lowered it.
    #[prost(message, tag = "8")]
    Claim(ClaimRequest),
}

/// Sets this node's claim on a resource.
#[derive(Clone, PartialEq, Message)]
pub struct ClaimRequest {
    /// The lockspace.
    #[prost(string, tag = "1")]
    pub space: String,
    /// `GLLK`, `VGLK`, or the UUID of a logical volume.
    #[prost(string, tag = "2")]
    pub resource: String,
    /// The new mode.
    #[prost(enumeration = "Mode", tag = "3")]
    pub mode: i32,
}

/// The daemon's reply.
#[derive(Clone, PartialEq, Message)]
pub struct Reply {
    #[prost(string, tag = "1")]
    pub(crate) error: String,
    /// Another node's claim conflicts, or the node cannot stop.
    #[prost(string, optional, tag = "2")]
    pub obstacle: Option<String>,
    /// The feature is enabled on this node.
    #[prost(bool, tag = "3")]
    pub is_enabled: bool,
    /// It has started.
    #[prost(bool, tag = "4")]
    pub is_ready: bool,
    /// The prerequisites that this node lacks.
    #[prost(message, repeated, tag = "5")]
    pub missing: Vec<Problem>,
    /// What is wrong otherwise.
    #[prost(message, repeated, tag = "6")]
    pub problems: Vec<Problem>,
    /// The cluster's lockspaces.
    #[prost(message, repeated, tag = "7")]
    pub spaces: Vec<SpaceStatus>,
}

/// Something for the administrator to do.
#[derive(Clone, PartialEq, Message)]
pub struct Problem {
    /// What is wrong.
    #[prost(string, tag = "1")]
    pub what: String,
    /// What helps.
    #[prost(string, tag = "2")]
    pub remedy: String,
}

impl Problem {
    pub(crate) fn new(what: impl Into<String>, remedy: impl Into<String>) -> Problem {
        Problem { what: what.into(), remedy: remedy.into() }
    }
}

impl std::fmt::Display for Problem {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(formatter, "{}; {}", self.what, self.remedy)
    }
}

/// A lockspace.
#[derive(Clone, PartialEq, Message)]
pub struct SpaceStatus {
    /// Its name.
    #[prost(string, tag = "1")]
    pub name: String,
    /// The nodes that use it.
    #[prost(string, repeated, tag = "2")]
    pub nodes: Vec<String>,
    /// Those of them that have failed, and are not known to be off.
    #[prost(string, repeated, tag = "3")]
    pub unfenced: Vec<String>,
    /// Its members have yet to acknowledge a change.
    #[prost(bool, tag = "4")]
    pub is_changing: bool,
}
