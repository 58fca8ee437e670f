//! Chooses the node-local directories that a process keeps seeing after a move.

use super::forwarder::Forwarder;
use crate::image::files::{as_path, as_user};
use crate::image::process::{Process, shown};
use crate::image::{Error, ErrorContext};
use crate::procfs::MountTable;
use crate::wire::Credentials;
use crate::wire::loans::{Action, LoanKind, ObjectId, Order};
use crate::wire::migration::LentDirectory;
use rustix::fs::{Access, AtFlags, CWD, Mode, OFlags, ResolveFlags, StatxAttributes, StatxFlags};
use sha2::{Digest, Sha256};
use std::collections::BTreeSet;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

const SCRATCH: [&str; 3] = ["/tmp", "/var/tmp", "/dev/shm"];
/// The target needs its own instance of these directories, and of everything in these trees.
const SYSTEM_DIRECTORIES: [&str; 13] = [
    "/",
    "/bin",
    "/etc",
    "/lib",
    "/lib64",
    "/run",
    "/sbin",
    "/usr",
    "/usr/bin",
    "/usr/lib",
    "/usr/lib64",
    "/usr/sbin",
    "/var",
];
const SYSTEM_TREES: [&str; 4] = ["/dev", "/proc", "/run/ssi", "/sys"];
/// These trees hold a node's software and state, of which the target has its own.
const INSTALLED_TREES: [&str; 16] = [
    "/bin",
    "/boot",
    "/dev",
    "/efi",
    "/etc",
    "/lib",
    "/lib32",
    "/lib64",
    "/lost+found",
    "/nix",
    "/opt",
    "/run",
    "/sbin",
    "/snap",
    "/usr",
    "/var",
];
/// Sites also put scratch space in these, such as /var/scratch.
const MIXED_DIRECTORIES: [&str; 3] = ["/opt", "/usr/local", "/var"];
const DIRECTORIES_MAX: usize = 32;

impl LentDirectory {
    /// Identifies the mounts below it that no other loan covers. Nodes of one machine can share a directory and differ in these.
    pub(crate) fn digest_mounts(&self, mounts: &MountTable, all: &[LentDirectory]) -> Vec<u8> {
        let below = mounts.0.iter().filter(|mount| {
            mount.point != as_path(&self.path)
                && innermost(all, &mount.point).is_some_and(|lent| lent.path == self.path)
        });
        let below: BTreeSet<_> =
            below.map(|mount| (&mount.point, if mount.is_global { 0 } else { mount.device })).collect();
        let mut hash = Sha256::new();
        for (point, device) in below {
            hash.update([point.as_os_str().as_bytes(), &[0], &device.to_le_bytes()].concat());
        }
        hash.finalize().to_vec()
    }
}

fn innermost<'a>(all: &'a [LentDirectory], path: &Path) -> Option<&'a LentDirectory> {
    all.iter().rfind(|lent| path.starts_with(as_path(&lent.path)))
}

pub fn is_of_system(path: &Path) -> bool {
    SYSTEM_DIRECTORIES.iter().any(|own| path == Path::new(own))
        || SYSTEM_TREES.iter().any(|tree| path.starts_with(tree)) && !path.starts_with("/dev/shm")
}

/// Follows no link, since the user may have put one in the path meanwhile.
pub fn open(path: &Path, user: &Credentials) -> rustix::io::Result<OwnedFd> {
    let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
    as_user(user, || rustix::fs::openat2(CWD, path, flags, Mode::empty(), ResolveFlags::NO_SYMLINKS))
}

#[derive(Debug, Default)]
pub struct Directories {
    /// Parents first.
    pub lent: Vec<LentDirectory>,
    /// Those that have ended with their host, and their device numbers.
    pub lost: Vec<(PathBuf, u64)>,
}

impl Directories {
    /// Finds the directories that the process has borrowed, and lends those of this node.
    pub fn collect(
        process: Process,
        user: &Credentials,
        forwarder: &Forwarder,
    ) -> Result<Directories, Error> {
        let (mounts, mut all) = (MountTable::parse(&process.read("mountinfo")?), Directories::default());
        for mount in mounts.0.iter().filter(|mount| mount.is_borrowed) {
            let (path, object) = (mount.point.as_os_str().as_bytes().to_vec(), ObjectId::mount(mount.device));
            match (forwarder.find(object)?, forwarder.call(&Order::for_object(object, Action::Probe), &[])) {
                (Some(loan), Ok(_)) => all.lent.push(LentDirectory {
                    path,
                    loan,
                    device: mount.device,
                    ..LentDirectory::default()
                }),
                (_, Err(error)) if error.raw_os_error() != Some(libc::EHOSTDOWN) => {
                    return Err(error).context(format!("reach {}", shown(&path)));
                }
                _ => all.lost.push((mount.point.clone(), mount.device)),
            }
        }
        let used = used_directories(process, &mounts, user)?;
        // A process that has borrowed directories already has those of its home, and must not come to depend on a node
        // that it only passes through.
        let is_first_move = all.lent.is_empty() && all.lost.is_empty();
        let disks = if is_first_move { data_directories(&mounts, user) } else { BTreeSet::new() };
        let mut own = all.uncovered(&used | &disks, &mounts)?;
        let room = DIRECTORIES_MAX - all.lent.len() - own.len();
        own.extend(storage_below(&own, &mounts, user).into_iter().take(room));
        for path in &own {
            let bytes = path.as_os_str().as_bytes();
            let loan = (|| forwarder.lend(LoanKind::Directory, &open(path, user)?, user))();
            let loan = loan.context(format!("keep {} within its reach", shown(bytes)))?;
            all.lent.push(LentDirectory {
                path: bytes.to_vec(),
                device: loan.object.device,
                loan,
                mounts: Vec::new(),
                is_optional: !used.iter().any(|used| used.starts_with(path) || path.starts_with(used)),
            });
        }
        all.lent.sort_by(|one, other| one.path.cmp(&other.path));
        let lent = all.lent.clone();
        for directory in all.lent.iter_mut().filter(|lent| own.iter().any(|path| path == as_path(&lent.path)))
        {
            directory.mounts = directory.digest_mounts(&mounts, &lent);
        }
        Ok(all)
    }

    /// The directories of this node that the process needs, and that are not lent yet.
    pub fn missing(&self, process: Process, user: &Credentials) -> Result<Vec<PathBuf>, Error> {
        let mounts = MountTable::parse(&process.read("mountinfo")?);
        self.uncovered(used_directories(process, &mounts, user)?, &mounts)
    }

    /// The directories that must be lent, in addition, for the process to see all of `wanted`.
    fn uncovered(&self, wanted: BTreeSet<PathBuf>, mounts: &MountTable) -> Result<Vec<PathBuf>, Error> {
        let mut missing: Vec<PathBuf> = Vec::new();
        for path in wanted {
            let known =
                self.lent.iter().map(|lent| as_path(&lent.path)).chain(missing.iter().map(PathBuf::as_path));
            match known.filter(|above| path.starts_with(above)).max() {
                None => missing.push(path),
                Some(above) if mounts.at(above) == mounts.at(&path) => {}
                // A loan ends at the next mount point.
                Some(_) => missing.extend(mounts.at(&path).map(|mount| mount.point.clone())),
            }
        }
        if self.lent.len() + missing.len() > DIRECTORIES_MAX {
            return Err(Error::refused(format!(
                "it can write in more than {DIRECTORIES_MAX} node-local directories"
            )));
        }
        Ok(missing)
    }

    /// The innermost lent directory that has `path`.
    pub fn around(&self, path: &[u8]) -> Option<&LentDirectory> {
        innermost(&self.lent, as_path(path))
    }
}

fn is_local(mounts: &MountTable, path: &Path) -> bool {
    mounts.at(path).is_some_and(|mount| !mount.is_borrowed && !mount.is_global)
}

fn may(path: &Path, access: Access) -> bool {
    rustix::fs::accessat(CWD, path, access, AtFlags::EACCESS).is_ok()
}

/// The directories of this node in which the process writes, or is likely to.
fn used_directories(
    process: Process,
    mounts: &MountTable,
    user: &Credentials,
) -> Result<BTreeSet<PathBuf>, Error> {
    let is_local = |path: &PathBuf| is_local(mounts, path);
    let variables = ["HOME", "TMPDIR"].into_iter().filter_map(|name| process.variable(name));
    let named: Vec<Vec<u8>> = variables.chain(SCRATCH.map(Vec::from)).collect();
    let working = process.link("cwd")?;
    let parents = written_directories(process)?;
    Ok(as_user(user, || {
        let named = named.iter().map(|path| as_path(path).to_owned()).filter(is_local);
        let named =
            named.filter_map(|path| path.canonicalize().ok()).filter(|path| may(path, Access::WRITE_OK));
        // Relative paths may lead upwards.
        let above = as_path(&working).ancestors().map(Path::to_owned);
        let above = above.take_while(|path| is_local(path) && may(path, Access::WRITE_OK));
        let all = named.chain(above).chain(parents).filter(|path| is_local(path) && !is_of_system(path));
        all.filter(|path| path.is_dir() && may(path, Access::EXEC_OK)).collect()
    }))
}

/// The outermost directories of this node in which the user could keep data. Nothing shows which of them a process will
/// open later, so it keeps them all. In a node view, each top-level directory is a mount.
fn data_directories(mounts: &MountTable, user: &Credentials) -> BTreeSet<PathBuf> {
    let is_on_disk = |path: &PathBuf| mounts.at(path).is_some_and(|top| top.is_storage && !top.is_read_only);
    let is_installed =
        |path: &PathBuf| is_of_system(path) || INSTALLED_TREES.iter().any(|tree| path.starts_with(tree));
    let has_room = |path: &PathBuf| {
        let is_empty = || path.read_dir().is_ok_and(|mut entries| entries.next().is_none());
        may(path, Access::WRITE_OK) || !is_empty()
    };
    // Root may write anywhere, so for root only a directory that is open to all counts as scratch space.
    let is_scratch = |path: &PathBuf| match user.uid {
        0 => path.metadata().is_ok_and(|found| found.mode() & libc::S_IWOTH != 0),
        _ => may(path, Access::WRITE_OK),
    };
    let all: BTreeSet<PathBuf> = as_user(user, || {
        let points = mounts.0.iter().map(|mount| mount.point.clone());
        let disks = points.filter(|point| !is_installed(point)).filter(is_on_disk).filter(has_room);
        let mixed = MIXED_DIRECTORIES.map(PathBuf::from).into_iter().filter(is_on_disk).flat_map(|parent| {
            let entries = parent.read_dir().into_iter().flatten().flatten();
            entries.map(|entry| entry.path()).chain([parent])
        });
        let scratch = mixed.filter(|path| !is_of_system(path)).filter(is_on_disk).filter(is_scratch);
        disks.chain(scratch).filter(|path| may(path, Access::EXEC_OK)).collect()
    });
    let is_outermost = |path: &&PathBuf| !path.ancestors().skip(1).any(|above| all.contains(above));
    all.iter().filter(is_outermost).filter(|path| open(path, user).is_ok()).cloned().collect()
}

/// The local filesystems that are mounted below `directories`, where the user can reach them.
fn storage_below(directories: &[PathBuf], mounts: &MountTable, user: &Credentials) -> BTreeSet<PathBuf> {
    let is_below = |point: &PathBuf| {
        !directories.contains(point) && directories.iter().any(|above| point.starts_with(above))
    };
    let is_visible = |point: &PathBuf| {
        let stat = open(point, user)
            .and_then(|root| rustix::fs::statx(root, c"", AtFlags::EMPTY_PATH, StatxFlags::empty()));
        stat.is_ok_and(|stat| stat.stx_attributes.contains(StatxAttributes::MOUNT_ROOT))
    };
    let points = mounts.0.iter().map(|mount| mount.point.clone()).filter(is_below);
    points.filter(|point| mounts.at(point).is_some_and(|top| top.is_storage)).filter(is_visible).collect()
}

/// The directories of the files that are open for writing, which the process may rename or open again.
fn written_directories(process: Process) -> Result<Vec<PathBuf>, Error> {
    let directory = |number: u32| {
        let link = process.path(&format!("fd/{number}"));
        link.symlink_metadata().ok().filter(|link| link.mode() & libc::S_IWUSR != 0)?;
        link.metadata().ok().filter(|file| file.is_file() && file.nlink() > 0)?;
        link.read_link().ok()?.parent().map(Path::to_owned)
    };
    Ok(process.list("fd")?.into_iter().filter_map(directory).collect())
}
