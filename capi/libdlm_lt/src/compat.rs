//! Aliases for the names that release 0.1 exported. Nothing in this tree uses them.

pub use crate::OpenLockspace as Space;
