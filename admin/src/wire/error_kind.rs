//! Machine-readable kinds of error. Each comes with a message for the user.

/// Why a daemon refused a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, prost::Enumeration)]
#[repr(i32)]
pub enum ErrorKind {
    /// A generic failure; see the message.
    Failed = 0,
    /// The daemon is too old to know the operation.
    Unknown = 1,
    /// The caller lacks permission.
    NotPermitted = 2,
    /// The request is inconsistent in itself or with the cluster table, such as an unknown node or a bad name.
    Invalid = 3,
    /// Not possible in the current state of the node or cluster.
    Busy = 4,
    /// No majority of voters can be reached, or the change was not committed in time.
    NoQuorum = 5,
    /// The requested transitions were already discarded.
    TooOld = 6,
    /// A capacity limit of the cluster is reached.
    Full = 7,
}
