//! Aliases for the names that release 0.1 exported. Nothing in this tree uses them.

pub mod root {
    pub use crate::CallTarget as Target;
    pub use crate::IoBackend as Io;
    pub use crate::RefusalCounts as Refusals;
    pub use crate::TimeoutStage as Stage;
    pub use crate::WaitMode as Wait;
    pub use crate::decoder as bystander;
}

pub mod decoder {
    pub use crate::decoder::ConnectionSide as Speaker;
    pub use crate::decoder::DecodedElement as Seen;
    pub use crate::decoder::StreamDecoder as Bystander;
}

pub mod frame {
    pub use crate::frame::FrameKind as Kind;
    pub use crate::frame::RegionAccessHeader as Access;
    pub use crate::frame::ReplyStatus as Verdict;
}

pub mod provider {
    pub use crate::provider::FrameBody as Body;
    pub use crate::provider::FrameSink as Sink;
    pub use crate::provider::OneSidedOps as OneSided;
    pub use crate::provider::PayloadDestination as Place;
    pub use crate::provider::RemoteMemoryAddress as DeviceAddress;
    pub use crate::provider::TrafficCounters as Traffic;
}

pub mod reactor {
    pub use crate::reactor::BufferPool as Buffers;
    pub use crate::reactor::IoBackend as Io;
    pub use crate::reactor::ReadinessEvent as Ready;
}

pub mod region {
    pub use crate::region::DeviceRegistration as Attachment;
    pub use crate::region::GrantError as NotGranted;
    pub use crate::region::RailMemoryKey as DeviceKey;
    pub use crate::region::RegistrationCache as Registrations;
    pub use crate::region::RegistrationId as DeviceUse;
}

pub mod session {
    pub use crate::session::CallId as Ticket;
    pub use crate::session::CompletedCall as Completed;
    pub use crate::session::FlowControlLimits as Grants;
    pub use crate::session::OutgoingRequest as Outgoing;
    pub use crate::session::ReadyRequest as Start;
    pub use crate::session::RequestHandle as Turn;
}

pub mod setup {
    pub use crate::setup::AcceptHandshake as Accepting;
    pub use crate::setup::AcceptResult as Opened;
    pub use crate::setup::DialHandshake as Dialling;
    pub use crate::setup::DialResult as Dialled;
    pub use crate::setup::HandshakeStep as Step;
    pub use crate::setup::OpenReply as Welcome;
    pub use crate::setup::OpenRequest as Open;
    pub use crate::setup::PREAMBLE_REPLY_BYTES as ANSWER_BYTES;
    pub use crate::setup::PreambleReply as Answer;
    pub use crate::setup::QueuePairParams as QueuePair;
    pub use crate::setup::RELAY_HEADER_BYTES as ONWARD_BYTES;
    pub use crate::setup::RELAY_MAGIC as ONWARD_MAGIC;
    pub use crate::setup::RailAddress as Rail;
    pub use crate::setup::VersionRange as Versions;
    pub use crate::setup::encode_relay_header as onward;
    pub use crate::setup::read_relay_header as read_onward;
}

pub mod shm {
    pub use crate::shm::SetupRole as End;
    pub use crate::shm::SetupStep as Step;
    pub use crate::shm::ShmSetup as Setup;
}

pub mod sim {
    pub use crate::sim::FaultSettings as Faults;
}

pub mod tcp_record {
    pub use crate::tcp::record::RecordPrefix as Record;
}

pub mod transfer {
    pub use crate::transfer::FinishedTransfer as Finished;
    pub use crate::transfer::RDMA_OPERATION_BYTES as NATIVE_BYTES;
    pub use crate::transfer::RdmaOperation as NativePiece;
    pub use crate::transfer::SubmitError as NotTaken;
}

pub mod verbs {
    pub use crate::verbs::AtomicScope as Atomics;
    pub use crate::verbs::CompletionBuffer as Completions;
    pub use crate::verbs::CompletionError as Failure;
    pub use crate::verbs::DataSource as Source;
    pub use crate::verbs::DeviceLimits as Limits;
    pub use crate::verbs::EventSummary as News;
    pub use crate::verbs::PendingConnection as Pending;
    pub use crate::verbs::QueuePairAddress as Coordinates;
    pub use crate::verbs::QueuePairState as State;
    pub use crate::verbs::ReceivedMessage as Received;
    pub use crate::verbs::RemoteAccess as Access;
    pub use crate::verbs::RemoteAddress as RemotePlace;
    pub use crate::verbs::ScatterGatherEntry as Segment;
    pub use crate::verbs::WorkId as Work;
    pub use crate::verbs::WorkRequest as Request;
}
