//! The registration cache: keeps the memory of dropped regions for reuse, because registering is expensive.
//!
//! Memory is kept in size classes (powers of two from 4 KiB). Invariant: the cache holds at most `bytes_max`, and hands out only
//! memory that no link, transfer or peer's device still references.
//!
//! Reused memory is not cleared. That is harmless within this process, but before granting a region to a peer, overwrite it, or
//! request no more than you will fill.

use super::memory::Memory;
use std::collections::VecDeque;
use std::io;
use std::sync::Arc;

/// The smallest size class.
const CLASS_BYTES_MIN: usize = 4 << 10;
/// The number of size classes; the largest is 1 GiB. Longer memory is never cached.
const CLASSES_MAX: usize = 19;

struct CachedMemory {
    memory: Arc<Memory>,
    /// The cache's insertion counter when this entry was added; the entry with the lowest value is evicted first.
    since: u64,
}

/// A cache of unused memory with its registrations.
pub struct RegistrationCache {
    /// The cached memory of each size class, oldest first.
    classes: [VecDeque<CachedMemory>; CLASSES_MAX],
    bytes: usize,
    bytes_max: usize,
    insertions: u64,
}

impl RegistrationCache {
    /// A cache of at most `bytes_max` bytes.
    pub fn new(bytes_max: usize) -> RegistrationCache {
        RegistrationCache { classes: Default::default(), bytes: 0, bytes_max, insertions: 0 }
    }

    /// Memory of at least `length` bytes: from the cache, with its registrations and old contents, or else new.
    ///
    /// # Errors
    /// The allocation failed.
    pub fn obtain(&mut self, length: usize) -> io::Result<Arc<Memory>> {
        let Some(class) = class(length) else { return Memory::new(length) };
        match self.unused(class) {
            Some(memory) => Ok(memory),
            None => Memory::new(CLASS_BYTES_MIN << class),
        }
    }

    /// Caches the memory of a dropped region. Remote access ends at once; if a device does not confirm that, the memory is not
    /// reused. Spans of it may still exist: it is handed out again only after the last is dropped.
    pub fn give(&mut self, memory: Arc<Memory>) {
        let length = memory.length();
        let class = class(length).filter(|class| CLASS_BYTES_MIN << class == length);
        let Some(class) = class.filter(|_| length <= self.bytes_max) else { return };
        if !memory.conceal() || memory.file_offset().is_some() || memory.is_pooled() {
            return;
        }
        self.insertions += 1;
        self.bytes += length;
        self.classes[class].push_back(CachedMemory { memory, since: self.insertions });
        while self.bytes > self.bytes_max {
            self.drop_oldest();
        }
    }

    /// The cached bytes.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Takes the newest unreferenced memory of a class, which is the most likely to be in the CPU cache.
    fn unused(&mut self, class: usize) -> Option<Arc<Memory>> {
        let kept = &mut self.classes[class];
        // `get_mut`, not `strong_count`: it orders our next access after the previous holder's last one.
        let at = kept.iter_mut().rposition(|kept| Arc::get_mut(&mut kept.memory).is_some())?;
        let found = kept.remove(at)?;
        self.bytes -= found.memory.length();
        Some(found.memory)
    }

    fn drop_oldest(&mut self) {
        let age = |class: &&mut VecDeque<CachedMemory>| class.front().map_or(u64::MAX, |kept| kept.since);
        let oldest = self.classes.iter_mut().min_by_key(age).and_then(VecDeque::pop_front);
        match oldest {
            Some(kept) => self.bytes -= kept.memory.length(),
            None => self.bytes = 0,
        }
    }
}

/// The smallest size class that holds `length` bytes.
fn class(length: usize) -> Option<usize> {
    let whole = length.max(CLASS_BYTES_MIN).checked_next_power_of_two()?;
    let class = (whole / CLASS_BYTES_MIN).trailing_zeros() as usize;
    (class < CLASSES_MAX).then_some(class)
}

#[cfg(test)]
mod tests {
    use super::super::attachment::{DeviceRegistration, RegistrationId};
    use super::super::memory::Span;
    use super::*;

    const K: usize = 1 << 10;

    #[test]
    fn classes_are_powers_of_two() {
        assert_eq!([0, 1, 4 * K, 4 * K + 1, 1 << 30].map(class), [0, 0, 0, 1, 18].map(Some));
        assert_eq!([(1 << 30) + 1, usize::MAX].map(class), [None; 2]);
    }

    #[test]
    fn memory_comes_back_once_nobody_holds_it() {
        let mut kept = RegistrationCache::new(64 * K);
        let memory = kept.obtain(5 * K).unwrap();
        assert_eq!(memory.length(), 8 * K);
        let (span, address) = (Span::of(&memory, 0, 1).unwrap(), memory.address());
        kept.give(memory);
        assert_ne!(kept.obtain(8 * K).unwrap().address(), address, "a link may still write there");
        drop(span);
        assert_eq!(kept.bytes(), 8 * K);
        assert_eq!(kept.obtain(6 * K).unwrap().address(), address);
        assert_eq!(kept.bytes(), 0);
    }

    #[test]
    fn the_oldest_goes_first_when_it_is_too_much() {
        let mut kept = RegistrationCache::new(16 * K);
        let [first, second, third] = [4 * K, 8 * K, 8 * K].map(|length| kept.obtain(length).unwrap());
        let addresses = [second.address(), third.address()];
        for memory in [first, second, third] {
            kept.give(memory);
        }
        assert_eq!(kept.bytes(), 16 * K);
        let again = [kept.obtain(8 * K).unwrap(), kept.obtain(8 * K).unwrap()];
        assert_eq!(again.map(|memory| memory.address()), [addresses[1], addresses[0]]);
        kept.give(Memory::new(32 * K).unwrap());
        assert_eq!(kept.bytes(), 0, "longer than all that may be kept");
    }

    struct FailingDeregistration;

    impl DeviceRegistration for FailingDeregistration {
        fn end(&self) -> bool {
            false
        }
    }

    #[test]
    fn memory_that_a_device_does_not_let_go_is_not_used_again() {
        let mut kept = RegistrationCache::new(64 * K);
        let memory = kept.obtain(4 * K).unwrap();
        assert!(memory.attach(RegistrationId { device: 0, exposed: true }, Arc::new(FailingDeregistration)));
        kept.give(memory);
        assert_eq!(kept.bytes(), 0);
    }
}
