//! Writes the private memory of a frozen container's processes to its image.

use super::super::format::{PAGE, RECORD_PAGES_MAX, Writer};
use super::manifest::{ContainerManifest, StagedPages, memory_key};
use super::sharing::{self, SharingPlan, Shift};
use crate::image::memory::PrivatePages;
use crate::image::memory::reader::PageReader;
use crate::image::memory::rebuild::sparse_pages;
use crate::image::process::Process;
use crate::image::{Error, ErrorContext};
use crate::wire::ranges::{self, Range};
use std::collections::BTreeMap;

pub const RECORD_BYTES: u64 = (RECORD_PAGES_MAX * PAGE) as u64;

/// Writes each process's own pages, and then the shared ones. `writing` names a write in an error.
pub fn write(
    manifest: &mut ContainerManifest,
    pages: &BTreeMap<usize, &PrivatePages>,
    writer: &mut Writer,
    writing: &str,
) -> Result<(), Error> {
    let (SharingPlan { inherited, staged }, mut record) = (sharing::plan(manifest, pages)?, Vec::new());
    let mut copy = |writer: &mut Writer, pid: u32, pages: &[Range], to_key: Shift, has_relatives: bool| {
        // The page map can call a huge page exclusive although a part of it is shared.
        let read = if has_relatives { PageReader::read_shared } else { PageReader::read };
        let reader = PageReader::of(Process(pid))?;
        ranges::batches(pages, RECORD_BYTES, RECORD_PAGES_MAX).into_iter().try_for_each(|batch| {
            record.resize(PAGE, 0);
            read(&reader, &batch, &mut record).context("read a process's memory")?;
            let keys = batch.iter().map(|run| to_key.apply(*run));
            super::append(writer, &Vec::from_iter(keys), &mut record).context(writing)
        })
    };
    for (index, pages) in pages {
        let (saved, inherited) = (&mut manifest.processes[*index], inherited.get(index));
        let own = ranges::subtract(&pages.all, inherited.map_or(&[], Vec::as_slice));
        saved.sparse = sparse_pages(&own);
        copy(writer, saved.pid, &own, Shift::between(0, memory_key(*index, 0)), inherited.is_some())?;
    }
    for ((child, region), sources) in staged {
        let (start, mut all) = (writer.len(), Vec::new());
        for ((source, shift), pages) in sources {
            copy(writer, manifest.processes[source].pid, &shift.reversed().apply_all(&pages), shift, true)?;
            all = ranges::union(&all, &pages);
        }
        let records = Range { start, end: writer.len() };
        manifest.processes[child].staged.push(StagedPages { region, records, sparse: sparse_pages(&all) });
    }
    Ok(())
}
