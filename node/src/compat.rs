//! Aliases for the names that release 0.1 exported. Nothing in this tree uses them.

pub mod root {
    pub use crate::commands as verb;
    pub use crate::output as say;
    pub use crate::supervisor as keeper;
}

pub mod admin_server {
    pub use crate::admin::server::Handler as Desk;
    pub use crate::admin::server::ReplyFuture as Answering;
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

pub mod capture_stream {
    pub use crate::capture::stream::Reassembler as Stream;
    pub use crate::capture::stream::StreamChunk as Piece;
}

pub mod cli {
    pub use crate::cli::CliCommand as Verb;
}

pub mod commands {
    pub use crate::commands::CommandResult as Outcome;
    pub use crate::commands::format_bytes as human;
    pub use crate::commands::resource_limits as allowance;
}

pub mod commands_api {
    pub use crate::commands::api::SelectorArg as WhichName;
    pub use crate::commands::api::TransitionOptions as How;
}

pub mod commands_cluster {
    pub use crate::commands::cluster::ClusterCommand as Verb;
    pub use crate::commands::cluster::NodeOptions as Machine;
    pub use crate::commands::cluster::create as make;
    pub use crate::commands::cluster::note_unused_watchdog as tell_of_watchdog;
}

pub mod commands_job {
    pub use crate::commands::job::JobArg as Target;
}

pub mod commands_membership {
    pub use crate::commands::membership::NodeArg as Named;
}

pub mod commands_migrate {
    pub use crate::commands::migrate::run_move as carry_out;
}

pub mod commands_node {
    pub use crate::commands::node::create_state_dir as claim;
}

pub mod commands_nodes {
    pub use crate::commands::nodes::lease_text as leave_to_serve;
}

pub mod commands_ps {
    pub use crate::commands::ps::process_list as census;
}

pub mod commands_ps_process_list {
    pub use crate::commands::ps::process_list::ProcessList as Census;
    pub use crate::commands::ps::process_list::UserNames as Users;
    pub use crate::commands::ps::process_list::fetch as take;
}

pub mod commands_resource_limits {
    pub use crate::commands::resource_limits::ResourceLimits as Allowance;
}

pub mod commands_tracer {
    pub use crate::commands::tracer::TracingTool as Tool;
}

pub mod config {
    pub use crate::config::RekeyStep as Step;
}

pub mod daemon {
    pub use crate::daemon::lock_state_dir as claim;
}

pub mod daemon_membership {
    pub use crate::daemon::membership::join_with_token as enter;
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
    pub use crate::output::is_closed as is_unheard;
}

pub mod quick {
    pub use crate::quick::exit_code as ended;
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
    pub use crate::sys::exec as become_command;
    pub use crate::sys::init_process as begin;
}
