//! This crate's parser of `/proc/PID/stat`. Fields count from 1, as in proc_pid_stat(5).
//!
//! procfs-core is not used: it cannot write a line back byte for byte, and it panics on some truncated lines, which a peer could
//! send.

/// The state letter; `Z` and `X` mean that the process has exited.
pub(crate) const STATE: usize = 3;
/// The parent's pid.
pub(crate) const PARENT: usize = 4;
/// The process group.
pub(crate) const GROUP: usize = 5;
/// The session.
pub(crate) const SESSION: usize = 6;
/// The controlling terminal's device number; 0 if there is none.
pub(crate) const TERMINAL: usize = 7;
/// The terminal's foreground process group.
pub(crate) const FOREGROUND: usize = 8;
/// The start time, in clock ticks since boot.
pub(crate) const START_TIME: usize = 22;

/// Splits a line before the `)` that ends the name. The name may hold any bytes, so that is the last `)`.
fn split_at_name_end(text: &[u8]) -> Option<(&[u8], &[u8])> {
    Some(text.split_at(text.iter().rposition(|&byte| byte == b')')?))
}

/// The process's name, without its parentheses; empty if the text is malformed.
pub(crate) fn comm(text: &[u8]) -> &[u8] {
    let head = split_at_name_end(text).map_or(text, |(head, _)| head);
    head.splitn(2, |&byte| byte == b'(').nth(1).unwrap_or_default()
}

/// The state letter, read without allocating.
pub(crate) fn state(text: &[u8]) -> Option<u8> {
    split_at_name_end(text)?.1.get(2).copied()
}

/// A parsed `stat` line: the text up to the end of the name, which may hold spaces and parentheses, and the fields after it.
#[derive(Clone, Debug)]
pub(crate) struct StatFields<'a> {
    head: &'a [u8],
    /// The fields from number 2 on. Field 2 holds only the name's closing parenthesis.
    fields: Vec<&'a [u8]>,
}

impl<'a> StatFields<'a> {
    /// `None` if the text is malformed.
    pub(crate) fn parse(text: &'a [u8]) -> Option<StatFields<'a>> {
        let (head, rest) = split_at_name_end(text)?;
        Some(StatFields { head, fields: rest.split(|&byte| byte == b' ').collect() })
    }

    /// The text of a field after the name.
    pub(crate) fn text(&self, field: usize) -> Option<&'a [u8]> {
        self.fields.get(field - 2).copied()
    }

    /// A field after the name, parsed as a number.
    pub(crate) fn number(&self, field: usize) -> Option<i64> {
        str::from_utf8(self.text(field)?).ok()?.trim_end().parse().ok()
    }

    /// Replaces a field; does nothing if the line is too short to have it.
    pub(crate) fn set(&mut self, field: usize, text: &'a [u8]) {
        if let Some(place) = self.fields.get_mut(field - 2) {
            *place = text;
        }
    }

    /// Reassembles the line, with any replaced fields.
    pub(crate) fn join(&self) -> Vec<u8> {
        [self.head, &self.fields.join(&b' ')].concat()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    #[test]
    fn a_name_may_hold_parentheses() {
        assert_eq!(comm(b"7 (a) b (c) S 1 2 3"), b"a) b (c");
        assert_eq!((comm(b""), comm(b")(")), (&b""[..], &b""[..]));
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn no_name_shifts_the_fields(name in prop::collection::vec(prop::sample::select(&b"() \nT1\xff"[..]), 0..16)) {
            let text = [&b"7 ("[..], &name, b") S 5 -6\n"].concat();
            let fields = StatFields::parse(&text).unwrap();
            assert_eq!((comm(&text), state(&text)), (&name[..], Some(b'S')));
            assert_eq!((fields.number(PARENT), fields.number(GROUP)), (Some(5), Some(-6)));
            assert_eq!(fields.join(), text);
        }
    }
}
