//! Tests of the public API. They form one binary to save build time.

mod clients;
mod cluster;
mod daemon_restart;
mod feature_sim;
mod local;
mod model;
mod nodes;
mod table;
