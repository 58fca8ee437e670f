//! The migration service's protocol for commands and other daemons, and a blocking client.

use crate::wire::TaskId;
use crate::wire::migration::{MoveFindings, Obstacle};
use crate::wire::ranges::Range;
use rustix::io::Errno;
use std::os::fd::{AsFd, AsRawFd};
use std::os::unix::net::UnixStream;
use std::path::Path;

/// The service's name on the admin socket.
pub const SERVICE: &str = "migration";

/// A request to move a process.
#[derive(Clone, PartialEq, prost::Message)]
pub struct MoveRequest {
    /// The process.
    #[prost(uint32, tag = "1")]
    pub pid: u32,
    /// The target node; 0 in a check that is for no particular node.
    #[prost(uint32, tag = "2")]
    pub target: u32,
    /// Only check whether the process could move.
    #[prost(bool, tag = "3")]
    pub check: bool,
    /// Freeze the process for the whole transfer, without pre-copy.
    #[prost(bool, tag = "4")]
    pub stop_and_copy: bool,
    /// Wait for [`Client::proceed`] before each phase.
    #[prost(bool, tag = "5")]
    pub stepwise: bool,
    /// The reason for the move, for the log.
    #[prost(string, tag = "6")]
    pub cause: String,
    /// The requesting user, unless that is root. Filled in by `ssid`.
    #[prost(uint32, optional, tag = "7")]
    pub requester: Option<u32>,
    /// The process's own connection descriptor, if it requests its own move.
    #[prost(uint32, optional, tag = "8")]
    pub caller: Option<u32>,
    /// Opt the process into load levelling on the target, where the parent that it inherited the setting from is absent. A
    /// warning from the target then refuses the move.
    #[prost(bool, tag = "9")]
    pub levelled: bool,
}

/// The phases of a move, in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, prost::Enumeration)]
#[repr(i32)]
pub enum Phase {
    /// The source inspects the process.
    Check = 0,
    /// The target checks that it can run the process.
    Offer = 1,
    /// The target starts an empty process.
    Stage = 2,
    /// Memory is copied while the process runs.
    Precopy = 3,
    /// The process is stopped.
    Freeze = 4,
    /// The target maps its address space.
    Layout = 5,
    /// The remaining memory is copied.
    Copy = 6,
    /// The target restores the rest. The commit point follows at once.
    Restore = 7,
    /// The copy starts to run.
    Activate = 8,
    /// The original is removed.
    Finish = 9,
}

/// The outcome of a move.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, prost::Enumeration)]
#[repr(i32)]
pub enum MoveState {
    /// The move is in progress.
    Moving = 0,
    /// The process runs on the target.
    Moved = 1,
    /// A check found no obstacle.
    Movable = 2,
    /// The process runs on at the source.
    Refused = 3,
    /// The target failed after the commit point.
    Lost = 4,
}

/// A move, under way or over.
#[derive(Clone, PartialEq, prost::Message)]
pub struct MoveStatus {
    /// The move's random id.
    #[prost(uint64, tag = "1")]
    pub id: u64,
    /// The process.
    #[prost(uint32, tag = "2")]
    pub pid: u32,
    /// The process's command name.
    #[prost(string, tag = "3")]
    pub name: String,
    /// The node that the process leaves.
    #[prost(uint32, tag = "4")]
    pub source: u32,
    /// The node that the process goes to.
    #[prost(uint32, tag = "5")]
    pub target: u32,
    /// The reason for the move, for the log.
    #[prost(string, tag = "6")]
    pub cause: String,
    /// A `MoveState` value.
    #[prost(enumeration = "MoveState", tag = "7")]
    pub state: i32,
    /// A `Phase` value.
    #[prost(enumeration = "Phase", tag = "8")]
    pub phase: i32,
    /// A stepwise move is waiting for [`Client::proceed`].
    #[prost(bool, tag = "9")]
    pub waiting: bool,
    /// Why the move was refused, or the process lost.
    #[prost(string, repeated, tag = "10")]
    pub reasons: Vec<String>,
    /// The private memory of the process.
    #[prost(uint64, tag = "11")]
    pub memory_bytes: u64,
    /// Memory sent so far, repeated pages included.
    #[prost(uint64, tag = "12")]
    pub sent_bytes: u64,
    /// How long the process did not run.
    #[prost(uint64, tag = "13")]
    pub frozen_us: u64,
    /// How long the whole move took.
    #[prost(uint64, tag = "14")]
    pub elapsed_us: u64,
    /// When the move began, in milliseconds since the epoch.
    #[prost(uint64, tag = "15")]
    pub began_ms: u64,
    /// The process's owner.
    #[prost(uint32, tag = "16")]
    pub uid: u32,
    /// How the process may behave differently on the target.
    #[prost(string, repeated, tag = "17")]
    pub warnings: Vec<String>,
    /// Read it by [`MoveStatus::obstacle`] and [`MoveStatus::changes`], because releases before 0.3 neither send nor
    /// relay it.
    #[prost(message, optional, tag = "18")]
    pub findings: Option<MoveFindings>,
}

impl MoveStatus {
    fn known_findings(&self) -> MoveFindings {
        let by_text = || crate::compat::older_peers::move_findings(&self.reasons, &self.warnings);
        self.findings.clone().unwrap_or_else(by_text)
    }

    /// The kind of reason for a refusal; `None` if the move was not refused.
    pub fn obstacle(&self) -> Option<Obstacle> {
        (self.state() == MoveState::Refused).then(|| self.known_findings().obstacle())
    }

    /// The warnings, without those that say only what the process needs of other nodes.
    pub fn changes(&self) -> Vec<String> {
        let dependencies = self.known_findings().dependencies;
        self.warnings.iter().filter(|warning| !dependencies.contains(warning)).cloned().collect()
    }

    /// What a system call would report for this outcome.
    pub fn errno(&self) -> Option<Errno> {
        match self.state() {
            MoveState::Moved | MoveState::Movable => None,
            MoveState::Refused if self.obstacle() == Some(Obstacle::Forbidden) => Some(Errno::PERM),
            MoveState::Refused => Some(Errno::OPNOTSUPP),
            MoveState::Lost => Some(Errno::HOSTDOWN),
            MoveState::Moving => Some(Errno::INPROGRESS),
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, prost::Enumeration)]
#[repr(i32)]
pub enum MigrationCallKind {
    Start = 0,
    /// Waits briefly for a move to end or pause.
    Follow = 1,
    Proceed = 2,
    History = 3,
    /// A step for the target's mover. Only daemons may send this and the following kinds.
    Step = 4,
    /// Pages, with their content as bulk.
    Pages = 5,
    /// Where a task runs, according to its home.
    FindRunner = 6,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct MigrationCall {
    #[prost(enumeration = "MigrationCallKind", tag = "1")]
    pub kind: i32,
    /// The source of the move.
    #[prost(uint32, tag = "2")]
    pub node: u32,
    #[prost(uint64, tag = "3")]
    pub id: u64,
    #[prost(message, optional, tag = "4")]
    pub request: Option<MoveRequest>,
    /// An encoded `StepRequest`.
    #[prost(bytes = "vec", tag = "5")]
    pub order: Vec<u8>,
    #[prost(message, repeated, tag = "6")]
    pub pages: Vec<Range>,
    #[prost(message, optional, tag = "7")]
    pub task: Option<TaskId>,
    #[prost(uint32, optional, tag = "8")]
    pub requester: Option<u32>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct MigrationReply {
    /// Text and errno of a failure.
    #[prost(string, tag = "1")]
    pub error: String,
    #[prost(uint32, tag = "2")]
    pub errno: u32,
    #[prost(message, repeated, tag = "3")]
    pub moves: Vec<MoveStatus>,
    /// An encoded `StepReply`.
    #[prost(bytes = "vec", tag = "4")]
    pub reply: Vec<u8>,
    #[prost(uint32, tag = "5")]
    pub node: u32,
}

impl MigrationCall {
    pub fn of(kind: MigrationCallKind, id: u64) -> MigrationCall {
        MigrationCall { kind: kind.into(), id, ..MigrationCall::default() }
    }
}

impl MigrationReply {
    pub fn failed(errno: Errno, error: impl Into<String>) -> MigrationReply {
        MigrationReply {
            error: error.into(),
            errno: errno.raw_os_error().cast_unsigned(),
            ..MigrationReply::default()
        }
    }
}

/// Why a request to the migration service failed.
#[derive(Debug, thiserror::Error)]
pub enum ClientError {
    /// The connection failed; the daemon may be restarting.
    #[error("no answer from ssid: {0}")]
    Connection(#[from] std::io::Error),
    /// The daemon declined.
    #[error("{text}")]
    Declined {
        /// The closest errno; ESTALE if the source's daemon no longer knows the move.
        errno: i32,
        /// The reason, for the user.
        text: String,
    },
}

/// A connection to this node's migration service.
#[derive(Debug)]
pub struct Client(base::Client);

impl Client {
    /// Connects to the `ssid` that listens at `socket`.
    ///
    /// # Errors
    /// [`ClientError::Connection`].
    pub fn connect(socket: &Path) -> Result<Client, ClientError> {
        Ok(Client(base::Client::greet(UnixStream::connect(socket)?, SERVICE, 1)?))
    }

    /// Begins a move, on whichever node the process runs.
    ///
    /// # Errors
    /// No such process or node, or no reply. An obstacle is no error: it ends the move as [`MoveState::Refused`].
    pub fn start(&mut self, request: MoveRequest) -> Result<MoveStatus, ClientError> {
        self.one(&MigrationCall { request: Some(request), ..MigrationCall::of(MigrationCallKind::Start, 0) })
    }

    /// Moves the calling process and waits. On the target the connection is gone, so success shows as [`ClientError::Connection`].
    ///
    /// # Errors
    /// As [`Client::start`].
    pub fn move_self(&mut self, target: u32) -> Result<MoveStatus, ClientError> {
        let (pid, caller) = (std::process::id(), Some(self.0.as_fd().as_raw_fd().cast_unsigned()));
        self.start(MoveRequest { pid, target, caller, cause: "migrate(3)".into(), ..MoveRequest::default() })
    }

    /// The state of a move when it ends or pauses, or after a fraction of a second.
    ///
    /// # Errors
    /// As [`Client::start`].
    pub fn follow(&mut self, known: &MoveStatus) -> Result<MoveStatus, ClientError> {
        self.one(&MigrationCall {
            node: known.source,
            ..MigrationCall::of(MigrationCallKind::Follow, known.id)
        })
    }

    /// Lets a stepwise move enter its next phase.
    ///
    /// # Errors
    /// As [`Client::start`].
    pub fn proceed(&mut self, known: &MoveStatus) -> Result<MoveStatus, ClientError> {
        self.one(&MigrationCall {
            node: known.source,
            ..MigrationCall::of(MigrationCallKind::Proceed, known.id)
        })
    }

    /// The latest moves of all nodes, oldest first. Users other than root get their own.
    ///
    /// # Errors
    /// [`ClientError::Connection`].
    pub fn history(&mut self) -> Result<Vec<MoveStatus>, ClientError> {
        self.call(&MigrationCall::of(MigrationCallKind::History, 0))
    }

    fn one(&mut self, call: &MigrationCall) -> Result<MoveStatus, ClientError> {
        Ok(self.call(call)?.pop().ok_or(std::io::Error::from(std::io::ErrorKind::InvalidData))?)
    }

    fn call(&mut self, call: &MigrationCall) -> Result<Vec<MoveStatus>, ClientError> {
        match self.0.call(call)? {
            MigrationReply { error, moves, .. } if error.is_empty() => Ok(moves),
            MigrationReply { error, errno, .. } => {
                Err(ClientError::Declined { errno: errno.cast_signed(), text: error })
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_text_of_a_refusal_counts_only_if_an_older_release_has_sent_it() {
        let refused = |reason: &str, obstacle: Option<Obstacle>| MoveStatus {
            state: MoveState::Refused.into(),
            reasons: vec![reason.into()],
            warnings: vec!["it depends on node 1 for its children".into(), "its clocks stop".into()],
            findings: obstacle.map(|kind| MoveFindings { obstacle: kind.into(), dependencies: Vec::new() }),
            ..MoveStatus::default()
        };
        let named_file = refused("descriptor 3 is a device: /dev/is pinned", Some(Obstacle::Other));
        assert_eq!((named_file.errno(), named_file.changes().len()), (Some(Errno::OPNOTSUPP), 2));
        assert_eq!(refused("no", Some(Obstacle::Forbidden)).errno(), Some(Errno::PERM));
        let old = refused("it is pinned (onnode --pin)", None);
        assert_eq!((old.errno(), old.changes()), (Some(Errno::PERM), vec!["its clocks stop".into()]));
        assert_eq!(refused("on node 2: it is drained", None).obstacle(), Some(Obstacle::Target));
    }
}
