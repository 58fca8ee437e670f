//! `ssi-init`'s share of a migration.

pub(super) mod arrival;
pub(super) mod departure;
pub(super) mod moves;
