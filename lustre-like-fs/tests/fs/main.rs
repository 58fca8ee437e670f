//! Integration tests of the filesystem: against a model, on three nodes, with killed servers, and through a FUSE mount.

mod cluster;
mod common;
mod crash;
mod mount;
mod namespace_model;
mod sealed;
