//! Many sources, one output: lines never mix.
//!
//! Invariant: between two newlines of the output there are bytes of one source only, and each source's own bytes stay in order and complete. A newline is
//! added only behind a line that its source has left without one, or where others have waited for the end of a line with [`HELD_BYTES_MAX`]
//! or until [`LineMux::break_line`].

use std::collections::{BTreeMap, BTreeSet};

/// A line that grows longer than this is passed on in parts, and the lines of others wait for its end.
pub const LINE_BYTES_MAX: usize = 64 << 10;
/// The most bytes held back for one source.
pub const HELD_BYTES_MAX: usize = 1 << 20;

/// Collects the output of many sources (the ranks of a job, the nodes of `onall`) line by line. Pure.
#[derive(Debug, Default)]
pub struct LineMux {
    sources: BTreeMap<u32, LineSource>,
    /// The source whose unfinished line ends the output.
    open: Option<u32>,
    /// The sources waiting for that line to end.
    waiting: BTreeSet<u32>,
    has_split_line: bool,
}

/// The prefix and held-back output of one source.
#[derive(Debug, Default)]
struct LineSource {
    prefix: Vec<u8>,
    held: Vec<u8>,
    has_ended: bool,
    /// The held bytes are to be written even without a final newline.
    flushed: bool,
    /// A newline was added behind the last bytes written.
    is_cut: bool,
}

impl LineMux {
    /// Sets the prefix for each line of `source`; the default is none.
    pub fn prefix(&mut self, source: u32, prefix: &[u8]) {
        self.sources.entry(source).or_default().prefix = prefix.to_vec();
    }

    /// Adds output of `source`, and returns the bytes that may be written now.
    pub fn push(&mut self, source: u32, data: &[u8]) -> Vec<u8> {
        let entry = self.sources.entry(source).or_default();
        entry.held.extend_from_slice(data);
        entry.flushed = false;
        let mut output = self.lines_of(source);
        self.release(&mut output);
        output
    }

    /// Marks `source` as ended, and returns its held bytes.
    pub fn finish(&mut self, source: u32) -> Vec<u8> {
        self.sources.entry(source).or_default().has_ended = true;
        let mut output = self.lines_of(source);
        self.release(&mut output);
        output
    }

    /// Passes on the partial line of `source`, such as a prompt.
    pub fn flush(&mut self, source: u32) -> Vec<u8> {
        self.sources.entry(source).or_default().flushed = true;
        self.lines_of(source)
    }

    /// The source for whose partial line others are waiting.
    pub fn blocker(&self) -> Option<u32> {
        self.open.filter(|_| self.waiting.iter().any(|source| !self.sources[source].held.is_empty()))
    }

    /// Ends the partial line, so that the others get their turn.
    pub fn break_line(&mut self) -> Vec<u8> {
        let mut output = Vec::new();
        for source in std::mem::take(&mut self.waiting) {
            if !self.sources[&source].held.is_empty() {
                self.cut(&mut output);
                output.extend(self.lines_of(source));
            }
        }
        output
    }

    /// What a saved job must keep: the source whose unfinished line ends the output, and the bytes held back for each.
    #[doc(hidden)]
    pub fn unfinished(&self) -> (Option<u32>, BTreeMap<u32, Vec<u8>>) {
        let held = self.sources.iter().filter(|(_, entry)| !entry.held.is_empty());
        let open = self.open.filter(|open| !self.sources[open].has_ended);
        (open, held.map(|(source, entry)| (*source, entry.held.clone())).collect())
    }

    /// Continues from the result of [`LineMux::unfinished`], in place of the present state.
    #[doc(hidden)]
    pub fn continue_from(&mut self, open: Option<u32>, mut held: BTreeMap<u32, Vec<u8>>) {
        held.keys().chain(&open).for_each(|source| _ = self.sources.entry(*source).or_default());
        (self.open, self.waiting) = (open, held.keys().copied().collect());
        self.sources
            .iter_mut()
            .for_each(|(source, entry)| entry.held = held.remove(source).unwrap_or_default());
    }

    /// A warning for the user, if a newline was added in the middle of a line.
    pub fn split_warning(&self) -> Option<&'static str> {
        self.has_split_line
            .then_some("a newline was inserted into an unfinished line, because other output was waiting")
    }

    /// Ends the unfinished line at the end of the output, if there is one.
    fn cut(&mut self, output: &mut Vec<u8>) {
        if let Some(owner) = self.open.take() {
            output.push(b'\n');
            self.sources.entry(owner).or_default().is_cut = true;
        }
    }

    /// Emits the sources that waited for a long line to end.
    fn release(&mut self, output: &mut Vec<u8>) {
        for source in std::mem::take(&mut self.waiting) {
            output.extend(self.lines_of(source));
        }
    }

    /// The held bytes of a source that may be written now.
    fn lines_of(&mut self, source: u32) -> Vec<u8> {
        let is_open =
            |owner| owner != source && !self.sources.get(&owner).is_some_and(|owner| owner.has_ended);
        let waits = self.open.is_some_and(is_open);
        let Some(entry) = self.sources.get_mut(&source) else { return Vec::new() };
        if waits && entry.held.len() < HELD_BYTES_MAX {
            self.waiting.insert(source);
            return Vec::new();
        }
        let whole = match entry.held.iter().rposition(|&byte| byte == b'\n') {
            _ if entry.held.is_empty() => return Vec::new(),
            _ if entry.has_ended || entry.flushed => entry.held.len(),
            Some(newline) => newline + 1,
            None if entry.held.len() >= LINE_BYTES_MAX => entry.held.len(),
            None => return Vec::new(),
        };
        let lines: Vec<u8> = entry.held.drain(..whole).collect();
        self.pass(source, &lines)
    }

    fn pass(&mut self, source: u32, lines: &[u8]) -> Vec<u8> {
        let entry = self.sources.entry(source).or_default();
        self.has_split_line |= std::mem::take(&mut entry.is_cut);
        let mut output = Vec::with_capacity(lines.len() + entry.prefix.len());
        let mut at_start = self.open != Some(source);
        if at_start {
            self.cut(&mut output);
        }
        let prefix = &self.sources[&source].prefix;
        for line in lines.split_inclusive(|&byte| byte == b'\n') {
            if at_start {
                output.extend_from_slice(prefix);
            }
            output.extend_from_slice(line);
            at_start = line.ends_with(b"\n");
        }
        self.open = (!at_start).then_some(source);
        output
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn lines_of_two_sources_do_not_mix() {
        let mut mux = LineMux::default();
        assert_eq!(mux.push(0, b"hel"), b"");
        assert_eq!(mux.push(1, b"one\ntw"), b"one\n");
        assert_eq!(mux.push(0, b"lo\n"), b"hello\n");
        assert_eq!(mux.finish(1), b"tw");
        assert_eq!(mux.push(0, b"next\n"), b"\nnext\n");
        assert_eq!(mux.finish(1), b"");
    }

    #[test]
    fn one_source_passes_unchanged() {
        let mut mux = LineMux::default();
        let mut output = mux.push(0, b"a\nb");
        output.extend(mux.finish(0));
        assert_eq!(output, b"a\nb");
    }

    #[test]
    fn every_line_has_its_prefix_once() {
        let mut mux = LineMux::default();
        mux.prefix(3, b"node3: ");
        assert_eq!(mux.push(3, b"a\n\nb"), b"node3: a\nnode3: \n");
        assert_eq!(mux.push(3, b"c\n"), b"node3: bc\n");
        assert_eq!(mux.push(3, &vec![b'x'; LINE_BYTES_MAX]).len(), LINE_BYTES_MAX + 7);
        assert_eq!(mux.push(3, b"y\n"), b"y\n");
    }

    #[test]
    fn a_long_line_is_whole_though_others_write_meanwhile() {
        let mut mux = LineMux::default();
        let part = vec![b'x'; LINE_BYTES_MAX];
        assert_eq!(mux.push(1, &part), part);
        assert_eq!((mux.push(2, b"two\n"), mux.push(3, b"three")), (Vec::new(), Vec::new()));
        assert_eq!(mux.finish(3), b"", "it waits, too");
        assert_eq!(mux.push(1, b"end\n"), b"end\ntwo\nthree");
        assert_eq!(mux.push(1, &part).len(), part.len() + 1, "behind a line that was left open");
        assert_eq!(mux.finish(1), b"");
        assert_eq!(mux.push(2, b"on\n"), b"\non\n");
        // A source that has `HELD_BYTES_MAX` held back stops waiting for the unfinished line.
        mux.push(2, &part);
        assert_eq!(mux.push(4, &vec![b'\n'; HELD_BYTES_MAX]).len(), HELD_BYTES_MAX + 1);
        assert_eq!(mux.split_warning(), None, "no line has gone on behind an added newline");
        mux.push(2, b"rest\n");
        assert!(mux.split_warning().is_some());
    }

    proptest! {
        #[test]
        fn nothing_is_lost_and_no_line_has_two_owners(chunks in prop::collection::vec((0u32..4, prop::collection::vec(prop::sample::select(vec![0u8, 1, 10]), 0..12)), 0..40)) {
            let mut mux = LineMux::default();
            let mut sent = vec![Vec::new(); 4];
            let mut output = Vec::new();
            // Each source writes its own letter, so that the owner of every byte can be seen.
            for (source, shape) in &chunks {
                let data: Vec<u8> = shape.iter().map(|&b| if b == 10 { b'\n' } else { b'a' + *source as u8 }).collect();
                sent[*source as usize].extend(&data);
                output.extend(mux.push(*source, &data));
            }
            for source in 0..4 {
                output.extend(mux.finish(source));
            }
            for line in output.split(|&byte| byte == b'\n') {
                prop_assert!(line.windows(2).all(|pair| pair[0] == pair[1]));
            }
            for (source, sent) in sent.iter().enumerate() {
                let letter = b'a' + source as u8;
                let count = |bytes: &[u8]| bytes.iter().filter(|&&byte| byte == letter).count();
                prop_assert_eq!(count(&output), count(sent));
            }
        }
    }
}
