//! Tests of initiator and target together: a seeded simulation, scripted cases, and fuzzing.

mod checker;
mod fuzz;
mod scripted;
mod seeds;
mod simulation;
mod wire;
mod workload;
