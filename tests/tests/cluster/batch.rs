//! Jobs under PBS and Slurm.

mod allocations;
