//! Further mappings of a tracee's files, through which the originals of pages that it has changed can be read.
//!
//! Only the machine's root may open the file behind a mapping. But mremap(2) can duplicate the mapping of one page, and
//! the duplicate can then grow.
//!
//! Invariant: the tracee keeps its own pages, and has no alias once it is released.

use super::Tracee;
use crate::image::Error;
use crate::image::arch::PAGE;
use crate::image::memory::MemoryArea;
use crate::wire::ranges::Range;

const MAY_MOVE: u64 = libc::MREMAP_MAYMOVE as u64;

impl Tracee {
    /// Maps the file's content of each private area again, and returns where. The tracee must have been captured.
    pub fn add_aliases(&mut self, areas: &[&MemoryArea]) -> Result<Vec<Range>, Error> {
        if areas.is_empty() {
            return Ok(Vec::new());
        }
        self.with_control(|tracee| areas.iter().map(|area| tracee.add_alias(area)).collect())
    }

    pub(super) fn remove_aliases(&mut self) -> Result<(), Error> {
        let aliases = std::mem::take(&mut self.aliases);
        if aliases.is_empty() {
            return Ok(());
        }
        self.with_control(|tracee| {
            // One that stays only takes addresses.
            aliases.iter().for_each(|alias| drop(tracee.unmap(*alias)));
            Ok(())
        })
    }

    fn with_control<T>(&mut self, work: impl FnOnce(&mut Tracee) -> Result<T, Error>) -> Result<T, Error> {
        self.block_signals()?;
        let outcome = work(self);
        self.restore_threads()?;
        self.kill_on_exit(false)?;
        outcome
    }

    fn add_alias(&mut self, area: &MemoryArea) -> Result<Range, Error> {
        let (address, length) = (area.range.start, area.range.len());
        // Duplicating a locked page would unlock its whole area.
        if area.lock_flags().is_some() {
            self.call("unlock a page", libc::SYS_munlock, [address, PAGE, 0, 0, 0, 0])?;
        }
        let seed = self.duplicate_page(address);
        if let Some(flags) = area.lock_flags() {
            // That fails only if the process has since lowered its limit on locked memory.
            let _ = self.call("lock a page", libc::SYS_mlock2, [address, PAGE, flags.into(), 0, 0, 0]);
        }
        let seed = seed?.start;
        self.call("protect memory", libc::SYS_mprotect, [seed, PAGE, libc::PROT_READ as u64, 0, 0, 0])?;
        let start = self.remap([seed, PAGE, length, MAY_MOVE, 0, 0])?;
        let alias = Range { start, end: start + length };
        self.aliases.retain(|other| other.start != seed);
        self.aliases.push(alias);
        Ok(alias)
    }

    fn duplicate_page(&mut self, address: u64) -> Result<Range, Error> {
        let own_page = self.take_page(address)?;
        let duplicate = self.take_page(address);
        self.aliases.extend(&duplicate);
        self.return_page(own_page, address).and(duplicate)
    }

    /// Moves a page elsewhere. Its address stays mapped, and shows the file again.
    fn take_page(&mut self, address: u64) -> Result<Range, Error> {
        let start = self.remap([address, PAGE, PAGE, MAY_MOVE | libc::MREMAP_DONTUNMAP as u64, 0, 0])?;
        Ok(Range { start, end: start + PAGE })
    }

    fn return_page(&mut self, page: Range, address: u64) -> Result<(), Error> {
        if self.remap([page.start, PAGE, PAGE, MAY_MOVE | libc::MREMAP_FIXED as u64, address, 0]).is_ok() {
            return Ok(());
        }
        // The kernel refuses that near `vm.max_map_count`.
        self.aliases.push(page);
        let copied = self.read(page.start, PAGE as usize).and_then(|content| self.write(address, &content));
        // The process must not go on with a wrong page.
        copied.inspect_err(|_| self.send_kill())
    }

    fn remap(&mut self, arguments: [u64; 6]) -> Result<u64, Error> {
        self.call(
            "map a copied file a second time, for which `ulimit -v` must leave room",
            libc::SYS_mremap,
            arguments,
        )
    }

    fn unmap(&mut self, range: Range) -> Result<u64, Error> {
        self.call("unmap memory", libc::SYS_munmap, [range.start, range.len(), 0, 0, 0, 0])
    }
}
