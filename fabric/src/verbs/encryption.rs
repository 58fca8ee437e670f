//! Encryption of a link's messages, with the cipher of TCP's records.
//!
//! ```text
//!  message = encrypted bytes of the frame stream, tag:16        the immediate data is authenticated too
//! ```
//!
//! A message's nonce is its number on the link, so one that is dropped, replayed or reordered ends the link. A credit
//! update without frames stays empty: forging one can only stall or end the link, as dropping packets can.
//!
//! Invariant: a message is encrypted before it is posted, and decrypted only after the device has released its buffer.
#![allow(unsafe_code)]

use crate::frame::WireError;
use crate::region::Span;
use crate::tcp::cipher::{Decryptor, Encryptor, TAG_BYTES};

/// Encrypts `message` in place. Its last [`TAG_BYTES`] bytes are replaced by the tag.
pub fn seal(encryptor: &mut Encryptor, immediate: u32, message: &mut [u8]) {
    let (body, tag) = message.split_last_chunk_mut().expect("the sender leaves room for the tag");
    *tag = encryptor.seal(immediate.to_le_bytes(), body);
}

/// As [`seal`], for the first `length` bytes of a send slot that the caller has taken from the free list.
pub fn seal_slot(encryptor: &mut Encryptor, immediate: u32, slot: &Span, length: usize) {
    assert!(length <= slot.length(), "a message lies inside its slot");
    // SAFETY: the bytes are inside the slot, which `slot` keeps mapped. Send slots are registered for local access only
    // and are shared with no other process, and the device reads a slot only from its posting to its completion.
    seal(encryptor, immediate, unsafe { std::slice::from_raw_parts_mut(slot.address(), length) });
}

/// Decrypts `message` in place, and returns its part of the frame stream.
///
/// # Errors
/// It is not the other end's next message.
pub fn open<'a>(
    decryptor: &mut Decryptor,
    immediate: u32,
    message: &'a mut [u8],
) -> Result<&'a [u8], WireError> {
    if message.is_empty() {
        return Ok(message);
    }
    let (body, tag) =
        message.split_last_chunk_mut::<TAG_BYTES>().ok_or(WireError("a message without a tag"))?;
    decryptor.open(immediate.to_le_bytes(), body, *tag)?;
    Ok(body)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_next_message_with_its_own_credit_update_opens() {
        let mut encryptor = Encryptor::new(&[7; 32]);
        let [first, second] = [b"first", b"later"].map(|text| {
            let mut message = [&text[..], &[0; TAG_BYTES]].concat();
            seal(&mut encryptor, 3, &mut message);
            message
        });
        assert!(!first.starts_with(b"first"));
        let opened = |immediate, message: &[u8]| {
            open(&mut Decryptor::new(&[7; 32]), immediate, &mut message.to_vec()).map(<[u8]>::to_vec).ok()
        };
        assert_eq!(opened(3, &first), Some(b"first".to_vec()));
        assert_eq!(opened(3, &[]), Some(Vec::new()));
        assert_eq!([opened(4, &first), opened(3, &second), opened(3, &first[..5])], [None, None, None]);
    }
}
