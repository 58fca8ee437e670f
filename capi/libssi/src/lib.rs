//! `libssi.so.1`: OpenSSI's libcluster API for C programs. `include/ssi/cluster.h` declares it and `man/` describes it.
//!
//! ```text
//!  C program --- nodes.rs, transitions.rs --- admin::Cluster --- admin socket --- ssid
//! ```
//!
//! Invariants: the only state is the string that `cluster_name` returns, so every function is safe from any thread and after
//! fork(2). Output pointers are written only on success, and never beyond the given size. A panic becomes EIO and never unwinds
//! into the program.
//!
//! The entry points are the header's functions:
//!
//! ```c
//! #include <ssi/cluster.h>
//! printf("node %d of %s\n", (int)clusternode_num(), cluster_name());
//! ```

mod errno;
mod file_mappings;
mod image;
mod layout;
mod nodes;
mod processes;
mod rexec;
mod rfork;
mod transitions;

pub use layout::{NodeInfo, TransInfo};
