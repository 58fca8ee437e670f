//! The standard network benchmarks that our results are compared with.

#[cfg(feature = "cluster")]
pub mod iperf;
pub mod perftest;
