//! Translates a remote pty's output for a local terminal that still maps line feeds to CR LF.

/// The ECMA-48 sequence IND, which moves the cursor down in the same column, as a bare line feed does on a terminal in raw mode.
const INDEX: &[u8] = b"\x1bD";

/// The state of the line-feed translation between chunks.
#[derive(Debug, Default)]
pub(super) struct LineFeedTranslator {
    after_return: bool,
}

impl LineFeedTranslator {
    /// Translates the next chunk.
    pub fn translate(&mut self, data: &[u8]) -> Vec<u8> {
        let mut translated = Vec::with_capacity(data.len());
        for (at, byte) in data.iter().enumerate() {
            match byte {
                b'\r' if data.get(at + 1) == Some(&b'\n') => {}
                b'\n' if !self.after_return => translated.extend(INDEX),
                _ => translated.push(*byte),
            }
            self.after_return = *byte == b'\r';
        }
        translated
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_line_feed_without_a_return_stays_in_its_column() {
        let mut feed = LineFeedTranslator::default();
        let shown = [&b"one\r\n50%\rtwo\r"[..], b"\n", b"down\n", b"\n"].map(|data| feed.translate(data));
        assert_eq!(shown.concat(), b"one\n50%\rtwo\r\ndown\x1bD\x1bD");
    }
}
