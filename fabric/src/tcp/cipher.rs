//! Record encryption: AES-256-GCM, with one key and one counter for each direction.
//!
//! A record's nonce is its sequence number, and its prefix is the associated data, so a dropped, replayed, reordered, truncated
//! or modified record fails to decrypt. After [`KEY_RECORDS_MAX`] records both ends replace the key by its encryption of zeroes
//! (the Noise rekey), to stay within the cipher's data limit.
//!
//! Invariant: no nonce is used twice with one key.

use super::record::PREFIX_BYTES;
use crate::frame::WireError;
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, Tag, UnboundKey};

/// Bytes of the tag at the end of a sealed record.
pub const TAG_BYTES: usize = 16;
/// Bytes of a key.
pub const KEY_BYTES: usize = 32;
/// Records encrypted with one key: 64 GiB at the maximum record size.
const KEY_RECORDS_MAX: u64 = 1 << 18;

/// A key and the number of the next record.
struct CipherState {
    key: LessSafeKey,
    next: u64,
}

impl CipherState {
    fn new(key: &[u8; KEY_BYTES]) -> CipherState {
        CipherState { key: cipher(key), next: 0 }
    }

    /// The next record's nonce; rekeys first if that is due.
    fn nonce(&mut self) -> Nonce {
        if self.next == KEY_RECORDS_MAX {
            let mut key = [0; KEY_BYTES];
            let sealed = self.key.seal_in_place_separate_tag(numbered(u64::MAX), Aad::empty(), &mut key);
            assert!(sealed.is_ok(), "a few bytes always seal");
            (self.key, self.next) = (cipher(&key), 0);
        }
        self.next += 1;
        numbered(self.next - 1)
    }
}

fn cipher(key: &[u8; KEY_BYTES]) -> LessSafeKey {
    let key = UnboundKey::new(&AES_256_GCM, key);
    LessSafeKey::new(key.expect("a key of this cipher has this length"))
}

fn numbered(number: u64) -> Nonce {
    let mut nonce = [0; NONCE_LEN];
    nonce[NONCE_LEN - size_of::<u64>()..].copy_from_slice(&number.to_le_bytes());
    Nonce::assume_unique_for_key(nonce)
}

/// Encrypts outgoing records.
pub struct Encryptor(CipherState);

impl Encryptor {
    pub fn new(key: &[u8; KEY_BYTES]) -> Encryptor {
        Encryptor(CipherState::new(key))
    }

    /// Encrypts `body` in place, and returns the tag, which also covers `prefix`.
    pub fn seal(&mut self, prefix: [u8; PREFIX_BYTES], body: &mut [u8]) -> [u8; TAG_BYTES] {
        let nonce = self.0.nonce();
        let tag = self.0.key.seal_in_place_separate_tag(nonce, Aad::from(prefix), body);
        let tag = tag.expect("a record is shorter than the cipher's limit");
        let mut bytes = [0; TAG_BYTES];
        bytes.copy_from_slice(tag.as_ref());
        bytes
    }
}

/// Decrypts incoming records.
pub struct Decryptor(CipherState);

impl Decryptor {
    pub fn new(key: &[u8; KEY_BYTES]) -> Decryptor {
        Decryptor(CipherState::new(key))
    }

    /// Decrypts `body` in place.
    ///
    /// # Errors
    /// It is not the other end's next record. The contents of `body` are then undefined.
    pub fn open(
        &mut self,
        prefix: [u8; PREFIX_BYTES],
        body: &mut [u8],
        tag: [u8; TAG_BYTES],
    ) -> Result<(), WireError> {
        let nonce = self.0.nonce();
        let opened =
            self.0.key.open_in_place_separate_tag(nonce, Aad::from(prefix), Tag::from(tag), body, 0..);
        opened.map(|_| ()).map_err(|_| WireError("cannot decrypt a record"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn what_is_sealed_opens_once_and_nothing_else_does(
            plain in prop::collection::vec(any::<u8>(), 1..300), at in any::<prop::sample::Index>(), bit in 0u8..8, part in 0..3,
        ) {
            let (mut sealer, mut opener) = (Encryptor::new(&[7; 32]), Decryptor::new(&[7; 32]));
            let mut prefix = [1, 2, 3, 4];
            let mut body = plain.clone();
            let mut tag = sealer.seal(prefix, &mut body);
            let first = (prefix, body.clone(), tag);
            prop_assert!(opener.open(prefix, &mut body, tag).is_ok());
            prop_assert_eq!(&body, &plain);
            let (again, mut replayed, old) = first;
            let mut other = Decryptor::new(&[7; 32]);
            other.0.next = 1;
            prop_assert!(other.open(again, &mut replayed, old).is_err());

            tag = sealer.seal(prefix, &mut body);
            match part {
                0 => prefix[at.index(4)] ^= 1 << bit,
                1 => tag[at.index(16)] ^= 1 << bit,
                _ => { let at = at.index(body.len()); body[at] ^= 1 << bit }
            }
            prop_assert!(opener.open(prefix, &mut body, tag).is_err());
        }
    }

    #[test]
    fn both_ends_change_the_key_at_the_same_record() {
        let (mut sealer, mut opener) = (Encryptor::new(&[7; 32]), Decryptor::new(&[7; 32]));
        (sealer.0.next, opener.0.next) = (KEY_RECORDS_MAX - 1, KEY_RECORDS_MAX - 1);
        let mut old = Decryptor::new(&[7; 32]);
        for record in 0..3 {
            let mut body = *b"body";
            let tag = sealer.seal([0; 4], &mut body);
            let mut copy = body;
            assert!(opener.open([0; 4], &mut body, tag).is_ok());
            assert_eq!(&body, b"body");
            old.0.next = record.max(1) - 1;
            assert!(old.open([0; 4], &mut copy, tag).is_err(), "the old key is of no use");
        }
    }
}
