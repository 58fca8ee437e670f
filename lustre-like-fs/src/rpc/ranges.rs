//! The bytes that a range lock covers.

use std::ops::Range;

/// Records of `length` bytes, `stride` apart, from `start` up to `end`. With a stride of 0: all bytes in between.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct StridedRange {
    #[prost(uint64, tag = "1")]
    pub start: u64,
    #[prost(uint64, tag = "2")]
    pub end: u64,
    #[prost(uint64, tag = "3")]
    pub length: u64,
    #[prost(uint64, tag = "4")]
    pub stride: u64,
}

impl From<Range<u64>> for StridedRange {
    fn from(Range { start, end }: Range<u64>) -> StridedRange {
        StridedRange { start, end, length: 0, stride: 0 }
    }
}

impl StridedRange {
    pub fn contains(&self, bytes: &Range<u64>) -> bool {
        let fits_record = |offset: u64| offset + (bytes.end - bytes.start) <= self.length;
        self.start <= bytes.start
            && bytes.end <= self.end
            && (bytes.start - self.start).checked_rem(self.stride).is_none_or(fits_record)
    }

    /// Ranges that interleave are told apart only if they have the same stride.
    pub fn may_overlap(&self, other: &StridedRange) -> bool {
        let (first, second) = if self.start <= other.start { (self, other) } else { (other, self) };
        let shift =
            (second.start - first.start).checked_rem(first.stride).filter(|_| first.stride == second.stride);
        second.start < first.end
            && shift.is_none_or(|shift| shift < first.length || first.stride - shift < second.length)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_match_a_model_of_single_bytes() {
        let mut random = base::Prng::new(1);
        let bytes = |range: StridedRange| -> Vec<u64> {
            let is_covered =
                |byte: &u64| range.stride == 0 || (byte - range.start) % range.stride < range.length;
            (range.start..range.end).filter(is_covered).collect()
        };
        for _ in 0..20_000 {
            let [one, other] = [(); 2].map(|()| {
                let (start, stride) = (random.below(20), [0, 5, 6][random.below(3) as usize]);
                StridedRange { start, end: start + 1 + random.below(30), length: 1 + random.below(4), stride }
            });
            let (covered, span) = (bytes(one), other.start..other.end);
            assert_eq!(
                one.contains(&span),
                span.clone().all(|byte| covered.contains(&byte)),
                "{one:?} {span:?}"
            );
            let overlaps = bytes(other).iter().any(|byte| covered.contains(byte));
            assert!(one.may_overlap(&other) || !overlaps, "{one:?} {other:?}");
            if one.stride == other.stride && one.end.min(other.end) >= one.start.max(other.start) + one.stride
            {
                assert_eq!(one.may_overlap(&other), overlaps, "{one:?} {other:?}");
            }
        }
    }
}
