//! Jobs under PBS and Slurm, and in the cluster's own queue.

mod allocations;
mod queue;
