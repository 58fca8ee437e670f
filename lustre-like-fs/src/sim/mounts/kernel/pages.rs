//! The model's page cache: reads, writes and shared mappings, with the locks on pages that invalidations wait for.
//!
//! Its files end at a page boundary, and a mapped one keeps its size.

use super::{Answer, Descriptor, HAS_LOCK_OWNER, Kernel, READ_BYTES, pair, word};
use crate::host::page_bytes;
use fuse::abi::opcode;
use rustix::io::Errno;
use std::ops::Range;
use std::sync::Arc;
use tokio::sync::{Mutex, OwnedMutexGuard};
use tracing::Instrument;

const IS_WRITE_BACK: u32 = 1;

#[derive(Default)]
pub struct Page {
    data: Vec<u8>,
    is_valid: bool,
    /// A mapping shows the data even if it is not valid.
    is_mapped: bool,
    is_dirty: bool,
    lock: Arc<Mutex<()>>,
    /// Held until the page's write-back is answered.
    writing: Arc<Mutex<()>>,
}

impl Page {
    fn copy_in(&mut self, offset: u64, data: &[u8]) {
        self.data.resize(page_bytes() as usize, 0);
        self.data[(offset % page_bytes()) as usize..][..data.len()].copy_from_slice(data);
    }
}

fn page_of(offset: u64) -> u64 {
    offset / page_bytes() * page_bytes()
}

impl Kernel {
    fn page<T>(&self, ino: u64, offset: u64, work: impl FnOnce(&mut Page) -> T) -> T {
        work(self.state().inode(ino).pages.entry(page_of(offset)).or_default())
    }

    fn pages_in(&self, ino: u64, range: Range<u64>) -> Vec<u64> {
        self.state().inode(ino).pages.range(page_of(range.start)..range.end).map(|(at, _)| *at).collect()
    }

    pub fn is_dirty(&self, ino: u64, offset: u64) -> bool {
        self.page(ino, offset, |page| page.is_dirty)
    }

    async fn lock_page(&self, ino: u64, offset: u64) -> OwnedMutexGuard<()> {
        self.page(ino, offset, |page| page.lock.clone()).lock_owned().await
    }

    async fn await_write_back(&self, ino: u64, offset: u64) -> OwnedMutexGuard<()> {
        self.page(ino, offset, |page| page.writing.clone()).lock_owned().await
    }

    /// For a locked page. False if it is clean.
    async fn start_write_back(&self, ino: u64, at: u64) -> bool {
        let Some(data) =
            self.page(ino, at, |page| std::mem::take(&mut page.is_dirty).then(|| page.data.clone()))
        else {
            return false;
        };
        let (writing, handle) = (self.await_write_back(ino, at).await, self.state().inode(ino).mappers[0]);
        let arguments = [handle, at, pair(data.len() as u32, IS_WRITE_BACK), 0, 0];
        let written = self.call_from(0, opcode::WRITE, ino, &arguments, &data);
        tokio::spawn(async move { drop((written.await, writing)) }.in_current_span());
        true
    }

    /// What the kernel's flusher does.
    pub async fn start_write_backs(&self, ino: u64, range: Range<u64>) {
        for at in self.pages_in(ino, range).into_iter().filter(|at| self.is_dirty(ino, *at)) {
            let _locked = self.lock_page(ino, at).await;
            self.start_write_back(ino, at).await;
        }
    }

    async fn await_write_backs(&self, ino: u64, range: Range<u64>) {
        for at in self.pages_in(ino, range) {
            self.await_write_back(ino, at).await;
        }
    }

    pub(super) async fn write_and_wait(&self, ino: u64, range: Range<u64>) {
        self.start_write_backs(ino, range.clone()).await;
        self.await_write_backs(ino, range).await
    }

    pub async fn invalidate(&self, ino: u64, range: Range<u64>) {
        for at in self.pages_in(ino, range) {
            let _locked = self.lock_page(ino, at).await;
            self.page(ino, at, |page| page.is_mapped = false);
            if self.start_write_back(ino, at).await || !self.is_old {
                self.await_write_back(ino, at).await;
            }
            self.page(ino, at, |page| page.is_valid = false);
        }
    }

    async fn send_read(&self, file: Descriptor, thread: u32, range: Range<u64>, flags: u32) -> Answer {
        self.await_write_backs(file.ino, range.clone()).await;
        let arguments =
            [file.handle, range.start, pair((range.end - range.start) as u32, flags), 1, file.flags.into()];
        self.call_from(thread, opcode::READ, file.ino, &arguments, &[]).await
    }

    /// Fills a locked page, and those after it up to `end`. If that fails, it asks for the one page alone.
    async fn fill(&self, file: Descriptor, thread: u32, at: u64, end: u64) -> Result<(), Errno> {
        let take = |page: &mut Page| {
            page.lock.clone().try_lock_owned().ok().filter(|_| !page.is_valid && !page.is_mapped)
        };
        let offsets = || (at..).step_by(page_bytes() as usize);
        let mut ahead = Vec::from_iter(
            offsets()
                .skip(1)
                .take_while(|next| *next < end)
                .map_while(|next| self.page(file.ino, next, take)),
        );
        let data = loop {
            match self.send_read(file, thread, at..at + (1 + ahead.len() as u64) * page_bytes(), 0).await {
                Err(_) if !ahead.is_empty() => ahead.clear(),
                data => break data?,
            }
        };
        for (at, data) in offsets().zip(data.chunks(page_bytes() as usize)) {
            self.page(file.ino, at, |page| (page.data, page.is_valid) = (data.into(), true));
        }
        Ok(())
    }

    /// Reads whole pages, up to the end of the file.
    pub async fn read(&self, file: Descriptor, range: Range<u64>) -> Answer {
        let (ino, mut bytes) = (file.ino, Vec::new());
        let (size, step) =
            if file.is_direct { (u64::MAX, READ_BYTES) } else { (self.size(ino).await, page_bytes()) };
        for at in (range.start..range.end.min(size)).step_by(step as usize) {
            let (wanted, cached) = (at..range.end.min(at + step), || {
                self.page(ino, at, |page| page.is_valid.then(|| page.data.clone()))
            });
            if file.is_direct {
                self.start_write_backs(ino, wanted.clone()).await;
                bytes.extend_from_slice(&self.send_read(file, 0, wanted.clone(), HAS_LOCK_OWNER).await?);
            } else {
                if cached().is_none()
                    && let _locked = self.lock_page(ino, at).await
                    && cached().is_none()
                {
                    self.fill(file, 0, at, size.min(at + READ_BYTES)).await?;
                }
                bytes.extend_from_slice(&cached().unwrap_or_default());
            }
            if range.start + (bytes.len() as u64) < wanted.end {
                break;
            }
        }
        Ok(bytes)
    }

    /// A paged write has to stay within one page.
    pub async fn write(&self, file: Descriptor, offset: u64, data: &[u8]) -> Result<(), Errno> {
        self.write_preempted(file, offset, data, async {}).await
    }

    /// The writer does not run during `pause`, which begins when the data is in the page and ends before it is sent.
    pub async fn write_preempted(
        &self,
        file: Descriptor,
        offset: u64,
        data: &[u8],
        pause: impl Future<Output = ()>,
    ) -> Result<(), Errno> {
        let (ino, range, mut locked) = (file.ino, offset..offset + data.len() as u64, None);
        let _alone = self.lock_inode(ino).await;
        match file.is_direct {
            true if !self.is_old => self.invalidate(ino, range.clone()).await,
            true => {}
            false => locked = Some(self.lock_page(ino, offset).await),
        }
        self.await_write_backs(ino, range).await;
        let copy = |page: &mut Page| {
            page.copy_in(offset, data);
            page.is_valid |= data.len() as u64 == page_bytes();
            page.is_valid
        };
        // A page that is still incomplete stays locked until the reply.
        locked.take_if(|_| self.page(ino, offset, copy));
        pause.await;
        let size = pair(data.len() as u32, if file.is_direct { HAS_LOCK_OWNER } else { 0 });
        let answer = self
            .call_from(
                file.thread,
                opcode::WRITE,
                ino,
                &[file.handle, offset, size, 1, file.flags.into()],
                data,
            )
            .await;
        self.state().inode(ino).invalidate_attributes();
        if answer.is_err() && !file.is_direct {
            self.page(ino, offset, |page| page.is_valid &= page.is_dirty);
        }
        answer.map(|reply| assert_eq!(word(&reply, 0), data.len() as u64))
    }

    pub async fn map(&self, file: Descriptor) {
        if file.is_direct {
            self.invalidate(file.ino, 0..u64::MAX).await;
        }
        self.state().inode(file.ino).mappers.push(file.handle);
    }

    pub(super) async fn unmap(&self, ino: u64, handle: u64) {
        self.start_write_backs(ino, 0..u64::MAX).await;
        self.state().inode(ino).mappers.retain(|other| *other != handle);
        self.await_write_backs(ino, 0..u64::MAX).await;
        let mut state = self.state();
        let inode = state.inode(ino);
        inode.pages.values_mut().for_each(|page| page.is_mapped &= !inode.mappers.is_empty());
    }

    /// An error stands for SIGBUS. The file has to go on for another page.
    async fn fault(&self, file: Descriptor, offset: u64) -> Result<OwnedMutexGuard<()>, Errno> {
        let (locked, at) = (self.lock_page(file.ino, offset).await, page_of(offset));
        if !self.page(file.ino, at, |page| page.is_valid || page.is_mapped) {
            self.fill(file, file.thread, at, at + 2 * page_bytes()).await?;
        }
        self.page(file.ino, at, |page| page.is_mapped = true);
        Ok(locked)
    }

    /// Returns the whole page.
    pub async fn load(&self, file: Descriptor, offset: u64) -> Answer {
        if !self.page(file.ino, offset, |page| page.is_mapped) {
            self.fault(file, offset).await?;
        }
        Ok(self.page(file.ino, offset, |page| page.data.clone()))
    }

    pub async fn store(&self, file: Descriptor, offset: u64, data: &[u8]) -> Result<(), Errno> {
        if !self.is_dirty(file.ino, offset) {
            let _locked = self.fault(file, offset).await?;
            self.await_write_back(file.ino, offset).await;
            self.page(file.ino, offset, |page| page.is_dirty = true);
        }
        self.page(file.ino, offset, |page| page.copy_in(offset, data));
        Ok(())
    }
}
