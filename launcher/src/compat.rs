//! Aliases for the names that release 0.1 exported. Nothing in this tree uses them.

pub mod rpc {
    pub use base::Client as Connection;
    pub use service::local::is_administrator;
}
