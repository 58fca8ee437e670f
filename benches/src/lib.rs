//! Statistics and output for benchmarks that compare SSI with a peer, in one run on the same nodes.
//!
//! Invariant: a result is the median of at least [`BLOCKS_MIN`] blocks of each side, run alternately so that background load
//! affects both. A result that misses its target is printed like any other.
//!
//! [`alternate`] runs the blocks, and [`Figure`] formats the result.

pub mod blocks;
pub mod result;

pub use blocks::{BLOCKS_MIN, Blocks, Spread, alternate};
pub use result::{Figure, Target, Unit};
