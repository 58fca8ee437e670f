//! The indices and the progress of a job array.

use prost::Message;
use std::collections::BTreeSet;
use std::fmt;

pub const SUBJOBS_MAX: u64 = 50_000;
const RANGES_MAX: usize = 1_000;

/// Subjob indices from `first` to `last`, inclusive.
#[derive(Clone, Copy, PartialEq, Message)]
struct IndexRange {
    #[prost(uint32, tag = "1")]
    first: u32,
    #[prost(uint32, tag = "2")]
    last: u32,
    #[prost(uint32, tag = "3")]
    step: u32,
}

/// A job that runs once for each of its indices.
#[derive(Clone, PartialEq, Message)]
pub struct Array {
    #[prost(message, repeated, tag = "1")]
    ranges: Vec<IndexRange>,
    /// The most subjobs that may run at once.
    #[prost(uint32, optional, tag = "2")]
    pub limit: Option<u32>,
    /// The number of subjobs that have been allocated nodes.
    #[prost(uint32, tag = "3")]
    pub running: u32,
    /// The number of subjobs that have ended.
    #[prost(uint32, tag = "4")]
    pub ended: u32,
    /// The number of ended subjobs that did not complete with exit code 0.
    #[prost(uint32, tag = "5")]
    pub unsuccessful: u32,
    /// The subjobs append to one output file, which none has truncated yet. Until one has, they start one at a time.
    #[prost(bool, tag = "6")]
    pub has_stale_output: bool,
}

impl Array {
    /// Reads `1-9:2,20%4`: ranges with optional steps, and the limit. `None` if it is malformed, names an index twice or
    /// has more than 50,000.
    pub fn parse(text: &str) -> Option<Array> {
        let (list, limit) = match text.split_once('%') {
            Some((list, limit)) => (list, Some(limit.trim().parse().ok()?)),
            None => (text, None),
        };
        let range = |text: &str| {
            let (span, step) = text.trim().split_once(':').unwrap_or((text.trim(), "1"));
            let (first, last) = span.split_once('-').unwrap_or((span, span));
            Some(IndexRange {
                first: first.parse().ok()?,
                last: last.parse().ok()?,
                step: step.parse().ok()?,
            })
        };
        let ranges = list.split(',').map(range).collect::<Option<_>>()?;
        Some(Array { ranges, limit, ..Array::default() }).filter(Array::is_valid)
    }

    pub(crate) fn is_valid(&self) -> bool {
        (1..=RANGES_MAX).contains(&self.ranges.len())
            && self.limit != Some(0)
            && self.ranges.iter().all(|range| range.first <= range.last && range.step > 0)
            && self.count() <= SUBJOBS_MAX
            && self.indices().collect::<BTreeSet<_>>().len() as u64 == self.count()
    }

    /// The number of subjobs in the array.
    pub fn count(&self) -> u64 {
        self.ranges
            .iter()
            .map(|range| u64::from(range.last.saturating_sub(range.first) / range.step.max(1)) + 1)
            .sum()
    }

    /// The number of subjobs that have neither started nor ended.
    pub fn queued(&self) -> u64 {
        self.count() - u64::from(self.running + self.ended)
    }

    /// The subjobs' indices, in the order in which they start.
    pub fn indices(&self) -> impl Iterator<Item = u32> {
        self.ranges.iter().flat_map(|range| (range.first..=range.last).step_by(range.step.max(1) as usize))
    }
}

/// The indices as [`Array::parse`] reads them.
impl fmt::Display for Array {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let text = |range: &IndexRange| match *range {
            IndexRange { first, last, .. } if first == last => first.to_string(),
            IndexRange { first, last, step: 1 } => format!("{first}-{last}"),
            IndexRange { first, last, step } => format!("{first}-{last}:{step}"),
        };
        f.write_str(&self.ranges.iter().map(text).collect::<Vec<_>>().join(","))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn ranges_steps_and_the_limit_are_read() {
        let array = Array::parse("7,1-6:2%2").unwrap();
        assert_eq!((array.indices().collect::<Vec<_>>(), array.limit), (vec![7, 1, 3, 5], Some(2)));
        for bad in ["", "3-1", "1-3,2", "1-3:0", "1-3%0", "0-50000", "0-4294967295", "-1"] {
            assert_eq!(Array::parse(bad), None, "{bad}");
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: proptest::test_runner::RngSeed::Fixed(1), ..ProptestConfig::default() })]
        #[test]
        fn an_array_reads_as_it_prints(text in "([0-9]{1,2}[-:,]){0,3}[0-9]{1,2}") {
            if let Some(array) = Array::parse(&text) {
                prop_assert!(Array::parse(&array.to_string()).unwrap().indices().eq(array.indices()));
            }
        }
    }
}
