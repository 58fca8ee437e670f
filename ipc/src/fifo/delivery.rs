//! FUSE pins a reader's buffer while the read waits. If that is a shared mapping and another node takes its turn meanwhile, the reply
//! goes to pages that are no longer mapped. So such a reader also gets the data by address.

use bytes::Buf;
use forwarder::extension::copy_memory;

const VECTOR_BYTES: usize = size_of::<libc::iovec>();
/// A turn can also come during the copy.
const ATTEMPTS_MAX: usize = 8;

/// Puts `data` into the buffer of the thread's read, from byte `skip` on. Blocks.
pub fn deliver(thread: u32, mut skip: u64, mut data: &[u8]) {
    for (address, bytes) in buffers(thread).unwrap_or_default() {
        let skipped = skip.min(bytes);
        let (part, rest) = data.split_at(data.len().min((bytes - skipped) as usize));
        let address = address.wrapping_add(skipped);
        let mut copy = part.to_vec();
        for _ in 0..ATTEMPTS_MAX {
            if copy_memory(thread, address, &mut copy, false).is_err() || copy == part {
                break;
            }
            let _ = copy_memory(thread, address, &mut part.to_vec(), true);
        }
        (skip, data) = (skip - skipped, rest);
    }
}

/// Addresses and lengths.
fn buffers(thread: u32) -> Option<Vec<(u64, u64)>> {
    let (number, arguments) = super::disguise::system_call(thread)?;
    let (address, count) = (*arguments.get(1)?, *arguments.get(2)?);
    match number {
        libc::SYS_read => Some(vec![(address, count)]),
        libc::SYS_readv | libc::SYS_preadv2 if count <= libc::UIO_MAXIOV as u64 => {
            let mut vectors = vec![0u8; VECTOR_BYTES * count as usize];
            copy_memory(thread, address, &mut vectors, false).ok()?;
            Some(
                vectors
                    .chunks(VECTOR_BYTES)
                    .map(|mut vector| (vector.get_u64_le(), vector.get_u64_le()))
                    .collect(),
            )
        }
        _ => None,
    }
}
