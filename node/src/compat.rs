//! Aliases for the names that release 0.1 exported, which nothing in this tree uses, and the reading of older daemons'
//! messages.

/// A daemon of an older release says only in these words that it does not know a service.
pub fn is_unknown_service(refusal: &str) -> bool {
    refusal.starts_with("no service ")
}

pub mod root {
    pub use crate::cli::commands as verb;
    pub use crate::cli::output as say;
    pub use crate::cli::quick;
    pub use crate::daemon::admin;
    pub use crate::supervisor as keeper;
    pub use crate::supervisor::watchdog;
}

pub mod admin_server {
    pub use crate::daemon::admin::server::Handler as Desk;
    pub use crate::daemon::admin::server::ReplyFuture as Answering;
    pub use service::local::{Connection, listen, next_frame};
}

pub mod capture {
    pub use crate::capture::connections as conversation;
}

pub mod capture_connections {
    pub use crate::capture::connections::CaptureEvent as Happened;
    pub use crate::capture::connections::ConnectionTracker as Conversations;
    pub use crate::capture::connections::EventKind as What;
}

pub mod capture_file {
    pub use crate::capture::file::CaptureReader as Capture;
}

pub mod capture_stream {
    pub use crate::capture::stream::Reassembler as Stream;
    pub use crate::capture::stream::StreamChunk as Piece;
}

pub mod cli {
    pub use crate::cli::CliCommand as Verb;
    pub use crate::cli::CompletionArgs as Completion;
    pub use crate::cli::ManArgs as Man;
    pub use crate::programs::COMMANDS;
}

pub mod commands {
    pub use crate::cli::commands::CommandResult as Outcome;
    pub use crate::cli::commands::cluster::addnode;
    pub use crate::cli::commands::cluster::drain;
    pub use crate::cli::commands::cluster::members as membership;
    pub use crate::cli::commands::cluster::node;
    pub use crate::cli::commands::cluster::nodes;
    pub use crate::cli::commands::cluster::transitions;
    pub use crate::cli::commands::fs::mount;
    pub use crate::cli::commands::jobs as job;
    pub use crate::cli::commands::jobs::pbs;
    pub use crate::cli::commands::jobs::resource_limits as allowance;
    pub use crate::cli::commands::jobs::rsh;
    pub use crate::cli::commands::jobs::ssirun;
    pub use crate::cli::commands::jobs::wikid;
    pub use crate::cli::commands::locks::dlm_tool;
    pub use crate::cli::commands::locks::lock;
    pub use crate::cli::commands::openssi as api;
    pub use crate::cli::commands::process::bash_ll;
    pub use crate::cli::commands::process::cap;
    pub use crate::cli::commands::process::limit;
    pub use crate::cli::commands::process::loadlevel;
    pub use crate::cli::commands::process::loads;
    pub use crate::cli::commands::process::migrate;
    pub use crate::cli::commands::process::onall;
    pub use crate::cli::commands::process::onnode;
    pub use crate::cli::commands::process::ps;
    pub use crate::cli::commands::process::shell;
    pub use crate::cli::commands::process::top;
    pub use crate::cli::commands::process::tracer;
    pub use crate::cli::commands::process::usage;
    pub use crate::cli::commands::process::view;
    pub use crate::cli::commands::process::where_pid;
    pub use crate::cli::manual;
    pub use crate::client::view;
    pub use crate::units::format_bytes as human;
}

pub mod commands_api {
    pub use crate::cli::commands::openssi::SelectorArg as WhichName;
    pub use crate::cli::commands::openssi::TransitionOptions as How;
}

pub mod commands_cluster {
    pub use crate::cli::commands::cluster::ClusterCommand as Verb;
    pub use crate::cli::commands::cluster::NodeOptions as Machine;
    pub use crate::cli::commands::cluster::note_unused_watchdog as tell_of_watchdog;
    pub use crate::setup::TimeoutFlags;
    pub use crate::setup::create as make;
}

pub mod commands_job {
    pub use crate::cli::commands::jobs::JobArg as Target;
}

pub mod commands_membership {
    pub use crate::cli::commands::cluster::members::NodeArg as Named;
}

pub mod commands_migrate {
    pub use crate::cli::commands::process::migrate::run_move as carry_out;
}

pub mod commands_node {
    pub use crate::setup::become_member;
    pub use crate::setup::create_state_dir as claim;
}

pub mod commands_nodes {
    pub use crate::cli::commands::cluster::nodes::lease_text as leave_to_serve;
}

pub mod commands_ps {
    pub use crate::cli::commands::process::ps::process_list as census;
}

pub mod commands_ps_process_list {
    pub use crate::cli::commands::process::ps::process_list::ProcessList as Census;
    pub use crate::cli::commands::process::ps::process_list::UserNames as Users;
    pub use crate::cli::commands::process::ps::process_list::fetch as take;
}

pub mod commands_resource_limits {
    pub use crate::cli::commands::jobs::resource_limits::ResourceLimits as Allowance;
}

pub mod commands_tracer {
    pub use crate::cli::commands::process::tracer::TracingTool as Tool;
}

pub mod config {
    pub use crate::config::FenceDeviceConfig as Fence;
    pub use crate::config::RekeyStep as Step;
}

pub mod daemon {
    pub use crate::daemon::lock_state_dir as claim;
    pub use crate::setup::bootstrap as membership;
}

pub mod daemon_membership {
    pub use crate::setup::bootstrap::join_with_token as enter;
}

pub mod local {
    pub use crate::local::LocalConfig as Plan;
    pub use crate::local::RunningCluster as Running;
    pub use crate::local::local_init as lab;
}

pub mod local_local_init {
    pub use crate::local::local_init::ClusterGuard as Lifeline;
}

pub mod local_network {
    pub use crate::local::network::add_veth as plug_in;
}

pub mod output {
    pub use crate::cli::output::is_closed as is_unheard;
}

pub mod quick {
    pub use crate::cli::quick::exit_code as ended;
    pub use crate::programs::beside;
}

pub mod shadow {
    pub use crate::shadow::EAGER_NAME as BEGUN;
    pub use crate::shadow::eager_main as go_on;
}

pub mod supervisor {
    pub use crate::supervisor::Supervisor as Keeper;
    pub use crate::supervisor::signal_stop as tell_to_stop;
}

pub mod sys {
    pub use crate::sys::ForkResult as Fork;
    pub use crate::sys::SignalFd as Signals;
    pub use crate::sys::exec as become_command;
    pub use crate::sys::init_process as begin;
}

pub mod mount {
    pub use crate::cli::commands::fs::mount::MountHelperArgs as Helper;
}
