//! Conformance tests for all providers: the same tests on each variant, with injected faults.

mod broadcast;
mod calls;
mod cuts;
mod failure;
mod flow;
mod intruders;
mod keys;
mod ledger;
mod load;
mod old_peer;
mod proxy;
mod rails;
mod regions;
mod shards;
mod shared_memory;
mod soak;
mod storm;
mod variant;
mod world;
