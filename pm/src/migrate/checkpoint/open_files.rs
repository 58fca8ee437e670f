//! What a checkpoint records of the process's files, and what a restart does about later changes.

use super::manifest::{Manifest, WrittenFile};
use super::samples;
use crate::image::files::{FileResolver, as_path, reopen};
use crate::image::lender::access_of;
use crate::image::process::shown;
use crate::image::tracee::Tracee;
use crate::image::{Error, ErrorContext, refuse_if_any};
use crate::wire::process_image::{DescriptionKind, FileDescription, FileId, Image};
use rustix::fs::OFlags;
use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// The most that a checkpoint copies of files that are open for both reading and writing.
const COPIED_BYTES_MAX: u64 = 64 << 20;
const TAIL_BYTES: u64 = 4_096;
/// Part of the stored format, because each block's hash seeds the next.
const BLOCK_BYTES: u64 = 1 << 20;

/// What a restart may do about files that have changed since the checkpoint.
#[derive(Clone, Copy, Debug, Default)]
pub struct FilePolicy {
    /// Undo the changes to files that the process has open for writing, whoever made them.
    pub roll_back: bool,
    /// Go on with open files that have changed.
    pub force: bool,
}

/// A resolver that identifies node-local files by their content.
pub fn resolver() -> FileResolver {
    let mut files = FileResolver::new(crate::procfs::shared_mount());
    files.compares_content = true;
    files
}

/// Records the files that the frozen process can write, each with a descriptor to sync. Those with inodes in `exclusive` have no
/// other writer, even if they are open for appending.
pub fn record(tracee: &Tracee, image: &Image, exclusive: &[u64]) -> Result<Vec<(WrittenFile, File)>, Error> {
    let (mut all, mut room) = (Vec::<(WrittenFile, File)>::new(), COPIED_BYTES_MAX);
    let access = |flags| OFlags::from_bits_retain(flags) & OFlags::RWMODE;
    for descriptor in &image.descriptors {
        let open = &image.descriptions[descriptor.description as usize];
        let is_written = open.kind() == DescriptionKind::File && access(open.flags) != OFlags::RDONLY;
        let Some(file) = open.file.as_ref().filter(|_| is_written) else { continue };
        if all.iter().any(|(known, _)| is_same(&known.file, file)) {
            continue;
        }
        let is_this = |other: &Option<FileId>| other.as_ref().is_some_and(|other| is_same(other, file));
        let uses = || image.descriptions.iter().filter(|other| is_this(&other.file));
        let appends = uses().any(|other| other.flags & OFlags::APPEND.bits() != 0);
        let mut written = WrittenFile {
            file: file.clone(),
            is_read: uses().any(|other| access(other.flags) != OFlags::WRONLY)
                || image.mappings.iter().any(|mapping| is_this(&mapping.file)),
            is_appended: appends && !exclusive.contains(&file.inode),
            is_at_end: appends || open.offset == file.size,
            ..WrittenFile::default()
        };
        let handle = File::from(tracee.descriptor(descriptor.number)?);
        let mut read = || -> io::Result<()> {
            let reader = File::from(reopen(&handle, OFlags::RDONLY)?);
            written.checksum = checksum(&written, &reader)?;
            if written.is_read && file.size <= room {
                room -= file.size;
                reader.read_exact_at(written.content.insert(vec![0; file.size as usize]), 0)?;
            }
            Ok(())
        };
        match read() {
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied && !written.is_read => {}
            outcome => outcome.context(format!("read {}", shown(&file.path)))?,
        }
        all.push((written, handle));
    }
    Ok(all)
}

/// Records a sample of each shared file that the frozen process has open only for reading.
pub fn sample_inputs(image: &mut Image) {
    let is_input = |open: &&mut FileDescription| {
        open.kind() == DescriptionKind::File
            && !OFlags::from_bits_retain(open.flags).intersects(OFlags::RWMODE)
    };
    image.descriptions.iter_mut().filter(is_input).flat_map(|open| &mut open.file).for_each(samples::record);
}

/// Warns of open files that the user could not open again.
pub fn access_warnings(image: &Image) -> Vec<String> {
    let warn = |open: &FileDescription| {
        let file = open.file.as_ref().filter(|_| open.kind() == DescriptionKind::File)?;
        let error =
            rustix::fs::access(as_path(&file.path), access_of(OFlags::from_bits_retain(open.flags))).err()?;
        Some(format!("a restart could not open {} now: {error}", shown(&file.path)))
    };
    image.descriptions.iter().filter_map(warn).collect()
}

fn is_same(one: &FileId, other: &FileId) -> bool {
    one.shared && other.shared && one.inode == other.inode
}

fn checksum(written: &WrittenFile, reader: &File) -> io::Result<Option<u64>> {
    let size = written.file.size;
    let start = match written {
        WrittenFile { is_read: true, .. } => 0,
        WrittenFile { is_at_end: true, .. } => size.saturating_sub(TAIL_BYTES),
        _ => return Ok(None),
    };
    let (mut hash, mut buffer) = (0, vec![0; BLOCK_BYTES.min(size - start) as usize]);
    for offset in (start..size).step_by(BLOCK_BYTES as usize) {
        let block = &mut buffer[..BLOCK_BYTES.min(size - offset) as usize];
        reader.read_exact_at(block, offset)?;
        hash = xxh3_64_with_seed(block, hash);
    }
    Ok(Some(hash))
}

/// What a restart does to the written files, once nothing else can fail.
#[derive(Debug, Default)]
pub struct Repairs {
    /// Each file gets its saved size, and its `content` if there is one.
    files: Vec<(WrittenFile, File)>,
    pub warnings: Vec<String>,
}

/// Compares the files with what the checkpoint recorded, and points the image at them. Changes none.
pub fn compare(
    manifest: &mut Manifest,
    files: &mut FileResolver,
    policy: FilePolicy,
) -> Result<Repairs, Error> {
    let (mut reasons, mut repairs) = (BTreeSet::new(), Repairs::default());
    super::local_copies::replace_missing(manifest);
    let Image { mappings, descriptions, directory, .. } = &mut manifest.image;
    let open = descriptions.iter_mut().filter(|open| open.kind() == DescriptionKind::File);
    let open = open.map(|open| &mut open.file).chain([directory]).flatten().map(|file| (file, false));
    let mapped = mappings.iter_mut().flat_map(|mapping| &mut mapping.file).map(|file| (file, true));
    for (then, is_mapped) in
        open.chain(mapped).filter(|(file, _)| file.segment.is_none() && file.ring.is_none())
    {
        let path = shown(&then.path);
        let Some(now) = files.identify(&then.path).filter(|now| now.is_directory == then.is_directory) else {
            reasons.insert(format!("{path} is missing, or you may not read it"));
            continue;
        };
        let is_unchanged = match then.shared {
            _ if then.is_directory || manifest.written.iter().any(|known| is_same(&known.file, then)) => true,
            // Files from one archive often agree in size and time.
            true if !is_mapped && now.inode != then.inode => false,
            true => samples::is_unchanged(then, &now),
            false => now.digest == then.digest,
        };
        if !is_unchanged && is_mapped {
            reasons.insert(format!("the mapped file {path} has changed; put the earlier one back"));
        } else if !is_unchanged && !policy.force {
            reasons.insert(format!("the input {path} has changed (--force goes on with it)"));
        }
        *then = now;
    }
    for written in std::mem::take(&mut manifest.written) {
        if let Some(now) = files.identify(&written.file.path) {
            reasons.extend(repairs.plan(written, &now, policy).err().into_iter().flat_map(Error::reasons));
        }
    }
    refuse_if_any(reasons.into_iter().collect()).map(|()| repairs)
}

impl Repairs {
    fn plan(&mut self, mut written: WrittenFile, now: &FileId, policy: FilePolicy) -> Result<(), Error> {
        let (path, size) = (shown(&now.path), written.file.size);
        let file = File::options().write(true).read(written.checksum.is_some()).open(as_path(&now.path));
        let file = file.context(format!("open {path}"))?;
        let is_intact = now.size >= size
            && (written.is_read || now.inode == written.file.inode)
            && (written.checksum.is_none()
                || written.checksum == checksum(&written, &file).context(format!("read {path}"))?);
        let is_log = written.is_appended && !written.is_read;
        let is_rewritten =
            !written.is_read && !written.is_at_end && now.modified_ns != written.file.modified_ns;
        if is_intact && is_rewritten {
            self.warnings.push(format!(
                "{path} was written after the checkpoint, and the process may write over that"
            ));
        }
        match is_intact {
            true if now.size == size => {}
            true if policy.roll_back || written.is_at_end && !written.is_appended => {
                written.content = None;
                self.files.push((written, file));
            }
            true if is_log => self.warnings.push(format!(
                "{path} keeps the {} bytes appended since the checkpoint, which may repeat (--roll-back cuts them)",
                now.size - size
            )),
            true if !written.is_read => {}
            false if is_log => self.warnings.push(format!("{path} no longer has what was appended earlier")),
            false if policy.roll_back && written.content.is_some() => self.files.push((written, file)),
            _ if policy.force => {}
            _ => {
                let undo = if is_intact || written.content.is_some() { "--roll-back undoes that; " } else { "" };
                return Err(Error::refused(format!("{path} has changed ({undo}--force goes on with it)")));
            }
        }
        Ok(())
    }

    pub fn apply(&self) -> Result<(), Error> {
        self.files.iter().try_for_each(|(written, file)| {
            file.write_all_at(written.content(), 0)
                .and_then(|()| file.set_len(written.file.size))
                .context(format!("roll back {}", shown(&written.file.path)))
        })
    }
}
