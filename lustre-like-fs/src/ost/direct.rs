//! Direct I/O, which passes the page cache by. The kernel keeps it coherent with cached I/O, since an object's lock
//! lets no write run beside another transfer. A direct write is no more durable than a cached one: it needs the same
//! sync.

use super::volume::{SharedFile, StoredFile};
use crate::model::BLOCK;
use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;
use std::fs::{self, File};
use std::os::fd::AsRawFd;
use std::path::Path;
use std::sync::Arc;

/// What most disks ask of the address of a buffer. The others refuse, and get a cached transfer.
const MEMORY_ALIGNMENT: u64 = 512;

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Caching {
    Keep,
    Bypass,
}

impl Caching {
    pub fn if_aligned(self, offset: u64, bytes: &[u8]) -> Caching {
        if is_aligned(offset, bytes) { self } else { Caching::Keep }
    }
}

/// Whether a disk can transfer the whole blocks of these bytes, which belong at `offset`, from where they lie.
pub fn is_aligned(offset: u64, bytes: &[u8]) -> bool {
    bytes.as_ptr().addr() as u64 % MEMORY_ALIGNMENT == offset % MEMORY_ALIGNMENT
}

/// Whether a store gains by direct I/O. A rotating disk needs the kernel's sorting and read-ahead, and other
/// filesystems than these two have caches or checksums of their own.
pub fn suits(directory: &Path) -> bool {
    let (Ok(filesystem), Ok(stat)) = (rustix::fs::statfs(directory), rustix::fs::stat(directory)) else {
        return false;
    };
    let device =
        format!("/sys/dev/block/{}:{}", rustix::fs::major(stat.st_dev), rustix::fs::minor(stat.st_dev));
    [libc::EXT4_SUPER_MAGIC, libc::XFS_SUPER_MAGIC].contains(&filesystem.f_type)
        && is_solid(Path::new(&device))
}

fn is_solid(device: &Path) -> bool {
    let disk = if device.join("partition").exists() { device.join("..") } else { device.into() };
    // A virtio disk always claims to rotate, and a loop device has the cache of its file.
    disk.join("loop").exists()
        || fs::read_link(disk.join("device/driver")).is_ok_and(|driver| driver.ends_with("virtio_blk"))
        || fs::read(disk.join("queue/rotational")).is_ok_and(|flag| flag.starts_with(b"0"))
}

/// Opens the file once more, for one transfer. That takes no disk access, and spares each open object a descriptor.
pub fn reopen(file: &dyn StoredFile, access: OFlags) -> Option<SharedFile> {
    let path = format!("/proc/self/fd/{}", file.descriptor()?.as_raw_fd());
    let opened = rustix::fs::open(path, access | OFlags::DIRECT | OFlags::CLOEXEC, Mode::empty());
    Some(Arc::new(File::from(opened.ok()?)))
}

/// As [`StoredFile::write_fully`]. Only partial blocks at the ends go through the page cache. Blocks.
pub fn write(file: &dyn StoredFile, offset: u64, bytes: &[u8]) -> Result<(), Errno> {
    let (head, rest) = bytes.split_at(bytes.len().min((offset.wrapping_neg() % BLOCK) as usize));
    let (blocks, tail) = rest.split_at(rest.len() - rest.len() % BLOCK as usize);
    let start = offset + head.len() as u64;
    file.write_fully(offset, head)?;
    match reopen(file, OFlags::WRONLY).map(|direct| direct.write_fully(start, blocks)) {
        None | Some(Err(Errno::INVAL)) => file.write_fully(start, blocks)?,
        Some(result) => result?,
    }
    file.write_fully(start + blocks.len() as u64, tail)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn direct_writes_are_coherent_with_cached_transfers_however_they_are_aligned() {
        let (file, mut random) = (tempfile::tempfile().unwrap(), base::Prng::new(1));
        let (mut model, mut read) = (vec![0; 100_000], vec![0; 100_000]);
        for round in 1..60 {
            let [offset, length] = [0, 1].map(|_| random.below(50_000) as usize);
            let memory = vec![round; length + BLOCK as usize];
            let start = (0..).find(|at| round % 4 == 0 || is_aligned(offset as u64, &memory[*at..])).unwrap();
            match round % 3 {
                0 => file.write_fully(offset as u64, &memory[..length]).unwrap(),
                _ => write(&file, offset as u64, &memory[start..start + length]).unwrap(),
            }
            model[offset..offset + length].fill(round);
            file.read_fully(0, &mut read).unwrap();
            assert!(read == model, "round {round}");
        }
    }

    #[test]
    fn a_partition_is_judged_by_its_disk() {
        let disk = tempfile::tempdir().unwrap();
        let put = |name: &str, text| {
            fs::create_dir_all(disk.path().join(name).parent().unwrap()).unwrap();
            fs::write(disk.path().join(name), text).unwrap();
            [is_solid(disk.path()), is_solid(&disk.path().join("p1"))]
        };
        assert_eq!(put("p1/partition", "1\n"), [false; 2]);
        assert_eq!(put("queue/rotational", "1\n"), [false; 2]);
        assert_eq!(put("queue/rotational", "0\n"), [true; 2]);
    }
}
