//! An entry's mount point in this node's view.
//!
//! Invariant: while an entry is not mounted, a [cover](pm::cover) keeps programs from the directory
//! underneath. The mount is put on top of the cover, so that there is no moment without either.

use super::{Daemon, storage};
use crate::error::Error;
use crate::record::{Definition, Entry, Kind, Stored};
use forwarder::TreeId;
use prost::Message;
use rustix::io::Errno;
use rustix::mount::{MountPropagationFlags, UnmountFlags};
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};
use tokio::sync::Semaphore;
use tokio::time::timeout;

/// In the view, so that the notes end with its mounts.
const NOTES: &str = "/run/ssi/mounts";
/// mount(8) works below this directory, because some of its helpers list their mount point.
const STAGING: &str = "/run/ssi/mounting";
const RESERVED: [&str; 5] = ["/proc", "/sys", "/dev", "/run/ssi", "/cluster"];
/// The cover's source in the mount table.
const COVER: &str = "ssi-not-mounted";
/// A source that does not answer in this time is looked at again in the next round.
const SOURCE_TIMEOUT: Duration = Duration::from_secs(2);

/// What the next daemon needs to undo an entry. It is written before anything is mounted.
#[derive(Clone, PartialEq, Message)]
pub struct MountNote {
    #[prost(uint64, tag = "1")]
    id: u64,
    #[prost(message, required, tag = "2")]
    pub definition: Definition,
    /// The mounts that were at the path before, such as the host's /mnt.
    #[prost(uint32, tag = "3")]
    covered: u32,
    /// How many of the path's directories did not exist.
    #[prost(uint32, tag = "4")]
    missing: u32,
    /// The first of our mounts at the path, if there is one, is the cover.
    #[prost(bool, tag = "5")]
    has_cover: bool,
}

/// The types of the mounts at `path`, from the bottom.
fn mounts_at(daemon: &Daemon, path: &str) -> io::Result<Vec<String>> {
    let mounts = daemon.config.view.mounts()?.into_iter();
    Ok(mounts.filter(|mount| mount.point == Path::new(path)).map(|mount| mount.kind).collect())
}

impl MountNote {
    pub fn id(&self) -> TreeId {
        TreeId(self.id)
    }

    fn file(&self, daemon: &Daemon) -> PathBuf {
        daemon.config.view.path(NOTES).join(self.id.to_string())
    }

    pub fn all(daemon: &Daemon) -> Vec<MountNote> {
        let files = fs::read_dir(daemon.config.view.path(NOTES)).into_iter().flatten().flatten();
        let notes = files.filter_map(|file| MountNote::decode(&*fs::read(file.path()).ok()?).ok());
        notes.filter(|note| note.id != 0).collect()
    }

    pub async fn create(daemon: &Daemon, stored: &Stored) -> Result<MountNote, Error> {
        // Options may hold a password.
        let definition = Definition { options: String::new(), ..stored.entry.definition.clone() };
        let (view, path) = (daemon.config.view, PathBuf::from(&definition.path));
        let missing =
            view.enter(move || Ok(path.ancestors().take_while(|each| !each.exists()).count() as u32)).await?;
        let covered = mounts_at(daemon, &definition.path)?.len() as u32;
        let note = MountNote { id: stored.id.0, definition, covered, missing, has_cover: false };
        fs::create_dir_all(view.path(NOTES))?;
        fs::write(note.file(daemon), note.encode_to_vec())?;
        Ok(note)
    }

    /// Also removes the directories that were made for the mount, if they are empty.
    pub async fn remove(self, daemon: &Daemon) -> io::Result<()> {
        fs::remove_file(self.file(daemon))?;
        let made = move || {
            Path::new(&self.definition.path)
                .ancestors()
                .take(self.missing as usize)
                .try_for_each(fs::remove_dir)
        };
        let _ = daemon.config.view.edit(made).await;
        Ok(())
    }

    /// The types of the mounts that were made at the path since the note, from the bottom.
    fn layers(&self, daemon: &Daemon) -> io::Result<Vec<String>> {
        Ok(mounts_at(daemon, &self.definition.path)?.into_iter().skip(self.covered as usize).collect())
    }

    fn is_mounted(&self, daemon: &Daemon) -> io::Result<bool> {
        let layers = self.layers(daemon)?;
        Ok(match self.definition.kind() {
            Kind::Mount => layers.len() > usize::from(self.has_cover),
            _ => layers.iter().any(|kind| kind == forwarder::MOUNT_TYPE),
        })
    }

    /// Whether it is a bind mount of a directory that has been removed, which lists as empty.
    async fn has_lost_source(&self, daemon: &Daemon) -> io::Result<bool> {
        /// While the shared filesystem hangs, only one thread waits for it.
        static ASKING: Semaphore = Semaphore::const_new(1);
        let path = PathBuf::from(&self.definition.path);
        if self.definition.filesystem != "bind" || !self.is_mounted(daemon)? {
            return Ok(false);
        }
        let top = daemon.config.view.mounts()?.into_iter().rfind(|mount| mount.point == path);
        let is_deleted = top.is_some_and(|mount| mount.root.ends_with("//deleted"));
        if is_deleted || !Path::new(&self.definition.source).starts_with(&daemon.config.shared) {
            return Ok(is_deleted);
        }
        // The kernel does not know what another node has removed.
        let ask = async {
            let asking = ASKING.acquire().await;
            let look = move || {
                let _asking = asking;
                Ok(rustix::fs::stat(&path).map(|stat| stat.st_nlink))
            };
            daemon.config.view.enter(look).await
        };
        let links = timeout(SOURCE_TIMEOUT, ask).await;
        Ok(matches!(links, Ok(Ok(Ok(0) | Err(Errno::NOENT | Errno::STALE)))))
    }

    fn is_covered(&self, daemon: &Daemon) -> io::Result<bool> {
        Ok(self.has_cover && !self.layers(daemon)?.is_empty())
    }

    /// Mounts the cover, unless the path has one of our mounts.
    pub async fn cover(&mut self, daemon: &Daemon) -> Result<(), Error> {
        if !self.layers(daemon)?.is_empty() {
            return Ok(());
        }
        let (view, text) = (daemon.config.view, self.definition.path.clone());
        check_unreserved(daemon, &text)?;
        self.has_cover = true;
        fs::write(self.file(daemon), self.encode_to_vec())?;
        let path = PathBuf::from(&text);
        // The mount table would show the cover at another path, where it would never be found and removed.
        let create = move || match path.ancestors().any(Path::is_symlink) {
            true => Ok(None),
            false => fs::create_dir_all(&path).map(|()| Some(path)),
        };
        let path = view.edit(create).await.map_err(Error::at(&text))?;
        let path = path.ok_or_else(|| Error::PathInUse(text.clone(), "it leads through a symbolic link"))?;
        view.cover(path, COVER).await.map_err(Error::at(&text))
    }

    fn staging(&self) -> String {
        format!("{STAGING}/{}", self.id)
    }

    /// Also removes what an interrupted attempt has mounted there.
    async fn clear_staging(&self, daemon: &Daemon) -> io::Result<()> {
        let (view, staging) = (daemon.config.view, self.staging());
        while !mounts_at(daemon, &staging)?.is_empty() {
            view.unmount(staging.as_ref()).await?;
        }
        let _ = fs::remove_dir(view.path(&staging));
        Ok(())
    }
}

/// Refuses a filesystem for one machine's disk. Even a read-only mount of one may replay its journal.
fn check_shareable(Definition { filesystem, source, .. }: &Definition) -> Result<(), Error> {
    const SHAREABLE: [&str; 5] = ["gfs2", "ocfs2", "squashfs", "erofs", "iso9660"];
    /// These may be modules that are not loaded yet.
    const ON_DISK: [&str; 9] = ["auto", "ext2", "ext3", "ext4", "xfs", "btrfs", "vfat", "exfat", "f2fs"];
    let loaded = fs::read_to_string("/proc/filesystems")?;
    let needs_disk =
        |kind| ON_DISK.contains(&kind) || loaded.lines().any(|line| line.strip_prefix('\t') == Some(kind));
    // With "noTYPE", mount(8) tries all other types.
    let is_disk = filesystem.starts_with("no")
        || filesystem.split(',').any(needs_disk)
        || (source.starts_with("/dev/") && fs::metadata(source).is_ok_and(|found| !found.is_dir()));
    if is_disk && !SHAREABLE.contains(&filesystem.as_str()) {
        Err(Error::SingleHost(filesystem.clone()))
    } else {
        Ok(())
    }
}

fn check_unreserved(daemon: &Daemon, path: &str) -> Result<(), Error> {
    let mut reserved = RESERVED.iter().map(Path::new).chain([&*daemon.config.shared]);
    if reserved.any(|own| crate::paths::overlap(own, path)) {
        Err(Error::Reserved(path.into()))
    } else {
        Ok(())
    }
}

/// Fails if a mount at the entry's path would hide something, other than the exported directory itself.
pub async fn check(daemon: &Daemon, entry: &Entry) -> Result<(), Error> {
    check_below(daemon, entry, false).await
}

/// As [`check`], for a path that may have the cover.
async fn check_below(daemon: &Daemon, entry: &Entry, is_covered: bool) -> Result<(), Error> {
    let (text, identity) = (&entry.definition.path, entry.identity.clone());
    let path = PathBuf::from(text);
    check_unreserved(daemon, text)?;
    if entry.definition.kind() == Kind::Mount {
        check_shareable(&entry.definition)?;
    }
    let is_source = entry.definition.kind() == Kind::Directory && entry.definition.directory == *text;
    let is_owner = entry.owner.node == daemon.context.node.0;
    let objection = move || {
        if is_covered {
            // This thread has a copy of the view's mounts, from which no unmount may propagate.
            rustix::mount::mount_change("/", MountPropagationFlags::PRIVATE | MountPropagationFlags::REC)?;
            rustix::mount::unmount(&path, UnmountFlags::DETACH | UnmountFlags::NOFOLLOW)?;
        }
        if path.ancestors().any(Path::is_symlink) {
            return Ok(Some("it leads through a symbolic link"));
        }
        match fs::read_dir(&path).map(|mut entries| entries.next().is_none()) {
            // The nodes of a local cluster all see the owner's directory.
            Ok(false)
                if is_source
                    && (is_owner || storage::identify_directory(fs::File::open(&path)?)? == identity) =>
            {
                Ok(None)
            }
            Ok(is_empty) => Ok((!is_empty).then_some("it is not empty")),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) if error.kind() == io::ErrorKind::NotADirectory => Ok(Some("it is not a directory")),
            Err(error) => Err(error),
        }
    };
    let view = daemon.config.view;
    let objection = if is_covered { view.edit(objection).await } else { view.enter(objection).await };
    let objection = objection.map_err(Error::at(text))?;
    objection.map_or(Ok(()), |why| Err(Error::PathInUse(text.clone(), why)))
}

pub async fn mount(daemon: &Daemon, note: &MountNote, entry: &Entry) -> Result<(), Error> {
    let (definition, path) = (entry.definition.clone(), entry.definition.path.clone());
    if note.has_lost_source(daemon).await? {
        daemon.config.view.unmount(path.as_ref()).await.map_err(Error::at(&path))?;
    }
    // A dead mount is covered, not replaced, so that no program reaches the directory underneath meanwhile.
    if !note.is_mounted(daemon)? {
        let is_covered = note.is_covered(daemon)?;
        check_below(daemon, entry, is_covered).await?;
        if !is_covered {
            daemon
                .config
                .view
                .edit(move || fs::create_dir_all(path))
                .await
                .map_err(Error::at(&definition.path))?;
        }
    } else if !is_dead(daemon, note).await? {
        return Ok(());
    }
    if definition.kind() != Kind::Mount {
        let label = definition.label(&daemon.context.view());
        return Ok(daemon.config.forwarder.mount(note.id(), definition.path.as_ref(), &label).await?);
    }
    note.clear_staging(daemon).await?;
    let (view, staging, path) = (daemon.config.view, note.staging(), definition.path.clone());
    fs::create_dir_all(view.path(&staging))?;
    // As a process of the view, like the helpers and FUSE daemons that it starts.
    let (socket, node) = (daemon.config.socket.clone(), daemon.context.node);
    let run = move || {
        let Definition { source, filesystem, options, .. } = &definition;
        let mut command =
            vec![pm::init::startup::MOUNT_PROGRAM, "--no-mtab", "--source", source, "--target", &staging];
        command.extend(if filesystem == "bind" { ["-o", "bind"] } else { ["-t", filesystem] });
        command.extend(["-o", options].into_iter().filter(|_| !options.is_empty()));
        keepalive::task::run(&socket, node, &command, None)
    };
    let mounted = async {
        service::task::spawn_blocking(run).await.map_err(io::Error::other)??;
        let (staging, target) = (note.staging(), path.clone());
        // With `nofail`, mount(8) succeeds without a mount.
        if mounts_at(daemon, &staging)?.is_empty() {
            return Err(Error::at(&path)(io::Error::other("mount(8) has succeeded, but mounted nothing")));
        }
        view.enter(move || Ok(rustix::mount::mount_bind_recursive(staging, target)?))
            .await
            .map_err(Error::at(&path))
    };
    let mounted = mounted.await;
    mounted.and(note.clear_staging(daemon).await.map_err(Error::from))
}

pub async fn unmount(daemon: &Daemon, note: &MountNote) -> Result<(), Error> {
    let path = &note.definition.path;
    while note.is_mounted(daemon)? || note.is_covered(daemon)? {
        daemon.config.view.unmount(path.as_ref()).await.map_err(Error::at(path))?;
    }
    Ok(note.clear_staging(daemon).await?)
}

/// True for an export whose mount, if it has one, was left by an earlier forwarder.
pub async fn is_dead(daemon: &Daemon, note: &MountNote) -> Result<bool, Error> {
    Ok(note.definition.kind() != Kind::Mount
        && !daemon.config.forwarder.inventory().await?.mounted.contains(&note.id))
}
