//! The INIT handshake: negotiates the daemon's settings with the kernel's capabilities. Pure.

use crate::abi::{self, init_flags as flag};
use crate::error::Error;
use rustix::fd::OwnedFd;
use std::sync::Arc;
use std::time::Duration;

/// The oldest protocol understood: 7.31 (kernel 5.4).
const MINOR_MIN: u32 = 31;
/// The newest minor version that the daemon announces. Layouts do not depend on it, only on the negotiated flags.
const MINOR_MAX: u32 = 40;
const PAGE_BYTES: u32 = 4_096;

/// A callback that receives the parameters negotiated at INIT.
pub type OnAgreed = Arc<dyn Fn(&NegotiatedParams) + Send + Sync>;

/// The settings of a session.
#[derive(Clone)]
pub struct Config {
    /// The maximum size of a WRITE, in bytes.
    pub max_write: u32,
    /// The maximum size of a READ at any buffer alignment, in bytes, if the kernel offers MAX_PAGES and allows that much. A READ
    /// may also be as long as a WRITE.
    pub max_read: u32,
    /// Bytes that the kernel may read ahead.
    pub max_readahead: u32,
    /// The maximum number of background requests (read-ahead, asynchronous direct I/O) in flight.
    pub max_background: u16,
    /// The requested [`crate::init_flags`]; those that the kernel does not offer are left out.
    pub flags: u64,
    /// How long a thread polls for the next request before it sleeps.
    pub linger: Duration,
    /// Called once, when INIT is negotiated and *before* the kernel gets the reply. Store its argument and pass it to
    /// [`crate::Session::adopt`] after a daemon restart.
    pub on_agreed: Option<OnAgreed>,
    /// The journal from [`crate::new_journal`]. It must be the same after each daemon restart, and in use by no other process or
    /// session. Without one, only Linux 6.9 and later can resend the requests that a dead daemon had read.
    pub journal: Option<Arc<OwnedFd>>,
}

impl Default for Config {
    /// 1 MiB reads and writes, 1 MiB read-ahead, 64 background requests, and [`Config::FLAGS`].
    fn default() -> Config {
        Config {
            max_write: 1 << 20,
            max_read: 1 << 20,
            max_readahead: 1 << 20,
            max_background: 64,
            flags: Config::FLAGS,
            linger: Duration::ZERO,
            on_agreed: None,
            journal: None,
        }
    }
}

impl Config {
    /// The default flags: the server handles open-with-truncate and the umask itself, directories are read and searched in
    /// parallel, files open with `DIRECT_IO` can be mapped, and a restarted daemon can have requests resent. The kernel still
    /// clears set-user-id bits (no HANDLE_KILLPRIV), and NFS export is not supported.
    pub const FLAGS: u64 = flag::ASYNC_READ
        | flag::ATOMIC_O_TRUNC
        | flag::BIG_WRITES
        | flag::DONT_MASK
        | flag::ASYNC_DIO
        | flag::PARALLEL_DIROPS
        | flag::DIRECT_IO_ALLOW_MMAP
        | flag::HAS_RESEND;

    /// The size of a buffer that can hold any request, in bytes.
    pub(crate) fn buffer_bytes(&self, agreed: Option<&NegotiatedParams>) -> usize {
        let write = agreed.map_or(0, |agreed| agreed.max_write).max(self.max_write).max(PAGE_BYTES);
        write as usize + PAGE_BYTES as usize
    }

    /// Negotiates the mount's parameters, and builds the reply to the kernel's INIT.
    pub(crate) fn agree(
        &self,
        kernel: &abi::InitIn,
        flags2: u32,
    ) -> Result<(NegotiatedParams, abi::InitOut), Error> {
        if kernel.major != 7 || kernel.minor < MINOR_MIN {
            return Err(Error::TooOld { major: kernel.major, minor: kernel.minor, least: MINOR_MIN });
        }
        let offered = u64::from(kernel.flags) | u64::from(flags2) << 32;
        let flags = offered & (self.flags | flag::MAX_PAGES | flag::INIT_EXT);
        let limit: u16 = if flags & flag::MAX_PAGES == 0 { 32 } else { u16::MAX };
        let max_write = self.max_write.clamp(PAGE_BYTES, u32::from(limit) * PAGE_BYTES);
        // A buffer that is not page-aligned spans one more page.
        let pages = self.max_read.max(max_write).div_ceil(PAGE_BYTES) + 1;
        let max_pages = pages.min(u32::from(limit)) as u16;
        let agreed = NegotiatedParams { minor: kernel.minor.min(MINOR_MAX), flags, max_write };
        let out = abi::InitOut {
            major: 7,
            minor: agreed.minor,
            max_readahead: kernel.max_readahead.min(self.max_readahead),
            flags: flags as u32,
            max_background: self.max_background,
            congestion_threshold: self.max_background / 4 * 3,
            max_write,
            time_gran: 1,
            max_pages,
            flags2: (flags >> 32) as u32,
            ..Default::default()
        };
        Ok((agreed, out))
    }
}

/// The parameters negotiated with the kernel at INIT, which happens once per mount.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NegotiatedParams {
    /// Minor version of the protocol (the major one is 7).
    pub minor: u32,
    /// [`crate::init_flags`] in force.
    pub flags: u64,
    /// The maximum size of a WRITE, in bytes.
    pub max_write: u32,
}

impl NegotiatedParams {
    const MAGIC: [u8; 4] = *b"fua1";

    /// Serializes the parameters, to keep them across a daemon restart: magic 4, minor 4, flags 8, max_write 4 bytes,
    /// little-endian.
    pub fn to_bytes(&self) -> Vec<u8> {
        let minor = self.minor.to_le_bytes();
        [&Self::MAGIC[..], &minor, &self.flags.to_le_bytes(), &self.max_write.to_le_bytes()].concat()
    }

    /// Decodes the output of [`NegotiatedParams::to_bytes`].
    ///
    /// # Errors
    /// [`Error::Agreed`] if these are not the bytes of [`NegotiatedParams::to_bytes`].
    pub fn from_bytes(bytes: &[u8]) -> Result<NegotiatedParams, Error> {
        let parse = || {
            let (magic, rest) = bytes.split_first_chunk::<4>()?;
            let (minor, rest) = rest.split_first_chunk::<4>()?;
            let (flags, rest) = rest.split_first_chunk::<8>()?;
            let max_write = rest.try_into().ok()?;
            (*magic == Self::MAGIC).then_some(NegotiatedParams {
                minor: u32::from_le_bytes(*minor),
                flags: u64::from_le_bytes(*flags),
                max_write: u32::from_le_bytes(max_write),
            })
        };
        parse().ok_or(Error::Agreed(bytes.len()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn only_what_the_kernel_offers_is_agreed() {
        let kernel =
            abi::InitIn { major: 7, minor: 45, max_readahead: 4_096, flags: flag::ASYNC_READ as u32 };
        let (agreed, out) = Config::default().agree(&kernel, 0).unwrap();
        assert_eq!((agreed.flags, out.max_readahead, out.minor), (flag::ASYNC_READ, 4_096, MINOR_MAX));
        assert_eq!(
            (out.max_write, out.max_pages),
            (128 << 10, 32),
            "without MAX_PAGES 32 pages are the limit"
        );
        let everything = abi::InitIn { flags: u32::MAX, ..kernel };
        let (agreed, out) = Config::default().agree(&everything, u32::MAX).unwrap();
        assert_eq!(agreed.flags, Config::FLAGS | flag::MAX_PAGES | flag::INIT_EXT);
        assert_eq!((out.max_write, out.max_pages), (1 << 20, 257));
        assert!(Config::default().agree(&abi::InitIn { minor: 26, ..kernel }, 0).is_err());
    }

    proptest! {
        #[test]
        fn an_agreement_survives_storage(minor: u32, flags: u64, max_write: u32) {
            let agreed = NegotiatedParams { minor, flags, max_write };
            prop_assert_eq!(NegotiatedParams::from_bytes(&agreed.to_bytes()).unwrap(), agreed);
        }

        #[test]
        fn other_bytes_are_refused(bytes in prop::collection::vec(any::<u8>(), 0..40)) {
            prop_assume!(!bytes.starts_with(b"fua1"));
            prop_assert!(NegotiatedParams::from_bytes(&bytes).is_err());
        }
    }
}
