//! Aliases for the names that earlier releases exported, which nothing in this tree uses, and the reading of those
//! releases' messages.

/// Releases before 0.3 tell the kind of a failure only by its text. Their texts cannot change any more, and nothing
/// else may match on one.
pub mod older_peers {
    use crate::wire::FailureKind;
    use crate::wire::migration::{MoveFindings, Obstacle};

    pub fn failure_kind(what: &str) -> FailureKind {
        match what {
            _ if what.starts_with("exec ") => FailureKind::Exec,
            _ if what.starts_with("node") => FailureKind::Node,
            _ => FailureKind::Setup,
        }
    }

    pub fn move_findings(reasons: &[String], warnings: &[String]) -> MoveFindings {
        let is_forbidden = |reason: &String| {
            reason == "only its owner or root may move it"
                || reason.contains("(ssi cap)")
                || reason.contains("is pinned")
        };
        let obstacle = if reasons.iter().any(is_forbidden) {
            Obstacle::Forbidden
        } else if reasons.iter().any(|reason| reason.ends_with("/goto")) {
            Obstacle::OpenGoto
        } else if !reasons.is_empty() && reasons.iter().all(|reason| reason.starts_with("on node")) {
            Obstacle::Target
        } else {
            Obstacle::Other
        };
        let dependencies = warnings.iter().filter(|warning| warning.starts_with("it depends on node"));
        MoveFindings { obstacle: obstacle.into(), dependencies: dependencies.cloned().collect() }
    }
}

pub mod root {
    pub use crate::Requester as Asker;
    pub use crate::daemon as control;
    pub use crate::daemon::table;
    pub use crate::init::view;
    pub use crate::rfork::restorer;
    pub use crate::rfork::restorer as vessel;
}

pub mod cgroup {
    pub use crate::cgroup::CgroupTree as Tree;
    pub use crate::cgroup::limits_in as allowance_in;
}

pub mod client {
    pub use crate::client::CaughtSignals as Signals;
    pub use crate::client::ForegroundOptions as Foreground;
    pub use crate::client::ImageSender as Parcel;
    pub use crate::client::InputSource as Input;
    pub use crate::client::OutputQueue as Outlet;
    pub use crate::client::OutputQueues as Outputs;
    pub use crate::client::PausedProcess as Still;
    pub use crate::client::PendingAck as Credit;
    pub use crate::client::PollEntry as Watch;
    pub use crate::client::RexecTask as Begun;
    pub use crate::client::RunAllOptions as Everywhere;
    pub use crate::client::TaskClient as Tasks;
    pub use crate::client::TaskEventKind as News;
    pub use crate::client::TaskOutcome as Ending;
    pub use crate::client::run_on_all as everywhere;
}

pub mod control {
    pub use crate::daemon::ProcessControl as Core;
    pub use crate::daemon::core::event;
    pub use crate::daemon::core::location_directory;
    pub use crate::daemon::core::location_directory as origin;
    pub use crate::daemon::core::nodes;
    pub use crate::daemon::core::ordered_channel;
    pub use crate::daemon::core::ordered_channel as lane;
    pub use crate::daemon::core::routes;
    pub use crate::daemon::core::streams;
    pub use crate::daemon::syscalls::caller;
}

pub mod control_caller {
    pub use crate::daemon::syscalls::caller::CallerStatus as Caller;
}

pub mod control_limits {
    pub use crate::daemon::limits::ATTEMPT_TIMEOUT as ATTEMPT;
    pub use crate::daemon::limits::CHANNEL_QUEUE_BYTES_MAX as LANE_QUEUE_BYTES_MAX;
    pub use crate::daemon::limits::CHANNEL_WINDOW as LANE_WINDOW;
    pub use crate::daemon::limits::DAEMON_RESTART_MAX as REPLACED_WITHIN;
    pub use crate::daemon::limits::INIT_TIMEOUT as INIT_LONGEST;
    pub use crate::daemon::limits::KILL_TIMEOUT as KILL_LONGEST;
    pub use crate::daemon::limits::LAZY_SEND_INTERVAL as BY_AND_BY;
    pub use crate::daemon::limits::LOST_SHADOWS_MAX as WIDOWED_MAX;
    pub use crate::daemon::limits::REPORTS_TIMEOUT as ROLLS_LONGEST;
    pub use crate::daemon::limits::RETRY_MAX as RETRY_LONGEST;
    pub use crate::daemon::limits::RETRY_MIN as RETRY_SHORTEST;
    pub use crate::daemon::limits::ROOT_SESSIONS as SESSIONS_OF_ROOT;
    pub use crate::daemon::limits::SHORT_TIMEOUT as HURRIED_LONGEST;
    pub use crate::daemon::limits::SHORT_TIMEOUT_PERIOD as HURRIED_FOR;
    pub use crate::daemon::limits::SPAWN_TIMEOUT as SPAWN_LONGEST;
    pub use crate::daemon::limits::TABLE_TIMEOUT as TABLE_LONGEST;
}

pub mod control_location_directory {
    pub use crate::daemon::core::location_directory::LocationDirectory as Books;
    pub use crate::daemon::core::location_directory::ProcessLocation as Place;
}

pub mod control_nodes {
    pub use crate::daemon::core::nodes::DirectoryOwner as Keeper;
    pub use crate::daemon::core::nodes::MembershipChanges as Changes;
}

pub mod control_ordered_channel {
    pub use crate::daemon::core::ordered_channel::ChannelReceiver as Inlet;
    pub use crate::daemon::core::ordered_channel::OrderedChannel as Lane;
    pub use crate::daemon::core::ordered_channel::ReceiveDecision as Admission;
    pub use crate::daemon::core::ordered_channel::SendAttempt as Ticket;
    pub use crate::daemon::core::ordered_channel::TrafficClass as Track;
}

pub mod control_streams {
    pub use crate::daemon::core::streams::InputQueue as Input;
    pub use crate::daemon::core::streams::OutputRelay as Relay;
    pub use crate::daemon::core::streams::OutputWindow as Output;
    pub use crate::daemon::core::streams::end_offset as behind;
}

pub mod filter {
    pub use crate::filter::NATIVE_ARGUMENT as NATIVE_PLACE;
    pub use crate::filter::TrapCondition as Question;
    pub use crate::filter::TrapRule as Watched;
}

pub mod procfs {
    pub use crate::procfs::HidePid as Hiding;
    pub use crate::procfs::read_summary as brief;
}

pub mod restorer {
    pub use crate::rfork::restorer::reopen_argv as reopening;
}

pub mod sys {
    pub use crate::pid_space::launch as task;
    pub use crate::sys::credential_helper as deputy;
    pub use crate::sys::pending_calls as ledger;
    pub use crate::sys::pidfd_proxy as watch;
    pub use crate::sys::placeholder as kin;
    pub use crate::sys::receive_slot as doorstep;
    pub use crate::sys::restorer as vessel;
}

pub mod sys_memory {
    pub use crate::sys::memory::share_page_tables as hand_down_program;
    pub use crate::sys::memory::trim_heap as give_back;
}

pub mod sys_mount {
    use std::ffi::CStr;

    /// Forks a child that binds `from` over `to`, once a daemon serves the filesystem that holds `to`.
    ///
    /// Must be called from a single-threaded process.
    ///
    /// # Errors
    /// clone3(2): EAGAIN if there are too many processes.
    pub fn bind_once_served(from: &CStr, to: &CStr) -> std::io::Result<()> {
        crate::sys::mount::bind_all_once_served(&[[from, to]])
    }
}

pub mod sys_pending_calls {
    pub use crate::sys::pending_calls::PendingCall as Entry;
    pub use crate::sys::pending_calls::PendingCalls as Ledger;
}

pub mod sys_pidfd {
    pub use crate::sys::pidfd::wait_for_exit as end_of;
}

pub mod sys_pidfd_proxy {
    pub use crate::sys::pidfd_proxy::StartingProxy as Newborn;
}

pub mod sys_ptrace {
    pub use crate::sys::ptrace::SignalSender as Origin;
}

pub mod sys_receive_slot {
    pub use crate::sys::receive_slot::ReceiveSlot as Doorstep;
}

pub mod sys_restorer {
    pub use crate::sys::restorer::Trampoline as Scaffold;
    pub use crate::sys::restorer::inherited_descriptor as place_descriptor;
}

pub mod sys_signal {
    pub use crate::sys::signal::SignalInfo as Told;
    pub use crate::sys::signal::reset_for_init as supervise;
    pub use crate::sys::signal::restore_sigpipe as bequeath;
    pub use crate::sys::signal::set_normal_priority as run_as_others;
    pub use crate::sys::signal::set_realtime_priority as run_first;
}

pub mod sys_socket {
    pub use crate::sys::socket::enlarge_send_buffer as make_room;
}

pub mod sys_stream {
    pub use crate::sys::stream::LocalStream as Stream;
}

pub mod sys_task {
    pub use crate::pid_space::launch::ExecParams as Recipe;
    pub use crate::pid_space::launch::InteriorNul as HoldsZero;
    pub use crate::pid_space::launch::LaunchPlan as Plan;
    pub use crate::pid_space::launch::LaunchStep as Step;
    pub use crate::pid_space::launch::REPORT_BYTES as TOLD_BYTES;
    pub use crate::pid_space::launch::SessionRole as Seat;
    pub use crate::pid_space::launch::TerminalAction as Controlling;
}

pub mod sys_wait {
    pub use crate::sys::wait::WaitResult as Waited;
}

pub mod view {
    pub use crate::init::view::NodeView as View;
}

pub mod wire {
    pub use crate::wire::CgroupLimits as Allowance;
    pub use crate::wire::Chunk as Piece;
    pub use crate::wire::FlowWindow as Window;
    pub use crate::wire::InheritedAttributes as Standing;
    pub use crate::wire::ProcessClocks as Clocks;
    pub use crate::wire::ResourceLimit as Limit;
    pub use crate::wire::SchedulingAttributes as Schedule;
    pub use crate::wire::StartedTask as Started;
    pub use crate::wire::StatusChange as Change;
    pub use crate::wire::StdioMode as Stdio;
    pub use crate::wire::StreamOffset as Mark;
    pub use crate::wire::TaskFailure as Failed;
    pub use crate::wire::location as origin;
    pub use crate::wire::placeholder as kin;
}

pub mod wire_call {
    pub use crate::wire::call::ArgumentRole as Argument;
    pub use crate::wire::call::BufferSize as Span;
    pub use crate::wire::call::CallResult as Called;
    pub use crate::wire::call::CallerCredentials as Caller;
}

pub mod wire_client {
    pub use crate::wire::client::ResumeTask as Resume;
}

pub mod wire_group {
    pub use crate::wire::group::GroupMember as Member;
    pub use crate::wire::group::GroupMembers as Members;
    pub use crate::wire::group::GroupQuery as Group;
}

pub mod wire_image {
    pub use crate::wire::image::PageRun as Run;
}

pub mod wire_init {
    pub use crate::wire::init::HeartbeatConfig as Heartbeat;
    pub use crate::wire::init::HelloReply as Welcome;
    pub use crate::wire::init::InitReport as Report;
    pub use crate::wire::init::PidInterval as Pids;
    pub use crate::wire::init::ShadowUpdate as Shadow;
}

pub mod wire_location {
    pub use crate::wire::location::LocationReport as Roll;
    pub use crate::wire::location::LocationUpdate as Moved;
}

pub mod wire_peer {
    pub use crate::wire::peer::FileRequest as FileOf;
    pub use crate::wire::peer::PeerReply as Answer;
    pub use crate::wire::peer::RequestBody as Body;
    pub use crate::wire::peer::RunnerEvent as News;
    pub use crate::wire::peer::SpawnBatch as SpawnMany;
    pub use crate::wire::peer::SpawnBatchEntry as SpawnOne;
    pub use crate::wire::peer::TableRequest as TableFrom;
    pub use crate::wire::peer::TaskCommand as Command;
    pub use crate::wire::peer::TaskNotice as Notice;
    pub use crate::wire::peer::TaskOp as Order;
}

pub mod wire_placeholder {
    pub use crate::wire::placeholder::Ancestry as Family;
    pub use crate::wire::placeholder::ExitWatch as Watch;
    pub use crate::wire::placeholder::OrphanReason as Parting;
    pub use crate::wire::placeholder::PlaceholderEvent as News;
    pub use crate::wire::placeholder::PlaceholderOp as Errand;
    pub use crate::wire::placeholder::PlaceholderReport as KinNews;
    pub use crate::wire::placeholder::PlaceholderRequest as KinOrder;
    pub use crate::wire::placeholder::ProxyExit as Gone;
    pub use crate::wire::placeholder::RemoteProcess as Kin;
    pub use crate::wire::placeholder::ReservedIds as Numbers;
}

pub mod wire_record {
    pub use crate::wire::record::SignalRecord as Record;
}

pub mod wire_usage {
    pub use crate::wire::usage::UsageRecord as Finished;
    pub use crate::wire::usage::UsageRequest as UsageWanted;
}

pub mod init {
    pub use crate::init::shadows::shadow;
}

pub mod migrate_service {
    pub use crate::daemon::{MigrationConfig, MigrationHandle as Migration};
    pub use crate::migrate::MoveStatus as Move;
}

pub mod rights {
    pub use crate::rights::MovePolicy as Placement;
}

pub mod system_v {
    pub use crate::daemon::{CallHandler as Handler, TrappedCall};
}

pub mod checkpoint {
    pub use crate::migrate::checkpoint::CheckpointSupervisor as Supervisor;
}

#[doc(hidden)]
impl Default for crate::wire::FlowWindow {
    fn default() -> Self {
        Self::NARROW
    }
}
