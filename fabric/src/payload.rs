//! Payloads that are sealed once, however many links they cross. SECURITY.md describes the construction.
//!
//! The ciphertext lies in memory for [`Contents::Ciphertext`], which devices may serve and links carry as it is. The
//! [`Seal`] that opens it travels in an encrypted message.
//!
//! Invariants: each call of [`Seal::new`] draws its own key. No plaintext is ever stored in memory for ciphertext.
#![allow(unsafe_code)]

use crate::region::{Contents, Span};
use aegis::aegis128l::Aegis128L;
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey};
use std::fmt;

/// Each segment has a tag. It is small enough to stay in the processor's cache for a second pass.
const SEGMENT_BYTES: usize = 64 << 10;
const SECRET_BYTES: usize = 32;
const TAG_BYTES: usize = 16;

type Tag = [u8; TAG_BYTES];

/// A cipher for payloads.
#[derive(Clone, Copy, Debug, PartialEq, Eq, prost::Enumeration)]
pub enum Cipher {
    /// AES-256-GCM, which every node accepts.
    AesGcm = 0,
    /// AEGIS-128L.
    Aegis = 1,
}

impl Cipher {
    /// The fastest cipher on this processor. Without AES instructions, AEGIS would be slow and leak through its timing.
    pub fn fastest() -> Cipher {
        #[cfg(target_arch = "x86_64")]
        if is_x86_feature_detected!("aes") && is_x86_feature_detected!("avx") {
            return Cipher::Aegis;
        }
        #[cfg(target_arch = "aarch64")]
        if std::arch::is_aarch64_feature_detected!("aes") {
            return Cipher::Aegis;
        }
        Cipher::AesGcm
    }

    /// The cipher between two nodes that prefer these.
    #[must_use]
    pub fn agreed_with(self, other: Cipher) -> Cipher {
        if self == other { self } else { Cipher::AesGcm }
    }
}

/// Why a payload was not sealed or opened.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SealError {
    /// The kernel has given no random key.
    #[error("there are no random numbers for a key")]
    NoKey,
    /// The seal has an unknown cipher, or is for a payload of another length.
    #[error("the seal does not fit the payload")]
    Malformed,
    /// The ciphertext is not the one that was sealed.
    #[error("the payload was changed on its way")]
    Changed,
}

/// What opens one payload. It is as secret as the plaintext.
#[derive(Clone, PartialEq, prost::Message)]
#[prost(skip_debug)]
pub struct Seal {
    /// The payload's [`Cipher`].
    #[prost(enumeration = "Cipher", tag = "1")]
    pub cipher: i32,
    #[prost(bytes = "vec", tag = "2")]
    secret: Vec<u8>,
    #[prost(bytes = "vec", tag = "3")]
    tags: Vec<u8>,
}

impl fmt::Debug for Seal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Seal({:?})", self.cipher())
    }
}

impl Seal {
    /// Encrypts the `parts`, one after the other, into memory for ciphertext that is as long as they are together.
    ///
    /// # Errors
    /// [`SealError::NoKey`].
    pub fn new(cipher: Cipher, parts: &[&[u8]], into: &Span) -> Result<Seal, SealError> {
        assert_eq!(into.contents(), Contents::Ciphertext, "plaintext and ciphertext lie apart");
        assert_eq!(into.length(), parts.iter().map(|part| part.len()).sum::<usize>());
        let mut secret = [0; SECRET_BYTES];
        getrandom::fill(&mut secret).map_err(|_| SealError::NoKey)?;
        let mut key = PayloadKey::new(cipher, &secret, into.length());
        let (mut parts, mut rest, mut tags) = (parts.iter(), &[][..], Vec::new());
        for (index, segment) in segments(into) {
            let mut missing = segment.length();
            let pieces = std::iter::from_fn(|| {
                (missing > 0).then_some(())?;
                if rest.is_empty() {
                    rest = parts.next()?;
                }
                let piece = rest.split_off(..missing.min(rest.len()))?;
                missing -= piece.len();
                Some(piece)
            });
            tags.extend(key.seal(index, pieces, &segment));
        }
        Ok(Seal { cipher: cipher.into(), secret: secret.into(), tags })
    }

    /// Decrypts `from` into a span of the same length, and shows each verified segment to `inspect`.
    ///
    /// # Errors
    /// The contents of `into` are then undefined.
    ///
    /// # Safety
    /// Nothing else in this process may access `into` during the call.
    pub unsafe fn open(
        &self,
        from: &Span,
        into: &Span,
        inspect: &mut dyn FnMut(&[u8]),
    ) -> Result<(), SealError> {
        assert_eq!([from.contents(), into.contents()], [Contents::Ciphertext, Contents::Plaintext]);
        let (Ok(cipher), Ok(secret), (tags, [])) =
            (Cipher::try_from(self.cipher), self.secret[..].try_into(), self.tags.as_chunks())
        else {
            return Err(SealError::Malformed);
        };
        if from.length() != into.length() || tags.len() != from.length().div_ceil(SEGMENT_BYTES) {
            return Err(SealError::Malformed);
        }
        let key = PayloadKey::new(cipher, secret, from.length());
        // SAFETY: the span keeps these bytes mapped, and the caller vouches that they are not shared.
        let plain = unsafe { std::slice::from_raw_parts_mut(into.address(), into.length()) };
        for (((index, sealed), plain), tag) in segments(from).zip(plain.chunks_mut(SEGMENT_BYTES)).zip(tags) {
            key.open(index, &sealed, plain, tag).ok_or(SealError::Changed)?;
            inspect(plain);
        }
        Ok(())
    }
}

fn segments(span: &Span) -> impl Iterator<Item = (u32, Span)> {
    let starts = (0..span.length()).step_by(SEGMENT_BYTES);
    (0..).zip(starts.filter_map(|at| span.part(at, SEGMENT_BYTES.min(span.length() - at))))
}

/// A segment's nonce contains its index, and its associated data is the length of the whole payload.
struct PayloadKey {
    state: CipherState,
    length: [u8; 8],
}

enum CipherState {
    /// The library works only in place, so the plaintext passes through `scratch`.
    AesGcm { key: Box<LessSafeKey>, scratch: Vec<u8> },
    /// The random nonce keeps an attacker from searching for the keys of many payloads at once.
    Aegis { key: [u8; 16], nonce: u128 },
}

impl PayloadKey {
    fn new(cipher: Cipher, secret: &[u8; SECRET_BYTES], length: usize) -> PayloadKey {
        let state = match cipher {
            Cipher::AesGcm => {
                let key =
                    UnboundKey::new(&AES_256_GCM, secret).expect("a key of this cipher has this length");
                CipherState::AesGcm { key: Box::new(LessSafeKey::new(key)), scratch: Vec::new() }
            }
            Cipher::Aegis => {
                let halves = secret.as_chunks().0;
                CipherState::Aegis { key: halves[0], nonce: u128::from_le_bytes(halves[1]) }
            }
        };
        PayloadKey { state, length: (length as u64).to_le_bytes() }
    }

    fn seal<'a>(&mut self, index: u32, pieces: impl Iterator<Item = &'a [u8]>, into: &Span) -> Tag {
        match &mut self.state {
            CipherState::AesGcm { key, scratch } => {
                scratch.clear();
                pieces.for_each(|piece| scratch.extend_from_slice(piece));
                let tag = key.seal_in_place_separate_tag(gcm_nonce(index), Aad::from(self.length), scratch);
                let tag = tag.expect("a segment is shorter than the cipher's limit");
                into.fill(scratch);
                tag.as_ref().try_into().expect("a tag of this cipher has this length")
            }
            CipherState::Aegis { key, nonce } => {
                let mut encryptor = aegis(key, *nonce, index).encryptor(&self.length);
                // SAFETY: the span keeps these bytes mapped, and only their address is used: the library writes them.
                let mut rest = unsafe { std::slice::from_raw_parts_mut(into.address(), into.length()) };
                for piece in pieces {
                    encryptor.update(
                        piece,
                        rest.split_off_mut(..piece.len()).expect("the pieces fill the segment"),
                    );
                }
                encryptor.finalize()
            }
        }
    }

    /// A device may change `sealed` meanwhile. GCM works on a copy, and the tag of AEGIS depends on the plaintext that
    /// was delivered.
    fn open(&self, index: u32, sealed: &Span, plain: &mut [u8], tag: &Tag) -> Option<()> {
        match &self.state {
            CipherState::AesGcm { key, .. } => {
                sealed.copy_to(plain);
                let (nonce, length) = (gcm_nonce(index), Aad::from(self.length));
                key.open_in_place_separate_tag(nonce, length, (*tag).into(), plain, 0..).ok().map(drop)
            }
            CipherState::Aegis { key, nonce } => {
                let mut decryptor = aegis(key, *nonce, index).decryptor(&self.length, plain);
                // SAFETY: the span keeps these bytes mapped, and only their address is used: the library reads them.
                let sealed = unsafe { std::slice::from_raw_parts(sealed.address(), sealed.length()) };
                decryptor.update(sealed).ok()?;
                decryptor.finalize(tag).ok().map(drop)
            }
        }
    }
}

fn aegis(key: &[u8; 16], nonce: u128, index: u32) -> Aegis128L<TAG_BYTES> {
    Aegis128L::new(key, &(nonce ^ u128::from(index)).to_le_bytes())
}

fn gcm_nonce(index: u32) -> Nonce {
    let mut nonce = [0; 12];
    nonce[..4].copy_from_slice(&index.to_le_bytes());
    Nonce::assume_unique_for_key(nonce)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::region::Memory;

    const CIPHERS: [Cipher; 2] = [Cipher::AesGcm, Cipher::Aegis];

    fn span(length: usize, contents: Contents) -> Span {
        Span::of(&Memory::for_pool(length + 1, contents).unwrap(), 0, length).unwrap()
    }

    fn sealed(cipher: Cipher, parts: &[&[u8]]) -> (Seal, Vec<u8>) {
        let mut bytes = parts.concat();
        let into = span(bytes.len(), Contents::Ciphertext);
        let seal = Seal::new(cipher, parts, &into).unwrap();
        into.copy_to(&mut bytes);
        (seal, bytes)
    }

    fn opened(seal: &Seal, bytes: &[u8]) -> Result<Vec<u8>, SealError> {
        let [from, into] = [Contents::Ciphertext, Contents::Plaintext].map(|kind| span(bytes.len(), kind));
        let mut plain = Vec::new();
        from.fill(bytes);
        // SAFETY: the memory is new.
        unsafe { seal.open(&from, &into, &mut |segment| plain.extend(segment)) }.map(|()| plain)
    }

    #[test]
    fn a_payload_opens_however_its_parts_were_cut() {
        let mut random = base::Prng::new(1);
        let bytes = Vec::from_iter((0..3 * SEGMENT_BYTES).map(|_| random.below(256) as u8));
        for cipher in CIPHERS.repeat(20) {
            let mut cuts = [0; 3].map(|_| random.below(bytes.len() as u64) as usize);
            cuts.sort_unstable();
            let [first, second, end] = cuts;
            let (seal, sent) =
                sealed(cipher, &[&bytes[..first], &[], &bytes[first..second], &bytes[second..end]]);
            assert_eq!(opened(&seal, &sent).unwrap(), bytes[..end]);
        }
    }

    #[test]
    fn equal_segments_and_payloads_have_different_ciphertexts() {
        for cipher in CIPHERS {
            let both = [0, 1].map(|_| sealed(cipher, &[&[0; 2 * SEGMENT_BYTES]]).1).concat();
            assert_eq!(std::collections::BTreeSet::from_iter(both.chunks(16)).len(), both.len() / 16);
        }
    }

    #[test]
    fn a_flipped_dropped_repeated_or_moved_piece_does_not_open() {
        for cipher in CIPHERS {
            let (seal, bytes) = sealed(cipher, &[&[7; 3 * SEGMENT_BYTES]]);
            for at in (0..bytes.len()).step_by(SEGMENT_BYTES / 2 - 1) {
                let mut flipped = bytes.clone();
                flipped[at] ^= 1;
                assert_eq!(opened(&seal, &flipped), Err(SealError::Changed));
            }
            for order in [&[0, 1][..], &[1, 2], &[0, 0, 2], &[1, 0, 2], &[0, 1, 2, 2]] {
                let pick = |all: &[u8], size: usize| {
                    Vec::from_iter(order.iter().flat_map(|index| all[index * size..][..size].to_vec()))
                };
                let with_its_tags = Seal { tags: pick(&seal.tags, TAG_BYTES), ..seal.clone() };
                for seal in [&seal, &with_its_tags] {
                    assert!(opened(seal, &pick(&bytes, SEGMENT_BYTES)).is_err(), "{cipher:?} {order:?}");
                }
            }
            let replayed = sealed(cipher, &[&[7; 3 * SEGMENT_BYTES]]).1;
            assert_eq!(opened(&seal, &replayed), Err(SealError::Changed));
            assert_eq!(opened(&seal, &bytes[..bytes.len() - 1]), Err(SealError::Changed));
            assert_eq!(
                opened(&Seal { cipher: 1 - seal.cipher, ..seal.clone() }, &bytes),
                Err(SealError::Changed)
            );
            assert_eq!(opened(&Seal { cipher: 9, ..seal }, &bytes), Err(SealError::Malformed));
        }
    }
}
