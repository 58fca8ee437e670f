//! Shared mappings that no other process has. One of a named file maps that file again. Any other is a *segment*, whose content
//! travels like private memory and goes into a memfd.

use super::MemoryArea;
use super::file_use::{FileUse, shared_mappings};
use crate::image::arch::PAGE;
use crate::image::files::{FileResolver, as_path};
use crate::image::process::{Process, shown};
use crate::image::tracee::SyscallBatch;
use crate::image::{Error, ErrorContext};
use crate::wire::loans::{ObjectId, RETURN_PAGES};
use crate::wire::process_image::{FileId, Image, Mapping, Segment};
use crate::wire::ranges;
use crate::wire::ranges::Range;
use rustix::fs::{self, Access, MemfdFlags, OFlags, SealFlags, SeekFrom};
use rustix::process::{Resource, getrlimit};
use std::collections::HashMap;
use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStringExt;
use std::os::unix::fs::{DirEntryExt, FileExt, MetadataExt};

const DELETED: &[u8] = b" (deleted)";
const MEMFD: &[u8] = b"/memfd:";
/// Mappings that look like removed files, but belong to the kernel.
const OF_KERNEL: [&[u8]; 4] = [b"/SYSV", b"/[", b"/dmabuf", b"/secretmem"];
pub const UNMAPPED_BYTES_MAX: u64 = 1 << 20;

/// Completes the shared mappings of `image`, which correspond to `areas`, and its segments.
pub fn survey(
    process: Process,
    areas: &[MemoryArea],
    files: &mut FileResolver,
    image: &mut Image,
    reasons: &mut Vec<String>,
) -> Result<(), Error> {
    let descriptors = nameless_files(process);
    let others = std::cell::LazyCell::new(|| other_users(process));
    let mut nameless: Vec<ObjectId> =
        descriptors.iter().filter(|(_, (_, is_memfd))| *is_memfd).map(|(object, _)| *object).collect();
    for (area, mapping) in areas
        .iter()
        .zip(&mut image.mappings)
        .filter(|(area, _)| area.is_shared() && area.obstacle().is_none() && !area.is_ring())
    {
        let name = name_of(process, area);
        let file = name.as_ref().map(|path| named_file(area, path, files)).transpose()?.flatten();
        let other = (mapping.may_write || file.is_none()).then(|| others.get(&area.object())).flatten();
        let is_lent = file.as_ref().is_some_and(|file| file.is_lent);
        let other = other.copied().or_else(|| is_lent.then(|| rival(process, area.object()))?);
        let what = match (other, file) {
            (Some(pid), _) => format!("memory shared with process {pid}"),
            (None, Some(file)) => {
                mapping.file = Some(file);
                continue;
            }
            (None, None) if name.is_none() && is_nameless(process, area, files, &descriptors) => {
                nameless.extend(Some(area.object()).filter(|object| !nameless.contains(object)));
                continue;
            }
            (None, None) => "shared memory that others can reach".into(),
        };
        reasons.push(format!("it has {what} at {:#x} {}", area.range.start, shown(&area.path)));
    }
    for object in nameless {
        reasons.extend(others.get(&object).map(|pid| format!("it has a memfd shared with process {pid}")));
        let mut mappings: Vec<_> = areas
            .iter()
            .zip(&mut image.mappings)
            .filter(|(area, _)| area.is_shared() && area.object() == object)
            .collect();
        let number = descriptors.get(&object).map(|open| open.0);
        match Segment::capture(process, number, image.segments.len() as u32, &mut mappings) {
            Ok(segment) => image.segments.push(Segment { object, ..segment }),
            Err(error) => reasons.extend(error.reasons()),
        }
    }
    attach_private_mappings(areas, image, |object| descriptors.contains_key(&object));
    Ok(())
}

/// Has each private mapping of a segment map that segment again, so that it goes on showing the process's writes to it.
/// Without a descriptor, only the parts that are mapped shared travel.
fn attach_private_mappings(areas: &[MemoryArea], image: &mut Image, is_open: impl Fn(ObjectId) -> bool) {
    let span = |area: &MemoryArea| Range { start: area.offset, end: area.offset + area.range.len() };
    for (area, mapping) in
        areas.iter().zip(&mut image.mappings).filter(|(_, mapping)| mapping.copied_inode != 0)
    {
        let Some(index) = image.segments.iter().position(|segment| segment.object == area.object()) else {
            continue;
        };
        let shared = areas.iter().filter(|other| other.is_shared() && other.object() == area.object());
        let shared = ranges::union(&Vec::from_iter(shared.map(span)), &[]);
        if is_open(area.object()) || ranges::subtract(&[span(area)], &shared).is_empty() {
            (mapping.file, mapping.copied_inode) = (Some(FileId::of_segment(index as u32)), 0);
        }
    }
}

/// The removed files that a process has open, each with a descriptor and whether it is a memfd.
fn nameless_files(process: Process) -> HashMap<ObjectId, (u32, bool)> {
    let inspect = |number: u32| {
        let name = format!("fd/{number}");
        // A file that is a loan of its own is the root of its mount.
        let path = process.link(&name).ok().filter(|path| path.ends_with(DELETED) || path == b"/")?;
        let file = process.path(&name).metadata().ok().filter(|file| file.is_file() && file.nlink() == 0)?;
        Some((ObjectId { device: file.dev(), number: file.ino() }, (number, path.starts_with(MEMFD))))
    };
    process.list("fd").unwrap_or_default().into_iter().filter_map(inspect).collect()
}

/// The shared mappings and removed files of the node's other processes.
fn other_users(process: Process) -> HashMap<ObjectId, u32> {
    let of = |pid: u32| {
        let mapped = shared_mappings(&Process(pid).path("")).into_iter().map(|each| each.0);
        let objects = mapped.chain(nameless_files(Process(pid)).into_keys());
        objects.map(move |object| (object, pid))
    };
    other_processes(process).flat_map(of).collect()
}

fn other_processes(process: Process) -> impl Iterator<Item = u32> {
    Process::all().into_iter().filter(move |pid| ![1, Process::own().0, process.0].contains(pid))
}

/// A process for which a mapping of this local file would have to wait after the move.
fn rival(process: Process, file: ObjectId) -> Option<u32> {
    let own = FileUse::of(&process.path(""), file);
    other_processes(process).find(|pid| own.conflicts_with(FileUse::of(&Process(*pid).path(""), file)))
}

/// sem_open(3) maps a file under one name and keeps it under another.
fn name_of(process: Process, area: &MemoryArea) -> Option<Vec<u8>> {
    let Some(old) = area.path.strip_suffix(DELETED) else {
        return (area.path.starts_with(b"/") && area.path.len() > 1).then(|| area.path.clone());
    };
    let parent = as_path(old).parent()?;
    let mut entries =
        process.path("root").join(parent.strip_prefix("/").ok()?).read_dir().ok()?.map_while(Result::ok);
    let found = entries.find(|entry| {
        entry.ino() == area.inode && entry.metadata().is_ok_and(|file| file.dev() == area.device)
    })?;
    Some(parent.join(found.file_name()).into_os_string().into_vec())
}

fn named_file(area: &MemoryArea, path: &[u8], files: &mut FileResolver) -> Result<Option<FileId>, Error> {
    let may_write = area.mapping().may_write;
    if let Some(lender) = &files.lender {
        let access = if may_write { Access::READ_OK | Access::WRITE_OK } else { Access::READ_OK };
        let (file, is_borrowed) =
            (lender.by_path(path, area.inode, access), lender.borrowed(area.device)?.is_some());
        if is_borrowed && file.is_some() {
            lender
                .open(path, RETURN_PAGES | if may_write { OFlags::RDWR } else { OFlags::RDONLY })
                .and_then(|opened| if may_write { fs::fdatasync(opened) } else { Ok(()) })
                .context(format!("write {} back", shown(path)))?;
        }
        if file.is_some() || is_borrowed {
            return Ok(file);
        }
    }
    let is_coherent = !may_write || files.lender.is_some() && files.is_shared(path);
    Ok(is_coherent.then(|| files.identify(path)).flatten().filter(|file| file.inode == area.inode))
}

pub fn mapped_file(process: Process, area: &MemoryArea) -> std::path::PathBuf {
    process.path(&format!("map_files/{:x}-{:x}", area.range.start, area.range.end))
}

/// True if the path of a shared mapping is that of a removed file, or of anonymous memory.
pub fn has_no_name(area: &MemoryArea) -> bool {
    (area.path.ends_with(DELETED) || area.path.starts_with(b"[anon_shmem:"))
        && !OF_KERNEL.iter().any(|prefix| area.path.starts_with(prefix))
}

fn is_nameless(
    process: Process,
    area: &MemoryArea,
    files: &FileResolver,
    open: &HashMap<ObjectId, (u32, bool)>,
) -> bool {
    (has_no_name(area) || open.contains_key(&area.object()))
        && files.device() != Some(area.device)
        // Only the machine's root may follow this link.
        && !mapped_file(process, area).metadata().is_ok_and(|file| file.nlink() > 0)
}

/// The pages that are no holes. Only tmpfs knows that of a file with dirty pages.
pub fn data_of(file: Option<&File>, size: u64) -> Vec<Range> {
    let Some(file) =
        file.filter(|file| fs::fstatfs(file).is_ok_and(|found| found.f_type == libc::TMPFS_MAGIC))
    else {
        return vec![Range { start: 0, end: size.next_multiple_of(PAGE) }];
    };
    let from = |offset| {
        let start = fs::seek(file, SeekFrom::Data(offset)).ok()?;
        Some(Range { start, end: fs::seek(file, SeekFrom::Hole(start)).ok()?.next_multiple_of(PAGE) })
    };
    std::iter::successors(from(0), |last| from(last.end)).collect()
}

impl FileId {
    pub(crate) fn of_segment(index: u32) -> FileId {
        FileId { path: format!("segment {index}").into(), segment: Some(index), ..FileId::default() }
    }
}

impl Segment {
    pub fn with_content(content: Vec<u8>) -> Segment {
        Segment { size: content.len() as u64, unmapped: [(0, content)].into(), ..Segment::default() }
    }

    fn capture(
        process: Process,
        descriptor: Option<u32>,
        index: u32,
        mappings: &mut [(&MemoryArea, &mut Mapping)],
    ) -> Result<Segment, Error> {
        let file = match descriptor {
            Some(number) => {
                Some(File::open(process.path(&format!("fd/{number}"))).context("open its shared memory")?)
            }
            None => mappings.first().and_then(|(area, _)| File::open(mapped_file(process, area)).ok()),
        };
        let span =
            |mapping: &Mapping| Range { start: mapping.offset, end: mapping.offset + mapping.range().len() };
        let size = match &file {
            Some(file) => file.metadata().context("inspect its shared memory")?.len(),
            None => mappings.iter().map(|(_, mapping)| span(mapping).end).max().unwrap_or(0),
        };
        let mut left = data_of(file.as_ref(), size);
        for (_, mapping) in mappings {
            let address = |offset| mapping.start + offset - mapping.offset;
            let content = ranges::intersect(&left, &[span(mapping)]);
            mapping.content = content
                .iter()
                .map(|part| Range { start: address(part.start), end: address(part.end) })
                .collect();
            mapping.file = Some(FileId::of_segment(index));
            left = ranges::subtract(&left, &content);
        }
        let mut segment = Segment { size, ..Segment::default() };
        let Some(file) = file.filter(|_| descriptor.is_some()) else { return Ok(segment) };
        let seals = fs::fcntl_get_seals(&file).unwrap_or(SealFlags::SEAL);
        if seals.intersects(SealFlags::WRITE | SealFlags::FUTURE_WRITE) {
            return Err(Error::refused("it has shared memory that is sealed against writes"));
        }
        if ranges::bytes(&left) > UNMAPPED_BYTES_MAX {
            return Err(Error::refused("it has shared memory that has over 1 MiB unmapped"));
        }
        for part in left {
            let mut bytes = vec![0; part.end.min(size).saturating_sub(part.start) as usize];
            file.read_exact_at(&mut bytes, part.start).context("read its shared memory")?;
            segment.unmapped.insert(part.start, bytes);
        }
        Ok(Segment {
            seals: (seals & (SealFlags::SEAL | SealFlags::SHRINK | SealFlags::GROW)).bits(),
            ..segment
        })
    }

    pub fn create(&self) -> io::Result<OwnedFd> {
        // Beyond the limit, the kernel would end this process with SIGXFSZ.
        if getrlimit(Resource::Fsize).current.is_some_and(|limit| limit < self.size) {
            let size_kib = self.size.div_ceil(1 << 10);
            return Err(io::Error::other(format!("it needs a file of {size_kib} KiB; raise `ulimit -f`")));
        }
        let file = File::from(fs::memfd_create("moved", MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING)?);
        file.set_len(self.size)?;
        self.unmapped.iter().try_for_each(|(offset, bytes)| file.write_all_at(bytes, *offset))?;
        fs::fcntl_add_seals(&file, SealFlags::from_bits_retain(self.seals))?;
        Ok(file.into())
    }
}

/// Segments are writable while they are filled.
pub fn protect(calls: &mut SyscallBatch, image: &Image) {
    for mapping in image.mappings.iter().filter(|mapping| mapping.is_segment()) {
        super::rebuild::protect(calls, mapping);
    }
}
