//! fallocate(2), and what it does to the kernel's size and pages.

use super::RequestTask;
use crate::host::page_bytes;
use crate::model::Error;
use crate::rpc::IoAccessMode;
use std::ops::Range;

fn removes_data(mode: u32) -> bool {
    mode.cast_signed() & (libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_ZERO_RANGE) != 0
}

/// The parts of `range` that share a page with other bytes.
fn edges(Range { start, end }: Range<u64>) -> impl Iterator<Item = Range<u64>> {
    let first_end = start.next_multiple_of(page_bytes()).min(end);
    let last_start = (end / page_bytes() * page_bytes()).max(first_end);
    [start..first_end, last_start..end].into_iter().filter(|edge| !edge.is_empty())
}

impl RequestTask {
    pub(super) async fn fallocate(
        &self,
        handle: u64,
        mode: u32,
        offset: u64,
        length: u64,
    ) -> Result<(), Error> {
        let (client, ino, end) = (self.client(), self.header.nodeid, offset.saturating_add(length));
        let is_mappable = self.mount.reservations.is_mappable(ino);
        let _watch = self.requester().watch_pages(ino, is_mappable);
        // A store beside the range has the old bytes of its page written back, as during a direct write.
        let zeroed =
            Vec::from_iter(edges(offset..end).filter(|_| is_mappable && removes_data(mode)).map(|edge| {
                let zeros = vec![0; (edge.end - edge.start) as usize].into();
                (self.mount.direct_writes.begin(ino, edge.start, zeros), edge)
            }));
        client.making_room(ino, || Box::pin(self.allocate(handle, mode, offset, length))).await?;
        let Some(cache) = client.cache() else { return Ok(()) };
        let _parked = self.pending.park();
        for (_in_flight, edge) in zeroed {
            cache.kernel.invalidate_pages(ino, edge).await;
        }
        if mode.cast_signed() & libc::FALLOC_FL_KEEP_SIZE == 0 {
            cache.kernel.grow_first(ino, end).await;
            cache.kernel.with_paged_file(ino, |file| file.note_allocation(end));
        }
        Ok(())
    }

    async fn allocate(&self, handle: u64, mode: u32, offset: u64, length: u64) -> Result<(), Error> {
        let (client, ino) = (self.client(), self.header.nodeid);
        let _lock = client.io(ino, IoAccessMode::Write).await?;
        self.requester().drop_privileges(self.caller.uid != 0).await?;
        let takes_space = mode & libc::FALLOC_FL_PUNCH_HOLE.cast_unsigned() == 0;
        let _charge = client.charge_write(ino, Some(offset), if takes_space { length } else { 0 }).await?;
        self.before_write(
            handle,
            if removes_data(mode) { offset..offset.saturating_add(length) } else { 0..0 },
        )
        .await?;
        let allocated = Box::pin(client.allocate_open(ino, mode, offset, length)).await;
        self.mount.announcements.outdate(ino);
        client.cache().inspect(|cache| cache.state().inodes.note_growth(ino, offset.saturating_add(length)));
        allocated
    }
}
