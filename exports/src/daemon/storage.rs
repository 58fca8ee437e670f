//! Opens an export's directory, volume or device on its owner, and gives it up.

use super::Daemon;
use crate::error::Error;
use crate::record::{Definition, Kind, Stored};
use forwarder::TreeId;
use rustix::fs::{self, Mode, OFlags, ResolveFlags};
use rustix::io::Errno;
use rustix::mount::{self, FsMountFlags, FsOpenFlags, MountAttrFlags, OpenTreeFlags};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::FileTypeExt;
use std::time::{Duration, Instant};
use volume::{Mounter, Owner};

/// Where owners mount volumes. Only root can enter it.
const VOLUMES: &str = "/run/ssi/exported";
const DIRECTORY: OFlags = OFlags::PATH.union(OFlags::DIRECTORY).union(OFlags::CLOEXEC);
const UNMOUNT_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, Errno> + Send + 'static,
) -> io::Result<T> {
    Ok(service::task::spawn_blocking(work).await??)
}

pub fn identify_directory(directory: impl AsFd) -> io::Result<String> {
    let (id, inode) = (fs::fstatvfs(&directory)?.f_fsid, fs::fstat(&directory)?.st_ino);
    Ok(format!("{id:x}:{inode}/{}", lasting_identity(directory)?))
}

/// The part of a directory's identity that outlasts a reboot. It tells a disk from the empty mount point below it.
fn lasting_identity(directory: impl AsFd) -> Result<String, Errno> {
    let kind = fs::fstatfs(&directory)?.f_type;
    let keeps_numbers =
        [libc::EXT4_SUPER_MAGIC, libc::XFS_SUPER_MAGIC, libc::BTRFS_SUPER_MAGIC].contains(&kind);
    Ok(format!("{kind:x}:{}", if keeps_numbers { fs::fstat(directory)?.st_ino } else { 0 }))
}

/// Opens a directory twice: without the mounts below it, and so that its own mount stays busy.
fn open_alone(path: &str) -> Result<(OwnedFd, OwnedFd), Errno> {
    let plain = fs::open(path, DIRECTORY, Mode::empty())?;
    let flags =
        OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC | OpenTreeFlags::AT_EMPTY_PATH;
    // A user namespace may not look below inherited mounts. The forwarder then refuses to cross them.
    let alone =
        mount::open_tree(&plain, "", flags).or_else(|_| rustix::io::fcntl_dupfd_cloexec(&plain, 0))?;
    Ok((alone, plain))
}

/// Looks in the view, and then on the host, whose newer top-level directories the view lacks.
async fn open_directory(daemon: &Daemon, definition: &Definition) -> Result<(OwnedFd, OwnedFd), Error> {
    let (view, text) = (daemon.config.view, &definition.directory);
    let (inside, outside) = (text.clone(), text.clone());
    let open = move || {
        let opened = open_alone(&inside)?;
        let stat = fs::statx(
            &opened.1,
            "",
            fs::AtFlags::EMPTY_PATH | fs::AtFlags::STATX_DONT_SYNC,
            fs::StatxFlags::empty(),
        )?;
        let is_scaffold = fs::makedev(stat.stx_dev_major, stat.stx_dev_minor) == fs::stat("/")?.st_dev;
        Ok((!is_scaffold).then_some((opened, format!("{}:{}", stat.stx_dev_major, stat.stx_dev_minor))))
    };
    if let Ok(Some((opened, device))) = view.enter(open).await {
        let is_refused = |kind: &str| matches!(kind.split('.').next(), Some("fuse" | "proc" | "sysfs"));
        match view.mounts()?.into_iter().find(|mount| mount.device == device && is_refused(&mount.kind)) {
            None => return Ok(opened),
            Some(own)
                if definition.path == *text
                    && own.point.as_os_str() == &**text
                    && own.point != daemon.config.shared => {}
            Some(mount) => return Err(Error::NotLocal(text.clone(), mount.kind)),
        }
    }
    blocking(move || open_alone(&outside)).await.map_err(Error::at(text))
}

/// The type and the UUID of a device's filesystem.
async fn probe(device: &str) -> Result<(String, String), Error> {
    let missing = || Error::NoFilesystem(device.into());
    if !std::fs::metadata(device).map_err(Error::at(device))?.file_type().is_block_device() {
        return Err(missing());
    }
    let mut blkid = tokio::process::Command::new(volume::find_program("blkid").unwrap_or("blkid".into()));
    let output =
        blkid.args(["--probe", "--output", "export", device]).output().await.map_err(Error::at("blkid"))?;
    let text = String::from_utf8_lossy(&output.stdout);
    let value = |label| text.lines().find_map(|line| line.strip_prefix(label)).map(str::to_owned);
    value("TYPE=").zip(value("UUID=")).filter(|_| value("USAGE=filesystem").is_some()).ok_or_else(missing)
}

/// Fails if a device stays mounted on this machine.
pub async fn await_unmounted(definition: &Definition) -> Result<(), Error> {
    let start = Instant::now();
    while definition.kind() == Kind::Device {
        let device = definition.source.clone();
        let claim = move || fs::open(device, OFlags::EXCL | OFlags::CLOEXEC, Mode::empty()).map(drop);
        if !blocking(claim).await.is_err_and(|error| error.kind() == io::ErrorKind::ResourceBusy) {
            break;
        }
        if start.elapsed() > UNMOUNT_TIMEOUT {
            return Err(Error::DeviceBusy(definition.source.clone()));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// Checks that this node could own the export, and returns its storage's identity.
pub async fn identify(daemon: &Daemon, definition: &Definition) -> Result<String, Error> {
    match definition.kind() {
        Kind::Directory => {
            let (root, _) = open_directory(daemon, definition).await?;
            Ok(daemon.config.view.enter(move || identify_directory(root)).await?)
        }
        Kind::Device => Ok(probe(&definition.source).await?.1),
        Kind::Volume | Kind::Mount => Ok(String::new()),
    }
}

/// The mount is in no namespace, and ends with its last descriptor.
async fn mount_device(daemon: &Daemon, device: &str, identity: &str) -> Result<OwnedFd, Error> {
    let ((kind, uuid), source) = (probe(device).await?, device.to_owned());
    if uuid != identity {
        return Err(Error::OtherDevice(source));
    } else if !daemon.context.lease.is_held() {
        return Err(Error::NoLease);
    }
    let mount = move || {
        // Drops the blocks that this machine has cached while another one wrote to the disk.
        fs::fadvise(fs::open(&source, OFlags::CLOEXEC, Mode::empty())?, 0, None, fs::Advice::DontNeed)?;
        let context = mount::fsopen(kind, FsOpenFlags::FSOPEN_CLOEXEC)?;
        mount::fsconfig_set_string(&context, "source", source)?;
        mount::fsconfig_create(&context)?;
        mount::fsmount(&context, FsMountFlags::FSMOUNT_CLOEXEC, MountAttrFlags::MOUNT_ATTR_NODEV)
    };
    blocking(mount).await.map_err(Error::at(&format!("cannot mount {device}")))
}

fn volume_owner(definition: &Definition) -> Owner {
    Owner(format!("export {}", definition.path))
}

async fn mount_volume(daemon: &Daemon, definition: &Definition) -> Result<OwnedFd, Error> {
    let (view, name) = (daemon.config.view, definition.source.parse::<volume::Name>()?);
    let point = format!("{VOLUMES}/{name}");
    let _ = fs::mkdir(view.path(VOLUMES), Mode::RWXU);
    Mounter::new(view.0).mount(&name, point.as_ref(), &volume_owner(definition)).await?;
    Ok(blocking(move || fs::open(view.path(&point), DIRECTORY, Mode::empty())).await?)
}

pub async fn is_served(daemon: &Daemon, id: TreeId) -> Result<bool, Error> {
    Ok(daemon.config.forwarder.inventory().await?.served.contains(&id.0))
}

pub async fn serve(daemon: &Daemon, Stored { id, entry, .. }: &Stored) -> Result<(), Error> {
    let (definition, forwarder) = (&entry.definition, &daemon.config.forwarder);
    if is_served(daemon, *id).await? {
        return Ok(());
    }
    let mount = match definition.kind() {
        Kind::Volume => mount_volume(daemon, definition).await?,
        Kind::Device => mount_device(daemon, &definition.source, &entry.identity).await?,
        Kind::Directory | Kind::Mount => {
            let (root, mount) = open_directory(daemon, definition).await?;
            let (found, root) = blocking(move || Ok((lasting_identity(&root)?, root))).await?;
            if entry.identity.split_once('/').is_some_and(|(_, exported)| exported != found) {
                return Err(Error::OtherDirectory(definition.directory.clone()));
            }
            return Ok(forwarder.serve(*id, root, mount, false).await?);
        }
    };
    let directory = definition.directory.clone();
    let open =
        move || Ok((fs::openat2(&mount, directory, DIRECTORY, Mode::empty(), ResolveFlags::IN_ROOT)?, mount));
    let place = format!("{} inside {}", definition.directory, definition.source);
    let (root, mount) = blocking(open).await.map_err(Error::at(&place))?;
    Ok(forwarder.serve(*id, root, mount, true).await?)
}

/// Does nothing on a node that is not the owner.
pub async fn release(daemon: &Daemon, id: TreeId, definition: &Definition) -> Result<(), Error> {
    if definition.kind() != Kind::Mount {
        daemon.config.forwarder.release(id).await?;
    }
    if definition.kind() == Kind::Volume {
        Mounter::new(daemon.config.view.0).release(&volume_owner(definition)).await?;
    }
    Ok(())
}
