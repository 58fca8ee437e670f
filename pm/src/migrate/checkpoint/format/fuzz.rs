//! The entry point of the fuzzer of checkpoint images in fuzz/.
//!
//! An input is a count, that many changes, and a manifest. A change is a byte that selects a word of the header or of a
//! record's head, and the word's new value. The checksums are then made right, as a forger would make them.

use super::{PAGE, Range, Reader, Writer, record_checksum, set_word, word};
use crate::migrate::checkpoint::manifest::{Manifest, tests::sample};
use prost::Message;
use std::fs::File;
use std::os::unix::fs::FileExt;
use xxhash_rust::xxh3::{xxh3_64_with_seed, xxh3_128};

const CHANGE_BYTES: usize = 9;
/// The offsets of the header, the record with two pages, and the manifest's record.
const HEADS: [usize; 3] = [0, PAGE, 4 * PAGE];

/// A valid image, and one with a changed address.
pub fn seeds() -> [Vec<u8>; 2] {
    [&[0][..], &[1, 8 + 4, 0, 0x50, 0, 0, 0, 0, 0, 0]]
        .map(|changes| [changes, &sample().encode_to_vec()].concat())
}

/// Builds the image that `input` describes, and reads all of it.
pub fn run(input: &[u8]) {
    let Some((count, rest)) = input.split_first() else { return };
    let Some((changes, manifest)) = rest.split_at_checked(usize::from(count % 4) * CHANGE_BYTES) else {
        return;
    };
    let Ok(mut reader) = Reader::open(image(changes, manifest)) else { return };
    let manifest = reader.manifest().ok().and_then(Manifest::parse);
    let wanted = manifest.map_or(vec![Range { start: 0, end: u64::MAX }], |manifest| {
        assert_eq!(manifest.ids()[0], manifest.pid());
        manifest.pages
    });
    while let Ok(Some(record)) = reader.next_record() {
        for (start, content) in record.runs(&wanted) {
            assert!(
                wanted.iter().any(|range| range.start <= start && start + content.len() as u64 <= range.end)
            );
        }
    }
}

fn image(changes: &[u8], manifest: &[u8]) -> File {
    let file = File::from(rustix::fs::memfd_create("image", rustix::fs::MemfdFlags::CLOEXEC).unwrap());
    let mut writer = Writer::new(file.try_clone().unwrap());
    writer.add_pages(&[Range { start: 0x2000, end: 0x4000 }], &mut [3; 3 * PAGE]).unwrap();
    writer.commit(manifest).unwrap();
    let mut bytes = vec![0; writer.len() as usize];
    file.read_exact_at(&mut bytes, 0).unwrap();
    for [selector, value @ ..] in changes.as_chunks::<CHANGE_BYTES>().0 {
        let (head, index) = (HEADS[usize::from(selector / 8) % HEADS.len()], usize::from(selector % 8));
        set_word(&mut bytes[head..], index, u64::from_le_bytes(*value));
    }
    for offset in &HEADS[1..] {
        let record = &mut bytes[*offset..];
        let pages = word(record, 1).div_ceil(PAGE as u64) as usize;
        let hashes = Vec::from_iter(record[PAGE..].chunks(PAGE).take(pages).map(xxh3_128));
        set_word(record, 0, record_checksum(record, &hashes, *offset as u64));
    }
    let checksum = xxh3_64_with_seed(&bytes[24..PAGE], word(&bytes, 1));
    set_word(&mut bytes, 2, checksum);
    file.write_all_at(&bytes, 0).unwrap();
    file
}
