//! A hash of a node's state, for the exhaustive interleaving explorer. Test builds only.
//!
//! Invariant: it covers everything that can affect the node's later behaviour. It omits the settings, the time (frozen in the
//! explorer), the partition owners (they follow from the era, as all nodes see the same views), and the idle lists (cached locks
//! and trees store their own idle stamps).

use super::Node;
use std::fmt::{self, Write as _};

/// 128-bit FNV-1a over formatted text.
struct Fnv128Hasher(u128);

impl fmt::Write for Fnv128Hasher {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        for byte in text.bytes() {
            self.0 = (self.0 ^ u128::from(byte)).wrapping_mul(0x0000_0000_0100_0000_0000_0000_0000_013b);
        }
        Ok(())
    }
}

/// Hashes formatted text, normally the `Debug` output of a whole state.
pub fn fingerprint_of(what: fmt::Arguments<'_>) -> u128 {
    let mut digest = Fnv128Hasher(0x6c62_272e_07bb_0142_62b8_2175_6295_c58d);
    digest.write_fmt(what).expect("a digest takes everything");
    digest.0
}

impl Node {
    pub(crate) fn fingerprint(&self) -> u128 {
        fingerprint_of(format_args!(
            "{:?} {:?} {:?} {:?} {:?} {:?} {:?} {:?} {:?} {:?} {:?} {:?}",
            self.cluster.era(),
            self.users,
            self.cached_locks,
            (self.last_proxy, self.last_tag, self.last_idle),
            self.directory,
            self.trees,
            self.master_table,
            self.recovery,
            self.early,
            self.trylocks,
            self.restart,
            self.detector,
        ))
    }
}
