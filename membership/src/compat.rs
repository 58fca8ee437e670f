//! Aliases for the names that release 0.1 exported. Nothing in this tree uses them.

pub mod root {
    pub use crate::CommandOutcome as Outcome;
    pub use crate::DrivenConfig as Setup;
    pub use crate::DrivenMembership as Driven;
    pub use crate::ExitReason as Ended;
    pub use crate::HistoryError as Missed;
    pub use crate::IdRangeTable as Ranges;
    pub use crate::LeaseReply as Echo;
    pub use crate::LeaseWriter as Lessor;
    pub use crate::NodeChange as Change;
    pub use crate::Operation as Act;
    pub use crate::ProcessLimits as Quotas;
    pub use crate::TableUpdate as Feed;
    pub use crate::TokenJoinResult as Entered;
    pub use crate::TransitionStream as Transitions;
    pub use crate::candidates as court;
    pub use crate::join_with_token as enter;
    pub use crate::observers as watch;
    pub use crate::ping as probe;
    pub use crate::rpc as talk;
    pub use crate::state_machine as machine;
    pub use crate::table_file as saved;
}

pub mod command {
    pub use crate::command::CommandOutcome as Outcome;
    pub use crate::command::DaemonRun as Run;
    pub use crate::command::DaemonRuns as Runs;
    pub use crate::command::FenceReport as Fenced;
    pub use crate::command::IncarnationList as Lives;
    pub use crate::command::NodeIncarnation as Life;
    pub use crate::command::Operation as Act;
    pub use crate::command::SetLimitShare as HoldShare;
    pub use crate::command::SetProperty as Describe;
    pub use crate::command::SetUserLimit as LimitUser;
    pub use crate::command::TokenJoin as Enter;
    pub use crate::command::VoterList as Voters;
}

pub mod core {
    pub use crate::core::CanaryBug as Canary;
    pub use crate::core::StoredState as OnDisk;
}

pub mod detection {
    pub use crate::detection::FailureDetector as Detector;
}

pub mod fencing {
    pub use crate::fencing::AgentReport as Report;
    pub use crate::fencing::DeviceError as Fault;
    pub use crate::fencing::FencePlan as Plan;
    pub use crate::fencing::RunningAgents as Crew;
    pub use crate::fencing::WatchdogFeeder as Feeder;
}

pub mod fencing_agent {
    pub use crate::fencing::agent::AgentReport as Report;
    pub use crate::fencing::agent::RunningAgents as Crew;
}

pub mod fencing_device {
    pub use crate::fencing::device::DeviceError as Fault;
    pub use crate::fencing::device::FencePlan as Plan;
}

pub mod fencing_feeder {
    pub use crate::fencing::feeder::WatchdogFeeder as Feeder;
}

pub mod fencing_fencer {
    pub use crate::fencing::fencer::watchdog_wait as patience;
}

pub mod heartbeat {
    pub use crate::heartbeat::LEASE_REPLY_BYTES as ECHO_BYTES;
    pub use crate::heartbeat::LeaseReply as Echo;
    pub use crate::heartbeat::ReplayGuard as Replay;
}

pub mod history {
    pub use crate::history::HistoryError as Missed;
    pub use crate::history::TransitionStream as Transitions;
}

pub mod observers {
    pub use crate::observers::CutDetector as Cut;
    pub use crate::observers::HeartbeatSchedule as Beats;
    pub use crate::observers::HeartbeatTargets as Aim;
    pub use crate::observers::LeaseTable as Leases;
    pub use crate::observers::MasterTerm as Office;
    pub use crate::observers::NodeLease as Lease;
    pub use crate::observers::Observer as Watcher;
    pub use crate::observers::ObserverNode as Station;
    pub use crate::observers::ObserverTimings as Pace;
    pub use crate::observers::cut_detector as cut;
    pub use crate::observers::heartbeat_targets as beats;
    pub use crate::observers::observer as watcher;
    pub use crate::observers::observer_node as station;
    pub use crate::observers::timings as pace;
}

pub mod observers_cut_detector {
    pub use crate::observers::cut_detector::CutDetector as Cut;
    pub use crate::observers::cut_detector::Suspicion as Doubt;
}

pub mod observers_health {
    pub use crate::observers::health::LocalHealth as Health;
}

pub mod observers_heartbeat_targets {
    pub use crate::observers::heartbeat_targets::HeartbeatSchedule as Beats;
    pub use crate::observers::heartbeat_targets::HeartbeatTargets as Aim;
}

pub mod observers_lease {
    pub use crate::observers::lease::LeaseTable as Leases;
    pub use crate::observers::lease::NodeLease as Lease;
}

pub mod observers_observer {
    pub use crate::observers::observer::Observer as Watcher;
}

pub mod observers_observer_node {
    pub use crate::observers::observer_node::MasterTerm as Office;
    pub use crate::observers::observer_node::ObserverNode as Station;
}

pub mod observers_rings {
    pub use crate::observers::rings::ring_position as place;
}

pub mod observers_roster {
    pub use crate::observers::roster::line_position as spot;
}

pub mod observers_timings {
    pub use crate::observers::timings::ObserverTimings as Pace;
}

pub mod observers_tree_branch {
    pub use crate::observers::tree::branch::ChildReply as Answer;
    pub use crate::observers::tree::branch::RetryAction as Care;
    pub use crate::observers::tree::branch::RoundState as Branch;
}

pub mod observers_wire {
    pub use crate::observers::wire::ALERTS_MAX as ALARMS_MAX;
    pub use crate::observers::wire::Alert as Alarm;
    pub use crate::observers::wire::AlertBatch as Alarms;
    pub use crate::observers::wire::EncodedTransition as Transition;
    pub use crate::observers::wire::HashRange as Span;
    pub use crate::observers::wire::MessageBody as Say;
    pub use crate::observers::wire::ObserverMessage as Note;
    pub use crate::observers::wire::TransitionBody as Body;
    pub use crate::observers::wire::TreeAck as Ack;
    pub use crate::observers::wire::TreeHeartbeat as Beat;
}

pub mod quota {
    pub use crate::quota::LimitShare as Portion;
    pub use crate::quota::LimitShareChange as PortionChange;
    pub use crate::quota::ProcessLimits as Quotas;
}

pub mod ranges {
    pub use crate::ranges::IdRangeTable as Ranges;
    pub use crate::ranges::RangeGrant as Grant;
}

pub mod rpc {
    pub use crate::rpc::ChangeReply as Decided;
    pub use crate::rpc::ChangeRequest as Change;
    pub use crate::rpc::HeartbeatReply as Followed;
    pub use crate::rpc::HelloReply as Noted;
    pub use crate::rpc::MasterHeartbeat as Lead;
    pub use crate::rpc::NodeCondition as Condition;
    pub use crate::rpc::RelayedHeartbeat as Hearsay;
    pub use crate::rpc::ReplaceVoter as Replace;
    pub use crate::rpc::ReplyBody as Say;
    pub use crate::rpc::RequestBody as Ask;
    pub use crate::rpc::RpcReply as Answer;
    pub use crate::rpc::UpdateRequest as Newer;
}

pub mod table {
    pub use crate::table::TableUpdate as Feed;
    pub use crate::table::initial_view as founded;
    pub use crate::table::row_after_hello as reborn;
}

pub mod table_rules {
    pub use crate::table::rules::add_ticket as invite;
    pub use crate::table::rules::describe_fence_result as result_in_words;
    pub use crate::table::rules::initial_view as founded;
    pub use crate::table::rules::join_with_ticket as enter;
    pub use crate::table::rules::row_after_hello as reborn;
    pub use crate::table::rules::set_property as describe;
    pub use crate::table::rules::start_incarnation as rise;
}

pub mod token {
    pub use crate::token::LIFETIME_SECONDS_MAX as LIFE_SECONDS_MAX;
    pub use crate::token::MachineId as MachineNumber;
    pub use crate::token::TicketUse as Use;
}

pub mod transition {
    pub use crate::transition::NodeChange as Change;
    pub use crate::transition::ViewHeader as Charter;
}

pub mod state_machine {
    pub use crate::state_machine::TableMachine as Machine;
}
