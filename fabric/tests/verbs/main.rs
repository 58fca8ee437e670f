//! Tests on real RDMA devices: Soft-RoCE in a virtual machine, or whatever the machine has. Without a device each test is
//! skipped, unless SSI_VERBS_VM=1 requires one.

mod atomics;
mod endpoints;
mod failures;
mod hotplug;
mod machine;
mod messages;
mod one_sided;
mod ports;
mod provider;
mod settings;
mod world;
