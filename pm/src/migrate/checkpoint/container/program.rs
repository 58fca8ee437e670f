//! Lets a saved job outlive an upgrade of `ssi`.
//!
//! The container's first process is the job agent, which has that program mapped. So the first save puts a copy beside
//! the image, and a resume maps the copy if the node's own program has become another.

use super::super::disk;
use super::manifest::ContainerManifest;
use crate::image::files::{FileResolver, as_path};
use crate::image::{Error, ErrorContext};
use crate::wire::process_image::FileId;
use std::fs::File;
use std::io::{self, Read};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

/// How the names of the copies begin. The program's digest follows.
pub const PROGRAM_PREFIX: &str = "ssi-program-";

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

/// Copies the program durably, unless another container or an earlier save has. If another container is still at it,
/// the save cannot be committed before that has succeeded.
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
        let mut buffered = io::BufWriter::with_capacity(1 << 20, &copy);
        if source.metadata()?.ino() != program.inode
            || io::copy(&mut source.take(length), &mut buffered)? != length
        {
            return Err(io::Error::other("the ssi program was replaced meanwhile"));
        }
        disk::sync(buffered.into_inner()?)
    };
    fill().inspect_err(|_| _ = std::fs::remove_file(&path)).context(&writing)
}

/// Points the mappings of the program at its copy, if this node lacks it.
pub fn substitute(
    manifest: &mut ContainerManifest,
    image: &Path,
    files: &mut FileResolver,
) -> Result<(), Error> {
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
