//! Moves running processes between nodes. docs/design/migration.md has the protocol and its failure cases.
//!
//! ```text
//!  source node                                        target node
//!  ssid (driver) ======== fabric: steps, pages =====> ssid
//!    '- ssi-init -- mover --ptrace--> process           '- ssi-init -- mover --ptrace--> stub, which becomes the process
//! ```
//!
//! A *mover* is a fork of `ssi-init` that serves one side of one move, so a daemon may die at any step. This module is what runs in it.
//!
//! Invariant: the copy runs only after the source has committed, and the original never runs after that, unless the target has
//! confirmed that it discarded the copy.

pub(crate) mod api;
#[doc(hidden)]
pub mod checkpoint;
pub(crate) mod mover;
mod postcopy;
mod shadow_limits;
mod source;
mod target;

pub use crate::wire::migration::{MoveFindings, Obstacle};
pub use api::{Client, ClientError, MoveRequest, MoveState, MoveStatus, Phase, SERVICE};

#[doc(hidden)]
pub use crate::compat::migrate_service::*;

/// Begins the warning that says what a process needs of a node that it has left. Programs ask
/// [`MoveStatus::changes`] instead.
pub const DEPENDENCY: &str = "it depends on node";
/// The first argument of `ssi-shadow` when a process that has just left executes it.
pub const SHADOW_FLAG: &str = "--migrated";
