//! Statistics and output for benchmarks that compare SSI with a peer, in one run on the same nodes.
//!
//! Invariant: a result is the median of at least [`BLOCKS_MIN`] blocks of each side, run alternately so that background load
//! affects both. A result that misses its target is printed like any other.
//!
//! [`alternate`] runs the blocks, and [`BenchmarkResult`] formats the result.

pub mod blocks;
mod compat;
pub mod result;

pub use blocks::{BLOCKS_MIN, BlockMeasurements, MedianAndRange, alternate};
#[doc(hidden)]
pub use compat::{Blocks, Figure, Spread, Target, figure};
pub use result::{BenchmarkResult, PerformanceGoal, Unit};
