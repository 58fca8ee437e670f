//! The local scatter/gather list of a transfer.
//!
//! Invariant: bytes `[0, length)` of the transfer are the concatenated spans; none of them is empty.

use crate::region::Span;

/// Spans that are addressed as one contiguous range.
#[derive(Debug, Default)]
pub(super) struct ScatterList {
    spans: Vec<Span>,
    /// Each span's end offset in the transfer.
    ends: Vec<u64>,
}

impl ScatterList {
    pub(super) fn of(spans: Vec<Span>) -> ScatterList {
        let mut pieces = ScatterList { spans, ends: Vec::new() };
        pieces.spans.retain(|span| span.length() > 0);
        pieces.ends.extend(pieces.spans.iter().scan(0, |end, span| {
            *end += span.length() as u64;
            Some(*end)
        }));
        pieces
    }

    /// The total length.
    pub(super) fn length(&self) -> u64 {
        self.ends.last().copied().unwrap_or(0)
    }

    /// The memory at offset `at`: at most `longest` bytes, within one span.
    pub(super) fn at(&self, at: u64, longest: u64) -> Option<Span> {
        let index = self.ends.partition_point(|end| *end <= at);
        let (span, end) = (self.spans.get(index)?, *self.ends.get(index)?);
        let start = end - span.length() as u64;
        // Offset and length fit into `usize`: they are within the span's length.
        span.part((at - start) as usize, longest.min(end - at) as usize)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::region::Memory;

    #[test]
    fn pieces_are_cut_where_a_span_ends() {
        let memory = Memory::new(100).unwrap();
        let spans =
            [(10, 5), (50, 0), (0, 3)].map(|(offset, length)| Span::of(&memory, offset, length).unwrap());
        let pieces = ScatterList::of(spans.to_vec());
        let place = |at, longest| pieces.at(at, longest).map(|span| (span.memory().1, span.length()));
        assert_eq!(pieces.length(), 8);
        assert_eq!([place(0, 9), place(3, 9), place(3, 1)], [Some((10, 5)), Some((13, 2)), Some((13, 1))]);
        assert_eq!([place(5, 9), place(7, 9), place(8, 9)], [Some((0, 3)), Some((2, 1)), None]);
    }
}
