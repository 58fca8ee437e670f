//! userfaultfd(2) for missing pages of another process.
#![allow(unsafe_code)]

use crate::wire::ranges::Range;
use rustix::io::Errno;
use std::os::fd::{AsRawFd, OwnedFd};

/// A non-blocking userfaultfd that another process has created.
#[derive(Debug)]
pub(crate) struct MissingPages(pub OwnedFd);

impl MissingPages {
    /// # Safety
    /// `words` is the structure of `request`, and its addresses in this process are valid.
    unsafe fn ioctl(&self, request: u64, words: &mut [u64]) -> Result<(), Errno> {
        let arguments = [self.0.as_raw_fd() as u64, request, words.as_mut_ptr() as u64, 0, 0];
        // SAFETY: the caller's promise.
        unsafe { super::native::call(libc::SYS_ioctl, arguments) }.map(drop).map_err(Errno::from_raw_os_error)
    }

    /// From now on, an access to a missing page of these ranges waits until it is supplied.
    pub fn register(&self, ranges: &[Range]) -> Result<(), Errno> {
        const MISSING: u64 = 1;
        // SAFETY: UFFDIO_API takes three words, and UFFDIO_REGISTER four.
        unsafe {
            self.ioctl(0xc018_aa3f, &mut [0xaa, 0, 0])?;
            ranges
                .iter()
                .try_for_each(|range| self.ioctl(0xc020_aa00, &mut [range.start, range.len(), MISSING, 0]))
        }
    }

    /// The address of the next page that a thread waits for.
    pub fn next_fault(&self) -> Option<u64> {
        let mut message = [[0; 8]; 4];
        rustix::io::read(&self.0, message.as_flattened_mut()).ok()?;
        Some(u64::from_ne_bytes(message[2]))
    }

    /// Supplies pages of one mapping.
    pub fn supply(&self, address: u64, content: &[u8]) -> Result<(), Errno> {
        // SAFETY: UFFDIO_COPY takes five words, and only reads `content`.
        unsafe {
            self.ioctl(0xc028_aa03, &mut [address, content.as_ptr() as u64, content.len() as u64, 0, 0])
        }
    }

    /// Supplies zeros unless the page is there, and lets those who wait for it try again.
    pub fn supply_zeros(&self, page: Range) {
        // SAFETY: UFFDIO_ZEROPAGE takes four words, and UFFDIO_WAKE two.
        let _ = unsafe {
            self.ioctl(0xc020_aa04, &mut [page.start, page.len(), 0, 0])
                .or_else(|_| self.ioctl(0x8010_aa02, &mut [page.start, page.len()]))
        };
    }
}
