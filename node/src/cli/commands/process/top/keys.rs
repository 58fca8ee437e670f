//! Decodes terminal input into keys.

/// A key that `ssi top` recognises.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Key {
    /// A letter, digit or control character.
    Char(char),
    Up,
    Down,
    PageUp,
    PageDown,
    /// Escape alone.
    Escape,
}

/// Decodes the bytes of one read. Unknown escape sequences are skipped.
pub fn keys(mut bytes: &[u8]) -> Vec<Key> {
    let mut keys = Vec::new();
    while let Some((&first, rest)) = bytes.split_first() {
        let control = first == 0x1b && rest.first().is_some_and(|next| b"[O".contains(next));
        if !control {
            keys.push(if first == 0x1b { Key::Escape } else { Key::Char(char::from(first)) });
            bytes = rest;
            continue;
        }
        // ESC [ parameters, then one letter or ~.
        let end =
            rest[1..].iter().position(|byte| (0x40..0x7f).contains(byte)).map_or(rest.len(), |at| at + 2);
        keys.extend(match &rest[1..end] {
            b"A" => Some(Key::Up),
            b"B" => Some(Key::Down),
            b"5~" => Some(Key::PageUp),
            b"6~" => Some(Key::PageDown),
            _ => None,
        });
        bytes = &rest[end..];
    }
    keys
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn arrows_and_letters_are_told_apart() {
        let typed = b"k\x1b[A\x1bOB\x1b[5~\x1b[6~\x1b[1;5Cq\x1b";
        let expected =
            [Key::Char('k'), Key::Up, Key::Down, Key::PageUp, Key::PageDown, Key::Char('q'), Key::Escape];
        assert_eq!(keys(typed), expected);
    }

    proptest! {
        #[test]
        fn nothing_typed_is_too_strange(bytes in prop::collection::vec(any::<u8>(), 0..40)) {
            let _ = keys(&bytes);
        }
    }
}
