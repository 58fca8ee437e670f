//! The files that a container's image holds whole: its private directories, removed files and shared memory.

use super::identities::{self, PrivateDevices};
use super::malformed;
use super::manifest::{Attribute, StoredFile, StoredKind};
use super::namespaces::PRIVATE_DIRECTORIES;
use crate::image::arch::PAGE;
use crate::image::files::{as_path, modified_ns, reopen};
use crate::image::memory::MemoryArea;
use crate::image::memory::shared_memory::{data_of, mapped_file};
use crate::image::process::{Process, shown};
use crate::image::tracee::Tracee;
use crate::image::{Error, ErrorContext};
use crate::wire::loans::ObjectId;
use crate::wire::ranges::{self, Range};
use rustix::fs::{self, AtFlags, CWD, FileType, MemfdFlags, Mode, OFlags, SealFlags, Timespec, Timestamps};
use std::collections::HashMap;
use std::fs::{File, Metadata};
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::{FileExt, FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

const SECOND: i64 = 1_000_000_000;
/// The kernel's limit on the list of a file's attributes, and on each value.
const ATTRIBUTE_BYTES_MAX: usize = 64 << 10;

pub fn object_of(metadata: &Metadata) -> ObjectId {
    ObjectId { device: metadata.dev(), number: metadata.ino() }
}

/// Leaves out the security labels, which the next node gives anew.
fn attributes_of(path: &Path) -> io::Result<Vec<Attribute>> {
    if matches!(fs::llistxattr_query(path), Ok(0) | Err(rustix::io::Errno::OPNOTSUPP)) {
        return Ok(Vec::new());
    }
    let (mut names, mut value) = (vec![0u8; ATTRIBUTE_BYTES_MAX], vec![0u8; ATTRIBUTE_BYTES_MAX]);
    let length = fs::llistxattr(path, &mut names[..])?;
    let names = names[..length].split(|byte| *byte == 0);
    let read = |name: &[u8]| {
        let length = fs::lgetxattr(path, name, &mut value[..])?;
        Ok(Attribute { name: name.into(), value: value[..length].into() })
    };
    names.filter(|name| !name.is_empty() && !name.starts_with(b"security.")).map(read).collect()
}

/// Where the content of a stored file is read.
enum Source {
    Path(PathBuf),
    /// Only the machine's root may open the file behind a mapping. Each part has a process, the mapping's addresses
    /// there, and its offset in the file.
    Mappings(Vec<(Process, Range, u64)>),
}

/// The stored files of a frozen container.
#[derive(Default)]
pub struct Storage {
    pub files: Vec<StoredFile>,
    pub devices: PrivateDevices,
    sources: Vec<Source>,
    indices: HashMap<ObjectId, u32>,
}

impl Storage {
    /// Begins with all that is in the private directories.
    pub fn scan() -> Result<Storage, Error> {
        let mut storage = Storage { devices: PrivateDevices::read()?, ..Storage::default() };
        let mut paths = Vec::from(PRIVATE_DIRECTORIES.map(PathBuf::from));
        while let Some(path) = paths.pop() {
            storage.visit(&path, &mut paths).context(format!("read {}", path.display()))?;
        }
        Ok(storage)
    }

    fn visit(&mut self, path: &Path, later: &mut Vec<PathBuf>) -> io::Result<()> {
        let metadata = path.symlink_metadata()?;
        let (mut file, kind) = (StoredFile::default(), metadata.file_type());
        if kind.is_dir() {
            file.set_kind(StoredKind::Directory);
            path.read_dir()?.try_for_each(|entry| entry.map(|entry| later.push(entry.path())))?;
        } else if kind.is_symlink() {
            file.set_kind(StoredKind::Link);
            file.target = path.read_link()?.into_os_string().into_vec();
        } else if kind.is_fifo() {
            file.set_kind(StoredKind::Fifo);
        } else if kind.is_socket() {
            file.set_kind(StoredKind::Socket);
        } else if !kind.is_file() {
            return Ok(());
        }
        file.attributes = attributes_of(path)?;
        file.uid = Some(metadata.uid()).filter(|uid| *uid != rustix::process::geteuid().as_raw());
        file.gid = Some(metadata.gid()).filter(|gid| *gid != rustix::process::getegid().as_raw());
        let index = self.find(object_of(&metadata)).unwrap_or_else(|| self.add_file(file, path, &metadata));
        self.files[index as usize].paths.push(path.as_os_str().as_bytes().into());
        Ok(())
    }

    pub fn find(&self, object: ObjectId) -> Option<u32> {
        self.indices.get(&object).copied()
    }

    /// The path of a file in a private directory, if it has exactly one.
    pub fn only_path(&self, object: ObjectId) -> Option<&[u8]> {
        let [path] = &self.files[self.find(object)? as usize].paths[..] else { return None };
        Some(path)
    }

    fn add(&mut self, object: ObjectId, file: StoredFile, source: Source) -> u32 {
        self.files.push(StoredFile { number: self.devices.number_of(object), ..file });
        self.sources.push(source);
        *self.indices.entry(object).or_insert(self.files.len() as u32 - 1)
    }

    fn add_file(&mut self, file: StoredFile, path: &Path, metadata: &Metadata) -> u32 {
        let size = if metadata.is_file() { metadata.len() } else { 0 };
        let file =
            StoredFile { mode: metadata.mode() & 0o7777, size, modified_ns: modified_ns(metadata), ..file };
        self.add(object_of(metadata), file, Source::Path(path.into()))
    }

    /// Adds a regular file without a name, which the link `path` in procfs leads to.
    pub fn add_removed(&mut self, path: &Path) -> Result<u32, Error> {
        let file = File::open(path).context("open a removed file")?;
        let seals = fs::fcntl_get_seals(&file).unwrap_or(SealFlags::SEAL);
        if seals.intersects(SealFlags::WRITE | SealFlags::FUTURE_WRITE) {
            return Err(Error::refused("shared memory that is sealed against writes"));
        }
        let stored = StoredFile { seals: seals.bits(), ..StoredFile::default() };
        Ok(self.add_file(stored, path, &file.metadata().context("inspect a removed file")?))
    }

    /// Adds the file of a mapping, which has no name unless it is known already. All descriptors must have been seen.
    pub fn add_mapped(&mut self, process: Process, area: &MemoryArea) -> Result<u32, Error> {
        let link = mapped_file(process, area);
        let index = match self.find(area.object()) {
            Some(index) => index,
            None if area.is_shared() && link.metadata().is_ok() => self.add_removed(&link)?,
            None => {
                let file = StoredFile { mode: 0o600, ..StoredFile::default() };
                self.add(area.object(), file, Source::Mappings(Vec::new()))
            }
        };
        if let Source::Mappings(parts) = &mut self.sources[index as usize] {
            let (offset, file) = (area.mapping().offset, &mut self.files[index as usize]);
            parts.push((process, area.range, offset));
            file.size = file.size.max(offset + area.range.len());
        }
        Ok(index)
    }

    /// Reads no file through the `private` pages of a process, which it has changed.
    pub fn leave_out(&mut self, process: Process, private: &[Range]) {
        for source in &mut self.sources {
            let Source::Mappings(parts) = source else { continue };
            for (owner, range, offset) in std::mem::take(parts) {
                let kept = ranges::subtract(&[range], if owner.0 == process.0 { private } else { &[] });
                parts.extend(kept.into_iter().map(|part| (owner, part, offset + part.start - range.start)));
            }
        }
    }

    /// Reads the originals of the pages that a process has changed through aliases, where their file cannot be opened.
    pub fn add_originals(&mut self, tracee: &mut Tracee, areas: &[MemoryArea]) -> Result<(), Error> {
        let is_closed = |index: u32| matches!(self.sources[index as usize], Source::Mappings(_));
        let is_changed =
            |area: &&MemoryArea| area.hides_originals() && self.find(area.object()).is_some_and(is_closed);
        let changed = Vec::from_iter(areas.iter().filter(is_changed));
        let aliases = tracee.add_aliases(&changed)?;
        for (area, range) in changed.into_iter().zip(aliases) {
            self.add_mapped(tracee.process, &area.alias_at(range))?;
        }
        Ok(())
    }

    /// Assigns the files' keys, and passes their content to `write` in runs of at most `bytes_max`. Holes are left out.
    pub fn copy(
        &mut self,
        bytes_max: u64,
        mut write: impl FnMut(u64, &[u8]) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let (mut base, mut buffer) = (0, vec![0; bytes_max as usize]);
        for (file, source) in self.files.iter_mut().zip(&self.sources) {
            file.base = base;
            base += file.size.next_multiple_of(PAGE);
            if super::manifest::split_key(base).0.is_some() {
                return Err(Error::refused("its temporary files and shared memory are larger than 128 TiB"));
            }
            match source {
                Source::Path(_) if file.size == 0 => {}
                Source::Path(path) => {
                    let reading = format!("read {}", path.display());
                    let opened = File::open(path).context(&reading)?;
                    for run in ranges::batches(&data_of(Some(&opened), file.size), bytes_max, 1).concat() {
                        let content = &mut buffer[..run.len() as usize];
                        let (data, rest) =
                            content.split_at_mut((run.end.min(file.size) - run.start) as usize);
                        opened.read_exact_at(data, run.start).context(&reading)?;
                        rest.fill(0);
                        write(file.base + run.start, content)?;
                    }
                }
                Source::Mappings(parts) => {
                    let mut done = Vec::new();
                    // The file ends where its mappings can no longer be read.
                    file.size = 0;
                    for (process, range, offset) in parts {
                        let memory = File::open(process.path("mem")).context("open the process's memory")?;
                        let span = [Range { start: *offset, end: offset + range.len() }];
                        for run in ranges::batches(&ranges::subtract(&span, &done), bytes_max, 1).concat() {
                            let address = range.start + run.start - offset;
                            // The read ends early, or fails, at pages beyond the end of the file.
                            let length =
                                memory.read_at(&mut buffer[..run.len() as usize], address).unwrap_or(0);
                            if length < run.len() as usize && memory.read_at(&mut [0], range.end - 1).is_ok()
                            {
                                return Err(Error::refused("a page of a mapped file cannot be read"));
                            }
                            if length > 0 {
                                file.size = file.size.max(run.start + length as u64);
                            }
                            if buffer[..length].chunks(PAGE as usize).any(|page| page != [0; PAGE as usize]) {
                                write(file.base + run.start, &buffer[..length])?;
                            }
                        }
                        done = ranges::union(&done, &span);
                    }
                }
            }
        }
        Ok(())
    }
}

/// The stored files of a container that is being restored.
pub struct RestoredFiles<'a> {
    files: &'a [StoredFile],
    /// By index, those without a name.
    nameless: HashMap<usize, OwnedFd>,
}

impl RestoredFiles<'_> {
    /// Creates the files with their sizes. They stay accessible until [`RestoredFiles::finish`].
    pub fn create(files: &[StoredFile]) -> Result<RestoredFiles<'_>, Error> {
        let mut nameless = identities::restore(files, StoredFile::create_at)?;
        for (index, file) in files.iter().enumerate().filter(|(_, file)| file.number.is_none()) {
            let made = fs::memfd_create("restored", MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING);
            let made = made.context("restore shared memory")?;
            fs::ftruncate(&made, file.size).context("restore shared memory")?;
            fs::fcntl_add_seals(&made, SealFlags::from_bits_retain(file.seals))
                .context("restore shared memory")?;
            nameless.insert(index, made);
        }
        // A later link may be in a directory that follows the first.
        for file in files {
            for path in file.paths.iter().skip(1) {
                std::fs::hard_link(as_path(&file.paths[0]), as_path(path))
                    .context(format!("restore {}", shown(path)))?;
            }
        }
        Ok(RestoredFiles { files, nameless })
    }

    pub fn open(&self, index: usize, flags: OFlags) -> Result<OwnedFd, Error> {
        let flags = if flags.contains(OFlags::TMPFILE) { flags - OFlags::TMPFILE } else { flags };
        match self.files.get(index).ok_or_else(malformed)?.paths.first() {
            Some(path) => fs::open(as_path(path), flags | OFlags::CLOEXEC, Mode::empty()),
            None => reopen(&self.nameless[&index], flags),
        }
        .context("open a temporary file")
    }

    /// Writes a run of pages, which are all of one file.
    pub fn fill(&self, key: u64, content: &[u8]) -> Result<(), Error> {
        let index =
            self.files.partition_point(|file| file.base <= key).checked_sub(1).ok_or_else(malformed)?;
        let offset = key.checked_sub(self.files[index].base).ok_or_else(malformed)?;
        let length = self.files[index].size.saturating_sub(offset).min(content.len() as u64);
        let file = File::from(self.open(index, OFlags::WRONLY)?);
        file.write_all_at(&content[..length as usize], offset).context("restore a temporary file")
    }

    /// Sets the owners, attributes, times and modes, of entries before their directories.
    pub fn finish(&self) -> Result<(), Error> {
        for (file, path) in self.files.iter().rev().filter_map(|file| Some((file, file.paths.first()?))) {
            let time = Timespec {
                tv_sec: file.modified_ns.div_euclid(SECOND),
                tv_nsec: file.modified_ns.rem_euclid(SECOND) as _,
            };
            let (times, what) = (
                Timestamps { last_access: time, last_modification: time },
                format!("restore {}", shown(path)),
            );
            if file.uid.or(file.gid).is_some() {
                std::os::unix::fs::lchown(as_path(path), file.uid, file.gid).context(&what)?;
            }
            for Attribute { name, value } in &file.attributes {
                fs::lsetxattr(as_path(path), &name[..], value, fs::XattrFlags::empty()).context(&what)?;
            }
            fs::utimensat(CWD, as_path(path), &times, AtFlags::SYMLINK_NOFOLLOW).context(&what)?;
            if file.kind() != StoredKind::Link {
                fs::chmod(as_path(path), Mode::from_raw_mode(file.mode)).context(&what)?;
            }
        }
        Ok(())
    }
}

impl StoredFile {
    fn create_at(&self, path: &Path) -> io::Result<()> {
        match self.kind() {
            StoredKind::Directory => std::fs::create_dir(path),
            StoredKind::Link => std::os::unix::fs::symlink(as_path(&self.target), path),
            StoredKind::Fifo => Ok(fs::mknodat(CWD, path, FileType::Fifo, Mode::RUSR | Mode::WUSR, 0)?),
            StoredKind::Socket => Ok(fs::mknodat(CWD, path, FileType::Socket, Mode::RUSR | Mode::WUSR, 0)?),
            StoredKind::Regular => File::create_new(path)?.set_len(self.size),
        }
    }
}
