//! Restores a container from its image, in three steps. All containers of the job must finish each before any begins
//! the next.
//!
//! 1. [`RestoredContainer::restore`] rebuilds the sockets, files and processes, and leaves them stopped.
//! 2. [`RestoredContainer::connect`] lets the TCP connections send.
//! 3. [`RestoredContainer::run`] releases the processes. Until then, nothing outside the container has changed.
//!
//! The keeper makes the sockets, which needs CAP_NET_ADMIN. A fork of it, the *restorer*, does the rest without that.

use super::super::format::Reader;
use super::super::{open_files, restart, samples};
use super::identities::PrivateDevices;
use super::manifest::{ContainerManifest, Object, SavedProcess, split_key};
use super::queues::StoredQueue;
use super::staging::{self, Staging};
use super::storage::RestoredFiles;
use super::{ContainerError, endpoints, malformed, namespaces, program, tcp};
use crate::image::files::{FileResolver, as_path, locks, reopen};
use crate::image::memory::rebuild::TracedStub;
use crate::image::process::{Process, shown};
use crate::image::state::restore::{self, OpenedFiles};
use crate::image::state::survey;
use crate::image::{Error, ErrorContext, refuse_if_any};
use crate::sys::clone::{exit_at_once, fork};
use crate::sys::{inject, signal, wait};
use crate::wire::process_image::{DescriptionKind, FileDescription, FileId, Image, LockKind};
use crate::wire::ranges::Range;
use crate::wire::{Credentials, ProcessClocks};
use prost::Message;
use rustix::fs::{OFlags, SeekFrom};
use rustix::process::{PTracer, Resource, Rlimit};
use rustix::thread::CapabilitySet;
use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, PipeWriter, Read, Write};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::path::Path;

const RESTORER_PID: u32 = 2;
/// The restorer's report of success; anything else is the text of an error.
const READY: u8 = 0;
const STARTING: &str = "start the processes";

/// The stopped processes of the caller's container. They are killed if this is dropped.
pub struct RestoredContainer {
    manifest: ContainerManifest,
    sockets: Vec<OwnedFd>,
    /// For each socket, what its peer lacks.
    undelivered: Vec<StoredQueue>,
    reader: Reader,
    link: OwnedFd,
    restorer: UnixStream,
}

impl RestoredContainer {
    /// Fills the caller's new container from the image at `path`. The caller must have one thread.
    ///
    /// # Errors
    /// The image is damaged, or does not suit this node, or one of its files has changed.
    pub fn restore(path: &Path) -> Result<RestoredContainer, ContainerError> {
        let mut reader = super::open(path)?;
        let manifest = ContainerManifest::decode(reader.manifest().map_err(Error::from)?).ok();
        let mut manifest = manifest.filter(ContainerManifest::is_valid).ok_or_else(malformed)?;
        refuse_if_any(survey::obstacles_to_restart(&manifest.machine, &survey::machine()?))?;
        let maximum = rustix::process::getrlimit(Resource::Nofile).maximum;
        let _ = rustix::process::setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum });
        reader = reader.section(reader.unread()).map_err(Error::from)?;
        let (mut unread, mut undelivered) = (Vec::new(), Vec::new());
        for endpoint in &manifest.endpoints {
            unread.push(StoredQueue::next(&mut reader, endpoint.unread_bytes)?);
            undelivered.push(StoredQueue::next(&mut reader, endpoint.undelivered_bytes)?);
        }
        let sockets = create_sockets(&manifest, &reader, &unread)?;
        let [link, inner_link] = manifest.link.create().context("restore a socket pair")?;
        let (mut restorer, mut keeper) = UnixStream::pair().context("start the restorer")?;
        namespaces::set_last_pid(manifest.last_pid)?;
        if fork(0, Some(RESTORER_PID)).context("start the restorer")? == 0 {
            drop(restorer);
            let mut stubs = Vec::new();
            match rebuild(&mut manifest, path, &reader, &sockets, &inner_link, &mut stubs) {
                Ok(()) if keeper.write_all(&[READY]).and_then(|()| keeper.read_exact(&mut [0])).is_ok() => {
                    stubs.into_iter().flatten().for_each(|stub| stub.tracee.release());
                }
                Ok(()) => {}
                Err(error) => _ = keeper.write_all(error.to_string().as_bytes()),
            }
            exit_at_once(0);
        }
        drop(keeper);
        let mut report = vec![0; 16 << 10];
        let length = restorer.read(&mut report).context("wait for the restorer")?;
        match &report[..length] {
            [READY] => Ok(RestoredContainer { manifest, sockets, undelivered, reader, link, restorer }),
            [] => Err(Error::refused("the restorer was killed; the node may lack the memory").into()),
            text => Err(Error::refused(String::from_utf8_lossy(text)).into()),
        }
    }

    /// Sends what was under way at the save.
    ///
    /// # Errors
    /// A connection was reset, or the node lacks the memory.
    pub fn connect(&mut self) -> Result<(), ContainerError> {
        let sockets = self.sockets.drain(..).zip(self.undelivered.drain(..));
        for (endpoint, (socket, queue)) in self.manifest.endpoints.iter().zip(sockets) {
            endpoint.resume(&socket, &queue.read(&self.reader)?).context("resume a connection")?;
        }
        Ok(())
    }

    /// Releases the processes. Returns the pid of the first, and the caller's connection to it.
    ///
    /// # Errors
    /// The restorer was killed.
    pub fn run(mut self) -> Result<(u32, OwnedFd), ContainerError> {
        self.restorer.write_all(&[READY]).context("release the processes")?;
        // Its children become ours.
        wait::end(RESTORER_PID);
        Ok((self.manifest.processes[0].pid, self.link))
    }
}

impl ContainerManifest {
    /// Checks what the restorer relies on. The kernel checks the rest.
    fn is_valid(&self) -> bool {
        let mut earlier = BTreeSet::from([1]);
        !self.processes.is_empty()
            && self.processes.iter().all(|saved| {
                earlier.contains(&saved.parent)
                    && earlier.insert(saved.pid)
                    && saved.open.iter().all(|index| (*index as usize) < self.open.len())
                    && saved.image.iter().all(|image| {
                        super::super::manifest::is_restorable(image, saved.scratch)
                            && image.threads[0].id == saved.pid
                            && image.descriptions.len() == saved.open.len()
                    })
            })
    }

    fn images(&self) -> impl Iterator<Item = &Image> {
        self.processes.iter().flat_map(|saved| &saved.image)
    }
}

/// Listeners come first, because only a connection can be bound to a port that is in use. Connections that are over
/// come last, because each takes a free port for a moment.
fn create_sockets(
    manifest: &ContainerManifest,
    image: &Reader,
    unread: &[StoredQueue],
) -> Result<Vec<OwnedFd>, Error> {
    const RESTORING: &str = "restore a socket";
    let mut order: Vec<_> = manifest.endpoints.iter().enumerate().collect();
    order.sort_by_key(|(_, endpoint)| (endpoint.is_over(), !endpoint.peer.is_empty()));
    let mut sockets = BTreeMap::new();
    for (index, endpoint) in order {
        let bytes = endpoint.unread_bytes.max(endpoint.undelivered_bytes) as usize;
        let unread = unread[index].read(image)?;
        sockets.insert(index, tcp::with_buffers(bytes, || endpoint.create(&unread)).context(RESTORING)?);
    }
    let sockets: Vec<OwnedFd> = sockets.into_values().collect();
    endpoints::deliver_datagrams(&manifest.endpoints, &sockets).context(RESTORING).map(|()| sockets)
}

/// Forks the stubs of the children of `parent`, which fork their own. Each writes `READY` or an error to `ready`.
fn fork_stubs(
    all: &[SavedProcess],
    parent: u32,
    staging: &mut Staging<'_>,
    mut ready: &PipeWriter,
) -> Result<(), Error> {
    for saved in all.iter().filter(|saved| saved.parent == parent) {
        staging.prepare_fork(saved)?;
        if fork(0, Some(saved.pid)).context(STARTING)? != 0 {
            continue;
        }
        let placed = match saved {
            SavedProcess { leads_session: true, .. } => rustix::process::setsid().map(drop),
            SavedProcess { leads_group: true, .. } => rustix::process::setpgid(None, None),
            _ => Ok(()),
        };
        if let Err(error) = placed.context(STARTING).and_then(|()| fork_stubs(all, saved.pid, staging, ready))
        {
            let _ = ready.write_all(format!("{error}\n").as_bytes());
            exit_at_once(1);
        }
        // The keeper must see the end of the restorer, and the restorer that of this pipe.
        inject::close_from(3);
        while saved.image.is_some() {
            let _ = rustix::event::poll(&mut [], None);
        }
        if saved.status & 0x7f != 0 {
            let _ = rustix::process::setrlimit(Resource::Core, Rlimit { current: Some(0), maximum: Some(0) });
            signal::queue_only((saved.status & 0x7f) as i32);
            signal::block_only(0);
        }
        exit_at_once((saved.status >> 8) as i32);
    }
    ready.write_all(&[READY]).context(STARTING)
}

/// The work of the restorer. `stubs` gets an entry for each process, which is `None` for a zombie.
fn rebuild(
    manifest: &mut ContainerManifest,
    path: &Path,
    reader: &Reader,
    sockets: &[OwnedFd],
    link: &OwnedFd,
    stubs: &mut Vec<Option<TracedStub>>,
) -> Result<(), Error> {
    namespaces::keep_only(CapabilitySet::CHECKPOINT_RESTORE)?;
    // The stubs take descriptors from the restorer. Only kernels with Yama need and know this.
    let _ = rustix::process::set_ptracer(PTracer::Any);
    let mut files = open_files::resolver();
    program::substitute(manifest, path, &mut files)?;
    let stored = std::mem::take(&mut manifest.files);
    let stored = RestoredFiles::create(&stored)?;
    check_files(manifest, &mut files)?;
    let regions = staging::place(manifest)?;
    take_stubs(manifest, Staging { image: reader, files: &mut files, stored: &stored, regions }, stubs)?;
    for (endpoint, socket) in manifest.endpoints.iter().zip(sockets) {
        endpoint.bind_file(socket).context(format!("restore the socket {}", shown(endpoint.path())))?;
    }
    let user = Credentials { uid: rustix::process::geteuid().as_raw(), ..Credentials::default() };
    let open = open_table(manifest, &mut files, &user, &stored, sockets, link)?;
    for (saved, stub) in manifest.processes.iter().zip(&mut *stubs) {
        let (Some(image), Some(stub)) = (&saved.image, stub) else { continue };
        let mut mapped = BTreeMap::new();
        let mut mappings = Vec::from_iter(&image.mappings);
        // The mappings of a path share one open file, which must suit the most demanding.
        mappings.sort_by_key(|mapping| !mapping.may_write);
        for mapping in mappings {
            let Some(file) = mapping.file.as_ref().filter(|file| !mapped.contains_key(&file.path)) else {
                continue;
            };
            let opened = match file.segment {
                Some(index) => stored.open(index as usize, OFlags::RDWR)?,
                None => {
                    files.open(file, if mapping.may_write { OFlags::RDWR } else { OFlags::RDONLY }, &user)?
                }
            };
            if let Some(lock) = file.segment.and_then(|index| saved.mapped_locks.get(&index)) {
                locks::take(&opened, lock).context("lock a temporary file again")?;
            }
            mapped.insert(file.path.clone(), opened);
        }
        stub.lay_out(&image.mappings, &[], &mapped)?;
        stub.keep_sparse(&saved.sparse)?;
    }
    let staged = manifest.processes.iter().flat_map(|saved| &saved.staged);
    let end = staged.map(|staged| staged.records.start).fold(reader.unread().end, u64::min);
    let mut reader = reader.section(Range { end, ..reader.unread() })?;
    while let Some(record) =
        reader.next_record().map_err(|error| Error::refused(format!("{}: {error}", path.display())))?
    {
        for (key, content) in record.runs(&[Range { start: 0, end: u64::MAX }]) {
            match split_key(key) {
                (None, _) => stored.fill(key, content)?,
                (Some(index), address) => {
                    let stub = stubs.get(index).and_then(Option::as_ref).ok_or_else(malformed)?;
                    restart::write_pages(&stub.tracee, address, content)?;
                }
            }
        }
    }
    for (saved, stub) in manifest.processes.iter().zip(stubs) {
        let (Some(mut image), Some(stub)) = (saved.image.clone(), stub) else { continue };
        restart::confine(&mut image)?;
        let copy = |index: &u32| open[*index as usize].as_ref().map(OwnedFd::try_clone).transpose();
        let opened = OpenedFiles {
            descriptions: saved
                .open
                .iter()
                .map(copy)
                .collect::<Result<_, _>>()
                .context("copy a descriptor")?,
            directory: files.open_directory(&image.directory.clone().unwrap_or_default(), &user)?,
            program: None,
            device: files.device(),
            lent_devices: PrivateDevices::read()?.map_to(&saved.private_devices),
        };
        // MPI libraries let their peers read their memory, and that permission cannot be queried. It fails without
        // Yama.
        let _ = stub.tracee.call("", libc::SYS_prctl, [libc::PR_SET_PTRACER as u64, 1, 0, 0, 0, 0]);
        // `ssi-init` has set the clocks.
        restore::restore(&mut stub.tracee, &image, &opened, &ProcessClocks::default(), false)?;
        stub.tracee.kill_all_on_exit()?;
    }
    stored.finish()
}

/// Starts and empties the stubs, and gives them their threads. Then they and the restorer have no capability left.
fn take_stubs(
    manifest: &mut ContainerManifest,
    mut staging: Staging<'_>,
    stubs: &mut Vec<Option<TracedStub>>,
) -> Result<(), Error> {
    let ((mut ready, writer), mut reports) = (io::pipe().context(STARTING)?, Vec::new());
    fork_stubs(&manifest.processes, 1, &mut staging, &writer)?;
    drop(writer);
    ready.read_to_end(&mut reports).context(STARTING)?;
    refuse_if_any(
        String::from_utf8_lossy(&reports).replace(char::from(READY), "").lines().map(String::from).collect(),
    )?;
    if reports.len() != manifest.processes.len() + 1 {
        return Err(Error::refused("not all of its processes could be started"));
    }
    for saved in &mut manifest.processes {
        let inherited = staging.inherited_by(saved)?;
        let SavedProcess { pid, image, scratch, .. } = saved;
        let take = |image: &mut Image| {
            let mut stub =
                restart::take_stub(Process(*pid), image, &manifest.machine.vdso, *scratch, inherited)?;
            restart::assume_identity(&mut stub.tracee, image).map(|()| stub)
        };
        stubs.push(image.as_mut().map(take).transpose()?);
    }
    for (saved, stub) in manifest.processes.iter().zip(&mut *stubs) {
        if let Some((group, stub)) = saved.joined_group.zip(stub.as_mut()) {
            stub.tracee.call("join a process group", libc::SYS_setpgid, [0, group.into(), 0, 0, 0, 0])?;
        }
    }
    restart::drop_capabilities(stubs.iter_mut().flatten().map(|stub| &mut stub.tracee).collect())
}

/// Refuses a job whose files have changed since the save. The job has ended there, so nothing is rolled back.
fn check_files(manifest: &ContainerManifest, files: &mut FileResolver) -> Result<(), Error> {
    let mut reasons = BTreeSet::new();
    let open = manifest
        .open
        .iter()
        .map(|open| &open.description)
        .filter(|open| open.kind() == DescriptionKind::File);
    let mapped = manifest.images().flat_map(|image| &image.mappings).flat_map(|mapping| &mapping.file);
    for then in open.flat_map(|open| &open.file).chain(mapped).filter(|file| file.segment.is_none()) {
        let mark = manifest.appended.iter().find(|mark| mark.path() == as_path(&then.path));
        let is_same = |now: &FileId| match mark {
            _ if !then.shared => now.digest == then.digest,
            _ if now.inode != then.inode => false,
            Some(mark) => mark.holds(),
            None => then.is_directory || samples::is_unchanged(then, now),
        };
        match files.identify(&then.path) {
            Some(now) if is_same(&now) => {}
            Some(_) => _ = reasons.insert(format!("{} has changed since the save", shown(&then.path))),
            None => _ = reasons.insert(format!("{} is missing, or you may not read it", shown(&then.path))),
        }
    }
    refuse_if_any(reasons.into_iter().collect())
}

/// Opens every entry of the table but the standard streams, and takes the locks that belong to descriptions.
fn open_table(
    manifest: &ContainerManifest,
    files: &mut FileResolver,
    user: &Credentials,
    stored: &RestoredFiles<'_>,
    sockets: &[OwnedFd],
    link: &OwnedFd,
) -> Result<Vec<Option<OwnedFd>>, Error> {
    let skipped = FileDescription { kind: DescriptionKind::Stream.into(), ..FileDescription::default() };
    let ordinary =
        manifest.open.iter().map(|open| if open.object.is_none() { &open.description } else { &skipped });
    let all = Image {
        descriptions: ordinary.cloned().collect(),
        pipes: manifest.pipes.clone(),
        socket_pairs: manifest.socket_pairs.clone(),
        directory: Some(FileId { path: "/".into(), ..FileId::default() }),
        ..Image::default()
    };
    let mut table = reopen::open_all(&all, files, user)?.0.descriptions;
    for (open, entry) in manifest.open.iter().zip(&mut table) {
        let (FileDescription { offset, locks, file, .. }, flags) =
            (&open.description, OFlags::from_bits_retain(open.description.flags));
        let adopt = |socket: &OwnedFd| {
            rustix::fs::fcntl_setfl(socket, flags).context("restore a socket")?;
            socket.try_clone().context("copy a descriptor")
        };
        match open.object {
            Some(Object::Stored(index)) => {
                let opened = entry.insert(stored.open(index as usize, flags)?);
                if *offset != 0 {
                    rustix::fs::seek(opened, SeekFrom::Start(*offset)).context("restore an offset")?;
                }
            }
            Some(Object::Endpoint(index)) => {
                *entry = Some(adopt(sockets.get(index as usize).ok_or_else(malformed)?)?)
            }
            Some(Object::Link(())) => *entry = Some(adopt(link)?),
            None => {}
        }
        for lock in locks.iter().filter(|lock| lock.kind() != LockKind::Posix) {
            let name = file.as_ref().map_or("a temporary file".into(), |file| shown(&file.path));
            locks::take(entry.as_ref().ok_or_else(malformed)?, lock).context(format!("lock {name} again"))?;
        }
    }
    Ok(table)
}
