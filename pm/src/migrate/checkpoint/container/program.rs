//! Lets a saved job outlive an upgrade of `ssi`.
//!
//! The container's first process is the job agent, which has that program mapped. So the job's directory gets a copy,
//! and a resume maps that if the node's own program has become another. The copy is not made before the first save,
//! because it would take the quota of a job that may never be saved.

use super::super::disk;
use super::super::helper::PROGRAM;
use super::manifest::ContainerManifest;
use crate::image::files::{FileResolver, as_path, digest_key};
use crate::image::{Error, ErrorContext};
use crate::wire::process_image::FileId;
use rustix::fs::{Advice, fadvise};
use sha2::{Digest, Sha256};
use std::fs::File;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

/// How the names of the copies begin. The program's digest follows.
pub const PROGRAM_PREFIX: &str = "ssi-program-";
/// The type and the owner of an ELF note that holds a build id.
const BUILD_ID_NOTE: &[u8] = b"\x03\0\0\0GNU\0";
const HEAD_BYTES: usize = 4_096;
const BLOCK_BYTES: u64 = 1 << 20;
/// How much is copied before it is synced and dropped from the page cache, which counts as the job's memory.
const CACHED_BYTES_MAX: u64 = 8 << 20;

/// Spares `files` from hashing all of this node's `ssi` program. The linker has done that, and has put the result into
/// the first page as the build id. A program without one is hashed like any other file.
pub fn identify_by_build_id(files: &mut FileResolver) {
    let mut head = [0; HEAD_BYTES];
    if let Ok(program) = File::open(PROGRAM)
        && let Ok(metadata) = program.read_exact_at(&mut head, 0).and_then(|()| program.metadata())
        && head[..HEAD_BYTES / 2].windows(BUILD_ID_NOTE.len()).any(|bytes| bytes == BUILD_ID_NOTE)
    {
        let digest = Sha256::new().chain_update(head).chain_update(metadata.len().to_le_bytes()).finalize();
        files.digests.insert(digest_key(&metadata), digest.to_vec());
    }
}

/// The first process's program, and the length of its part that is mapped. `None` if that is a copy already.
fn mapped_program(manifest: &ContainerManifest) -> Option<(FileId, u64)> {
    let image = manifest.processes.first()?.image.as_ref()?;
    let path = &image.program.as_ref()?.path;
    let ends = image.mappings.iter().filter_map(|mapping| {
        let file = mapping.file.as_ref().filter(|file| file.path == *path && !file.digest.is_empty())?;
        Some((file, mapping.offset.saturating_add(mapping.range().len())))
    });
    ends.max_by_key(|(_, end)| *end).map(|(file, end)| (file.clone(), end.min(file.size)))
}

fn copy_beside(image: &Path, program: &FileId) -> PathBuf {
    let digest: String = program.digest.iter().map(|byte| format!("{byte:02x}")).collect();
    image.with_file_name(format!("{PROGRAM_PREFIX}{digest}"))
}

/// Copies the program durably, unless that has been done. If another container is still at it, the save cannot be
/// committed before that has succeeded.
pub fn keep(manifest: &ContainerManifest, image: &Path) -> Result<(), Error> {
    let Some((program, length)) = mapped_program(manifest) else { return Ok(()) };
    let path = copy_beside(image, &program);
    let writing = format!("write {}", path.display());
    let copy = match File::options().write(true).create_new(true).mode(0o600).open(&path) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => return Ok(()),
        created => created.context(&writing)?,
    };
    let fill = || {
        let source = File::open(as_path(&program.path))?;
        if source.metadata()?.ino() != program.inode {
            return Err(io::Error::other("the ssi program was replaced meanwhile"));
        }
        let mut buffer = vec![0; BLOCK_BYTES as usize];
        for start in (0..length).step_by(buffer.len()) {
            let end = length.min(start + BLOCK_BYTES);
            let block = &mut buffer[..(end - start) as usize];
            source.read_exact_at(block, start)?;
            disk::write(&copy, block, start)?;
            if end == length || end.is_multiple_of(CACHED_BYTES_MAX) {
                disk::sync(&copy)?;
                let _ = fadvise(&copy, 0, None, Advice::DontNeed);
            }
        }
        Ok(())
    };
    fill().inspect_err(|_| _ = std::fs::remove_file(&path)).context(&writing)
}

/// Points the mappings of the program at its copy, if this node lacks it.
pub fn substitute(
    manifest: &mut ContainerManifest,
    image: &Path,
    files: &mut FileResolver,
) -> Result<(), Error> {
    identify_by_build_id(files);
    let Some((program, length)) = mapped_program(manifest) else { return Ok(()) };
    if files.identify(&program.path).is_some_and(|now| now.digest == program.digest) {
        return Ok(());
    }
    let path = copy_beside(image, &program);
    let inode = super::open_own(&path)?.metadata().context("inspect the copy of the ssi program")?.ino();
    let copy =
        files.identify(path.as_os_str().as_bytes()).filter(|copy| copy.inode == inode && copy.size >= length);
    let copy = copy.ok_or_else(|| Error::refused(format!("{} is truncated", path.display())))?;
    let images = manifest.processes.iter_mut().flat_map(|saved| &mut saved.image);
    let mapped = images
        .flat_map(|image| &mut image.mappings)
        .chain(&mut manifest.regions)
        .flat_map(|mapping| &mut mapping.file);
    mapped.filter(|file| file.digest == program.digest).for_each(|file| file.clone_from(&copy));
    Ok(())
}
