//! Runs blocks of measurements, alternating between ours and the peer's, and computes their statistics.
//!
//! Invariant: both sides have the same number of blocks, at least [`BLOCKS_MIN`], and the side that goes first alternates.

#[doc(hidden)]
pub use crate::compat::{Blocks, Spread};

/// The minimum number of blocks for each side.
pub const BLOCKS_MIN: usize = 5;

/// The measurements of both sides, one value for each block.
#[derive(Debug, Clone, PartialEq)]
pub struct BlockMeasurements<T = f64> {
    /// SSI's values.
    pub ours: Vec<T>,
    /// The peer's values.
    pub peer: Vec<T>,
}

/// The median and range of some values.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct MedianAndRange {
    /// The minimum.
    pub least: f64,
    /// The median.
    pub median: f64,
    /// The maximum.
    pub greatest: f64,
}

/// Runs `count` blocks of each side alternately, and at least [`BLOCKS_MIN`]. A block returns one or more values, in the same
/// unit on both sides.
///
/// # Errors
/// The first error of either side.
pub fn alternate<T, E>(
    count: usize,
    mut ours: impl FnMut() -> Result<T, E>,
    mut peer: impl FnMut() -> Result<T, E>,
) -> Result<BlockMeasurements<T>, E> {
    let mut blocks = BlockMeasurements { ours: Vec::new(), peer: Vec::new() };
    for turn in 0..count.max(BLOCKS_MIN) {
        if turn % 2 == 0 {
            blocks.ours.push(ours()?);
            blocks.peer.push(peer()?);
        } else {
            blocks.peer.push(peer()?);
            blocks.ours.push(ours()?);
        }
    }
    Ok(blocks)
}

impl MedianAndRange {
    /// `None` if there are no values or one is NaN.
    pub fn of(values: &[f64]) -> Option<Self> {
        let mut sorted = values.to_vec();
        sorted.sort_by(f64::total_cmp);
        let (least, greatest) = (*sorted.first()?, *sorted.last()?);
        if sorted.iter().any(|value| value.is_nan()) {
            return None;
        }
        Some(Self { least, median: quantile(&sorted, 0.5), greatest })
    }

    /// The range as a fraction of the median.
    pub fn relative(&self) -> f64 {
        if self.median == 0.0 { 0.0 } else { (self.greatest - self.least) / self.median.abs() }
    }
}

/// The quantile of sorted values, with linear interpolation: `share` is 0.5 for p50, and 0.99 for p99.
///
/// # Panics
/// If there are no values.
pub fn quantile(sorted: &[f64], share: f64) -> f64 {
    assert!(!sorted.is_empty(), "a quantile needs values");
    let position = share.clamp(0.0, 1.0) * (sorted.len() - 1) as f64;
    let (below, above) = (sorted[position.floor() as usize], sorted[position.ceil() as usize]);
    below + (above - below) * position.fract()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::RefCell;

    #[test]
    fn turns_alternate_and_are_enough() {
        let order = RefCell::new(String::new());
        let side = |name: char| {
            let order = &order;
            move || {
                order.borrow_mut().push(name);
                Ok::<f64, ()>(1.0)
            }
        };
        let blocks = alternate(2, side('o'), side('p')).unwrap();
        assert_eq!(order.borrow().as_str(), "oppooppoop");
        assert_eq!((blocks.ours.len(), blocks.peer.len()), (BLOCKS_MIN, BLOCKS_MIN));
    }

    #[test]
    fn an_error_of_either_side_comes_back() {
        assert_eq!(alternate(5, || Ok(1.0), || Err("peer")), Err("peer"));
    }

    #[test]
    fn the_median_is_not_moved_by_one_bad_block() {
        let spread = MedianAndRange::of(&[10.0, 11.0, 900.0, 9.0, 10.5]).unwrap();
        assert_eq!((spread.least, spread.median, spread.greatest), (9.0, 10.5, 900.0));
        assert_eq!(MedianAndRange::of(&[1.0, 3.0]).unwrap().median, 2.0);
        assert_eq!(MedianAndRange::of(&[]), None);
        assert_eq!(MedianAndRange::of(&[1.0, f64::NAN]), None);
        assert_eq!(MedianAndRange::of(&[9.0, 10.0, 11.0]).unwrap().relative(), 0.2);
    }

    #[test]
    fn quantiles_lie_between_their_neighbours() {
        let values: Vec<f64> = (0..=100).map(f64::from).collect();
        assert_eq!(
            (quantile(&values, 0.5), quantile(&values, 0.99), quantile(&values, 1.0)),
            (50.0, 99.0, 100.0)
        );
        assert_eq!(quantile(&[7.0], 0.9), 7.0);
    }
}
