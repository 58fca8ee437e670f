//! The part of a migration that `ssi-init` performs.

pub(super) mod arrival;
pub(super) mod departure;
pub(super) mod moves;
mod restart;
