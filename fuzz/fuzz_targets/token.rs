//! Join tokens: as any text, and as any fields under a right checksum.
#![no_main]

use data_encoding::BASE32_NOPAD;
use membership::token::{PREFIX, Token};
use sha2::{Digest, Sha256};

fn seeds() -> [Vec<u8>; 2] {
    let addresses = [&[2, 4, 10, 0, 0, 1, 188, 27, 6][..], &[0xfd; 16], &[188, 27]].concat();
    let fields = [&[1][..], &[7; 16 + 32 + 8], b"\x03ssi", &addresses].concat();
    assert!(Token::parse(&text_of(&fields)).is_ok(), "the seed is a token");
    [text_of(&fields).into_bytes(), fields]
}

fn text_of(fields: &[u8]) -> String {
    let bytes = [fields, &Sha256::digest(fields)[..4]].concat();
    format!("{PREFIX}{}", BASE32_NOPAD.encode(&bytes).to_lowercase())
}

libfuzzer_sys::fuzz_target!(init: ssi_fuzz::plant(seeds()), |input: &[u8]| {
    for text in [String::from_utf8_lossy(input).into_owned(), text_of(input)] {
        match Token::parse(&text) {
            Ok(token) => assert_eq!(token.text(), String::from_iter(text.split_whitespace()).to_ascii_lowercase()),
            Err(error) => assert!(!error.to_string().is_empty()),
        }
    }
});
