//! Messages between `ssirun` and the keepers of a job that can be saved. They use the agents' channels.

use bytes::Bytes;
use pm::migrate::checkpoint::container::{Connection, Network};
use pm::wire::ProcessClocks;
use prost::{Enumeration, Message};

/// What a job with `--checkpoint` adds to its plan. Each node of the plan is one container.
#[derive(Clone, PartialEq, Message)]
pub struct ContainerPlan {
    #[prost(message, required, tag = "1")]
    pub network: Network,
    /// The absolute path of the checkpoint directory.
    #[prost(bytes = "vec", tag = "2")]
    pub directory: Vec<u8>,
    /// The agent's environment. The keeper itself has none.
    #[prost(bytes = "bytes", repeated, tag = "3")]
    pub agent_env: Vec<Bytes>,
    /// The directory has a copy of the standard input.
    #[prost(bool, tag = "4")]
    pub has_input: bool,
    /// The keeper starts no agent, and waits for [`Step::Restore`].
    #[prost(bool, tag = "5")]
    pub is_resumed: bool,
    #[prost(message, optional, tag = "6")]
    pub undo: Option<UndoPlan>,
}

/// What `--every` adds.
#[derive(Clone, PartialEq, Message)]
pub struct UndoPlan {
    #[prost(fixed64, tag = "1")]
    pub run: u64,
    /// The number of the run's first anchor.
    #[prost(fixed64, tag = "2")]
    pub anchor: u64,
    /// The absolute paths of `--keep`.
    #[prost(bytes = "vec", repeated, tag = "3")]
    pub kept: Vec<Vec<u8>>,
}

/// A step of a save or of a resume. Those up to `Connect` get a [`StepReply`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Enumeration)]
#[repr(i32)]
pub enum Step {
    /// The agent sends a marker on its output and the reply on its channel, and holds back all that follows.
    Pause = 0,
    Freeze = 1,
    Inspect = 2,
    Write = 3,
    Restore = 4,
    Connect = 5,
    /// The processes run, after a save that was given up or after a resume.
    Continue = 6,
    /// The keeper kills the container.
    End = 7,
}

#[derive(Clone, PartialEq, Message)]
pub struct StepOrder {
    #[prost(enumeration = "Step", tag = "1")]
    pub step: i32,
    /// The attempt at a save, which also names its images.
    #[prost(uint64, tag = "2")]
    pub attempt: u64,
    /// For `Write`: how many bytes the peer lacks, for each of the container's [`StepReply::connections`].
    #[prost(uint32, repeated, tag = "3")]
    pub undelivered: Vec<u32>,
    /// For `Write`: the connections whose other ends this container has closed.
    #[prost(message, repeated, tag = "4")]
    pub survivors: Vec<Connection>,
    /// For `Continue` with `--every`: the number of the anchor under which the processes run on.
    #[prost(fixed64, optional, tag = "5")]
    pub anchor: Option<u64>,
}

#[derive(Clone, PartialEq, Message)]
pub struct StepReply {
    #[prost(enumeration = "Step", tag = "1")]
    pub step: i32,
    #[prost(uint64, tag = "2")]
    pub attempt: u64,
    #[prost(message, optional, tag = "3")]
    pub obstacle: Option<Obstacle>,
    /// Of `Inspect`: the TCP connections to other containers.
    #[prost(message, repeated, tag = "4")]
    pub connections: Vec<Connection>,
    /// Of `Write`, as is the next.
    #[prost(message, optional, tag = "5")]
    pub clocks: Option<ProcessClocks>,
    #[prost(uint64, tag = "6")]
    pub image_bytes: u64,
    /// Of `Inspect`: the keeper knows [`StepOrder::survivors`], which one of release 0.4 would ignore.
    #[prost(bool, tag = "7")]
    pub knows_survivors: bool,
}

/// Why a step has failed.
#[derive(Clone, PartialEq, Message)]
pub struct Obstacle {
    #[prost(string, tag = "1")]
    pub text: String,
    /// It usually passes by itself.
    #[prost(bool, tag = "2")]
    pub is_transient: bool,
}

impl StepOrder {
    pub fn new(step: Step, attempt: u64) -> StepOrder {
        StepOrder { step: step.into(), attempt, ..StepOrder::default() }
    }

    /// The reply if the step succeeds.
    pub fn reply(&self) -> StepReply {
        StepReply { step: self.step, attempt: self.attempt, ..StepReply::default() }
    }
}
