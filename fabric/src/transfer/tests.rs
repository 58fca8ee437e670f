//! Tests of initiator and target together: a seeded simulation, scripted cases, and fuzzing.

mod asking;
mod book;
mod fuzz;
mod storm;
mod trips;
mod wire;
mod world;
