//! Aliases for the names that release 0.1 exported. Nothing in this tree uses them.

pub mod root {
    pub use crate::DeadlockMessage as Search;
    pub use crate::GrantStatus as Status;
    pub use crate::LockFuture as Locking;
    pub use crate::LockRelease as Drop;
    pub use crate::LockReport as Copy;
    pub use crate::LockRequest as Ask;
    pub use crate::LockState as State;
    pub use crate::PathDigest as Branch;
    pub use crate::PurgeCause as Gone;
    pub use crate::Reclaim as Declare;
    pub use crate::RecoveryReport as Report;
    pub use crate::ScopeKind as Policy;
    pub use crate::ScopedLockIdUpdate as Placed;
    pub use crate::ScopedLockReport as ScopedCopy;
    pub use crate::ScopedRequest as Scoped;
    pub use crate::ValueBlock as Value;
    pub use crate::WaitForActor as Actor;
    pub use crate::lock_incarnation as life;
}

pub mod client {
    pub use crate::client::CallChannel as Calls;
    pub use crate::client::NoticeChannel as Notices;
}

pub mod client_status {
    pub use crate::client::status::DISCONNECTED as GONE;
    pub use crate::client::status::IN_PROGRESS as UNDER_WAY;
    pub use crate::client::status::LIMIT_REACHED as NO_ROOM;
    pub use crate::client::status::LOCKSPACE_REMOVED as NO_SPACE;
    pub use crate::client::status::NOT_FOUND as NOT_THERE;
    pub use crate::client::status::NOT_PERSISTED as NOT_KEPT;
    pub use crate::client::status::describe as words;
    pub use crate::client::status::from_refusal as of;
}

pub mod client_wire {
    pub use crate::client::wire::BlockingNotice as Blocking;
    pub use crate::client::wire::LockRow as Row;
    pub use crate::client::wire::NodeStatus as About;
    pub use crate::client::wire::NoticeKind as Told;
    pub use crate::client::wire::Operation as What;
    pub use crate::client::wire::Reclaim as Declare;
    pub use crate::client::wire::WaitRow as Wait;
}

pub mod deadlock {
    pub use crate::deadlock::DeadlockVictim as Victim;
    pub use crate::deadlock::ObservedEdge as Sighting;
}

pub mod mode {
    pub use crate::mode::ValueTransfer as ValueMove;
    pub use crate::mode::value_transfer as value_move;
}

pub mod node {
    pub use crate::node::CanaryBug as Canary;
    pub use crate::node::JOURNAL_ENTRIES_MAX as NOTES_MAX;
    pub use crate::node::JournalEntry as Note;
    pub use crate::node::RemasterPolicy as Remaster;
}

pub mod posix {
    pub use crate::posix::RangeLockKind as Access;
}

pub mod server {
    pub use crate::server::LocalClients as Programs;
    pub use crate::server::Persistence as Keeping;
    pub use crate::server::PurgeRequest as Order;
    pub use crate::server::RecoveredState as Left;
    pub use crate::server::RecoveryStore as Book;
    pub use crate::server::RemoteLockListing as Listing;
    pub use crate::server::WaitSnapshot as Survey;
    pub use crate::server::run_persistent as run_keeping;
}

pub mod table {
    pub use crate::table::BlockedWait as HeldUp;
    pub use crate::table::Blocker as Held;
}

pub mod wire {
    pub use crate::wire::QUERY_MARKER as QUESTIONS;
    pub use crate::wire::common_version as common;
}
