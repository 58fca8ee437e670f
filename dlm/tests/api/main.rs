//! Tests of the public API. They form one binary to save build time.

mod cluster;
mod local;
mod model;
mod nodes;
mod programs;
mod resuming;
mod shapes;
mod table;
