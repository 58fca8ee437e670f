//! The part of a migration that `ssi-init` performs.

pub(super) mod arrival;
pub(super) mod departure;
mod flushes;
pub(super) mod moves;
mod restart;
