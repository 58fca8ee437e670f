//! One set of users and groups for nodes that keep their own root.

pub(crate) mod agent;
mod invocation;
mod local;
mod machines;
mod private_etc;
mod record;
mod tools;
mod userdb;

pub use invocation::{Invocation, Tool};
pub use local::{LocalAccounts, differences};
pub use record::{Accounts, Refusal, User};
pub use tools::{import, run_tool};
