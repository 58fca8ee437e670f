//! The parts of the pure state machine [`super::ProcessControl`].

pub(super) mod disconnect;
pub mod event;
pub(super) mod greetings;
pub(super) mod home;
pub mod location_directory;
pub(super) mod location_reports;
pub mod nodes;
pub mod ordered_channel;
#[cfg(test)]
pub(super) mod ownership_tests;
pub mod routes;
pub(super) mod runner;
pub(super) mod runner_events;
pub(super) mod session;
pub(super) mod shadow;
#[cfg(test)]
pub(super) mod simulation;
pub mod streams;
pub(super) mod usage;
