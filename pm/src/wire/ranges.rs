//! Sets of addresses, as ascending lists of disjoint ranges.

#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct Range {
    #[prost(uint64, tag = "1")]
    pub start: u64,
    #[prost(uint64, tag = "2")]
    pub end: u64,
}

impl Range {
    pub fn len(self) -> u64 {
        self.end.saturating_sub(self.start)
    }
}

/// Appends a range that starts at or after the last one, merging the two if they touch.
pub fn push(set: &mut Vec<Range>, range: Range) {
    match set.last_mut() {
        _ if range.len() == 0 => {}
        Some(last) if last.end >= range.start => last.end = last.end.max(range.end),
        _ => set.push(range),
    }
}

pub fn union(one: &[Range], other: &[Range]) -> Vec<Range> {
    let mut all = [one, other].concat();
    all.sort_by_key(|range| range.start);
    let mut set = Vec::new();
    all.into_iter().for_each(|range| push(&mut set, range));
    set
}

pub fn subtract(from: &[Range], removed: &[Range]) -> Vec<Range> {
    let mut set = Vec::new();
    for range in from {
        let mut start = range.start;
        let first = removed.partition_point(|hole| hole.end <= start);
        for hole in removed[first..].iter().take_while(|hole| hole.start < range.end) {
            push(&mut set, Range { start, end: hole.start });
            start = hole.end;
        }
        push(&mut set, Range { start, end: range.end });
    }
    set
}

pub fn intersect(one: &[Range], other: &[Range]) -> Vec<Range> {
    subtract(one, &subtract(one, other))
}

pub fn bytes(set: &[Range]) -> u64 {
    set.iter().map(|range| range.len()).sum()
}

/// Cuts a set into batches of at most `bytes_max` bytes and `count_max` ranges.
pub fn batches(set: &[Range], bytes_max: u64, count_max: usize) -> Vec<Vec<Range>> {
    let (mut all, mut room) = (Vec::<Vec<Range>>::new(), 0);
    for &(mut rest) in set {
        while rest.len() > 0 {
            if room == 0 || all.last().is_none_or(|batch| batch.len() == count_max) {
                all.push(Vec::new());
                room = bytes_max;
            }
            let part = Range { start: rest.start, end: rest.start + rest.len().min(room) };
            all.last_mut().expect("a batch was begun").push(part);
            (rest.start, room) = (part.end, room - part.len());
        }
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;
    use base::Prng;

    fn of_bits(bits: u64) -> Vec<Range> {
        let mut set = Vec::new();
        (0..64)
            .filter(|at| bits >> at & 1 == 1)
            .for_each(|at| push(&mut set, Range { start: at, end: at + 1 }));
        set
    }

    #[test]
    fn operations_agree_with_bit_masks() {
        let mut prng = Prng::new(28);
        for _ in 0..2_000 {
            let (a, b) = (prng.below(u64::MAX), prng.below(u64::MAX) | prng.below(u64::MAX));
            let (one, other) = (of_bits(a), of_bits(b));
            assert_eq!(union(&one, &other), of_bits(a | b));
            assert_eq!(subtract(&one, &other), of_bits(a & !b));
            assert_eq!(intersect(&one, &other), of_bits(a & b));
            let parts = batches(&other, 5, 2);
            assert!(parts.iter().all(|part| bytes(part) <= 5 && part.len() <= 2));
            assert_eq!(union(&parts.concat(), &[]), other);
        }
    }
}
