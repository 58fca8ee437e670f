//! Saves a container in three steps. All containers of the job must finish each step before any begins the next.
//!
//! 1. [`FrozenContainer::freeze`] stops the processes, syncs their files, and copies the TCP send queues.
//! 2. [`FrozenContainer::inspect`] describes all the rest, or refuses.
//! 3. [`FrozenContainer::write`] writes the image.

use super::super::format::PAGE;
use super::super::{disk, open_files, own_files, save};
use super::descriptors::{Findings, Holder, OpenFileTable};
use super::manifest::{Connection, ContainerManifest, Endpoint, PROCESSES_MAX, SavedProcess};
use super::pages::{self, RECORD_BYTES};
use super::queues::{OpenConnection, Spool};
use super::storage::{Storage, object_of};
use super::{ContainerError, append, endpoints, identities, namespaces, program, tcp};
use crate::image::arch::Registers;
use crate::image::files::{Digests, FileResolver, as_path, locks};
use crate::image::hooks::{self, call_sites, cpu_numbers, device};
use crate::image::memory::{self, MemoryArea, PrivatePages, shared_memory};
use crate::image::process::{Process, shown};
use crate::image::state::{capture, survey};
use crate::image::tracee::Tracee;
use crate::image::{Error, ErrorContext, refuse_if_any};
use crate::pid_space::clock;
use crate::procfs::LOCAL_PROC;
use crate::procfs::stat::{GROUP, PARENT, SESSION};
use crate::sys::signal;
use crate::wire::ProcessClocks;
use crate::wire::migration::DeviceMap;
use crate::wire::process_image::{FileId, Image};
use crate::wire::ranges::Range;
use prost::Message;
use rustix::fs::OFlags;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::fs::File;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

const EXIT_STATUS: usize = 52;

/// The digests of node-local files, which one attempt at a save keeps for the next.
#[derive(Debug, Default)]
pub struct FileDigests(Digests);

/// A process that is stopped.
struct Stopped {
    tracee: Tracee,
    /// The registers for its image.
    registers: BTreeMap<u32, Registers>,
    /// Its index in the manifest.
    index: usize,
    pages: PrivatePages,
}

/// The stopped processes of the caller's container. Dropping this kills them, because a save may have been committed.
///
/// It must stay on one thread, which should end afterwards. That releases any process that failed to stop in time.
pub struct FrozenContainer {
    stopped: Vec<Stopped>,
    holders: Vec<Holder>,
    spool: Spool,
    manifest: ContainerManifest,
    storage: Storage,
    connections: Vec<OpenConnection>,
    /// The connections to other containers, each with the index of its endpoint.
    outward: Vec<(usize, Connection)>,
    clocks: ProcessClocks,
}

impl Drop for FrozenContainer {
    fn drop(&mut self) {
        self.stopped.iter().for_each(|process| signal::kill(process.tracee.pidfd.as_fd()));
    }
}

/// The kernel also calls a file of the cluster filesystem deleted if it has only dropped its name from the cache.
fn last_name(path: &[u8]) -> &[u8] {
    path.strip_suffix(b" (deleted)").unwrap_or(path)
}

fn name_of(process: Process) -> String {
    let name = shown(process.read("comm").unwrap_or_default().trim_ascii_end());
    match process.variable("PMI_RANK") {
        Some(rank) => format!("rank {} ({name})", shown(&rank)),
        None => name,
    }
}

/// Names the process that could not be stopped.
fn not_stopped(process: Process, error: Error) -> Error {
    let reason = match error {
        Error::Ended => return error,
        Error::System { source, .. } if source.raw_os_error() == Some(libc::EPERM) => {
            "it has switched PR_SET_DUMPABLE off, or a debugger traces it".into()
        }
        error => error.to_string(),
    };
    Error::refused(format!("{}: {reason}", name_of(process)))
}

impl FrozenContainer {
    /// Stops all processes but the caller, which is pid 1. `first` is the one that it has started.
    ///
    /// # Errors
    /// The processes then run on.
    pub fn freeze(first: u32) -> Result<FrozenContainer, ContainerError> {
        let mut frozen = FrozenContainer {
            stopped: Vec::new(),
            holders: Vec::new(),
            spool: Spool::default(),
            manifest: ContainerManifest::default(),
            storage: Storage::default(),
            connections: Vec::new(),
            outward: Vec::new(),
            clocks: ProcessClocks::default(),
        };
        match frozen.stop_all(first).and_then(|()| Ok(frozen.settle()?)) {
            Ok(()) => Ok(frozen),
            Err(error) => {
                frozen.release();
                Err(error)
            }
        }
    }

    /// Lets the processes run on.
    pub fn release(mut self) {
        self.stopped.drain(..).for_each(|process| process.tracee.release());
    }

    /// The files that the processes can change, and whose change refuses a resume, as the inspection has found them.
    #[doc(hidden)]
    pub fn rewritable_files(&self) -> Vec<std::path::PathBuf> {
        let open = self.manifest.open.iter().map(|open| &open.description).filter(|description| {
            let flags = OFlags::from_bits_retain(description.flags);
            flags.contains(OFlags::RDWR) || flags.contains(OFlags::WRONLY) && !flags.contains(OFlags::APPEND)
        });
        let images = self.manifest.processes.iter().flat_map(|process| &process.image);
        let mapped = images.flat_map(|image| &image.mappings).filter(|mapping| mapping.may_write);
        let files = open.flat_map(|open| &open.file).chain(mapped.flat_map(|mapping| &mapping.file));
        files.map(|file| as_path(&file.path).into()).collect()
    }

    /// The container's monotonic clocks at the freeze.
    pub fn clocks(&self) -> ProcessClocks {
        // Without a boot id the clocks continue from these values, on the same machine too.
        ProcessClocks { boot_id: String::new(), ..self.clocks.clone() }
    }

    /// Stops parents before their children, because a parent in vfork(2) cannot stop until its child has gone on.
    fn stop_all(&mut self, first: u32) -> Result<(), ContainerError> {
        let mut next = vec![first];
        while !next.is_empty() {
            next.into_iter().try_for_each(|pid| self.stop(Process(pid)))?;
            let is_known =
                |pid: u32| pid == 1 || self.manifest.processes.iter().any(|known| known.pid == pid);
            let others: Vec<u32> = Process::all().into_iter().filter(|pid| !is_known(*pid)).collect();
            next = others.clone();
            next.retain(|pid| Process(*pid).stat([PARENT]).is_ok_and(|[parent]| is_known(parent as u32)));
            if next.is_empty() && !others.is_empty() {
                return Err(Error::Ended.into());
            }
        }
        self.clocks = clock::read(1);
        Ok(())
    }

    fn stop(&mut self, process: Process) -> Result<(), ContainerError> {
        let index = self.manifest.processes.len();
        if index == PROCESSES_MAX {
            return Err(
                Error::refused(format!("it has more than {PROCESSES_MAX} processes on one node")).into()
            );
        }
        let is_zombie = || process.status().map(|status| status.field("State").starts_with('Z'));
        let has_threads = || process.list("task").map(|threads| threads.len() > 1);
        if is_zombie()? && has_threads()? {
            return Err(ContainerError::Busy(format!("the main thread of {} has exited", name_of(process))));
        }
        // A process can exit until it is stopped, so only the attempt tells whether it is saved as a zombie.
        match save::freeze(process) {
            Ok((tracee, registers)) => {
                self.stopped.push(Stopped { tracee, registers, index, pages: PrivatePages::default() })
            }
            Err(Error::Ended) if is_zombie()? && !has_threads()? => {}
            Err(error) => return Err(not_stopped(process, error).into()),
        }
        self.manifest.processes.push(SavedProcess { pid: process.0, ..SavedProcess::default() });
        Ok(())
    }

    /// Does what the other containers' inspections rely on.
    fn settle(&mut self) -> Result<(), Error> {
        let files = open_files::resolver();
        for process in self.stopped.iter().map(|stopped| stopped.tracee.process) {
            let holder = Holder::read(process)?;
            for open in holder.sockets() {
                let socket = process.descriptor(open.number)?;
                if endpoints::is_tcp(&socket) && tcp::status(&socket).is_ok_and(|found| found.is_connected())
                {
                    self.spool.add(open.metadata.ino(), &socket)?;
                }
            }
            let written =
                holder.open.iter().filter(|open| open.metadata.is_file() && open.access() != OFlags::RDONLY);
            for open in written.filter(|open| files.is_shared(&open.path)) {
                rustix::fs::fdatasync(process.descriptor(open.number)?)
                    .context(format!("sync {}", shown(&open.path)))?;
            }
            for area in
                memory::areas(process)?.iter().filter(|area| area.is_shared() && files.is_shared(&area.path))
            {
                // One that cannot be opened by its path is refused in the next step.
                let synced =
                    File::open(as_path(last_name(&area.path))).map_or(Ok(()), |file| file.sync_data());
                synced.context(format!("sync {}", shown(&area.path)))?;
            }
            self.holders.push(holder);
        }
        own_files::sync(rustix::process::geteuid().as_raw())
    }

    /// Describes the container, and returns its TCP connections to others. `link` is the caller's connection to the
    /// first process.
    ///
    /// # Errors
    /// It has something that no image holds.
    pub fn inspect(
        &mut self,
        link: &OwnedFd,
        digests: &mut FileDigests,
    ) -> Result<Vec<Connection>, ContainerError> {
        let mut files = open_files::resolver();
        files.digests = std::mem::take(&mut digests.0);
        program::identify_by_build_id(&mut files);
        let described = self.describe(link, &mut files);
        digests.0 = files.digests;
        described?;
        self.manifest.machine = survey::machine()?;
        self.manifest.last_pid = namespaces::last_pid();
        Ok(self.outward.iter().map(|(_, connection)| connection.clone()).collect())
    }

    fn describe(&mut self, link: &OwnedFd, files: &mut FileResolver) -> Result<(), ContainerError> {
        self.storage = Storage::scan()?;
        let (manifest, storage, sent) =
            (&mut self.manifest, &mut self.storage, std::mem::take(&mut self.spool.copies));
        let mut table = OpenFileTable { manifest, storage, files, sent, found: Findings::default() };
        table.begin(&self.holders, link)?;
        let mut images = Vec::new();
        for (stopped, holder) in self.stopped.iter().zip(&self.holders) {
            let mut image = Image::default();
            table.manifest.processes[stopped.index].open =
                table.add(holder, &name_of(holder.process), &mut image)?;
            images.push(image);
        }
        let Findings { connections, mut reasons, .. } = table.found;
        self.describe_family(&mut reasons)?;
        for kind in ["shm", "sem", "msg"] {
            let objects = std::fs::read_to_string(format!("{LOCAL_PROC}/sysvipc/{kind}")).unwrap_or_default();
            reasons
                .extend((objects.lines().count() > 1).then(|| format!("it has System V objects ({kind})")));
        }
        reasons.extend(namespaces::has_message_queues().then(|| "it has POSIX message queues".into()));
        let areas = self.holders.iter().map(|holder| memory::areas(holder.process));
        let areas: Vec<Vec<MemoryArea>> = areas.collect::<Result<_, _>>()?;
        reasons.extend(self.mapped_locks(&areas, files));
        let bound = cpu_numbers::bound_cores(self.stopped.iter().map(|stopped| &stopped.tracee));
        for ((stopped, mut image), areas) in self.stopped.iter_mut().zip(images).zip(&areas) {
            let (saved, name) =
                (&mut self.manifest.processes[stopped.index], name_of(stopped.tracee.process));
            image.cpu_numbers = Some(cpu_numbers::capture(&stopped.tracee, areas, &bound)?);
            match stopped.describe(&mut image, saved, areas, files, &mut self.storage) {
                Ok(()) => saved.image = Some(image),
                Err(Error::Refused(own)) => {
                    reasons.extend(own.iter().map(|reason| format!("{name}: {reason}")))
                }
                Err(error) => return Err(error.into()),
            }
        }
        reasons.extend(identities::obstacle(&self.storage.files));
        refuse_if_any(reasons)?;
        self.connections = connections;
        self.pair_connections()
    }

    /// Records the locks that only the `areas` of the processes hold, as in Java, and returns those that are obstacles.
    fn mapped_locks(&mut self, areas: &[Vec<MemoryArea>], files: &FileResolver) -> Vec<String> {
        let open = self.holders.iter().flat_map(|holder| &holder.open).map(|open| object_of(&open.metadata));
        let open: HashSet<_> = open.collect();
        let closed = || areas.iter().flatten().filter(|area| !open.contains(&area.object()));
        let shared = closed().filter(|area| files.is_shared(&area.path));
        // Only the stopped processes can reach a private file, so the attempt to lock it disturbs nobody.
        let mut private = Vec::new();
        for (stopped, own) in self.stopped.iter().zip(areas) {
            for area in own.iter().filter(|area| area.is_shared() && !open.contains(&area.object())) {
                let Some(index) = self.storage.find(area.object()) else { continue };
                let lock = File::open(as_path(&area.path)).ok().and_then(locks::probe_flock);
                // Among several processes, nothing tells which one has the lock.
                let users =
                    areas.iter().filter(|all| all.iter().any(|other| other.object() == area.object()));
                match lock.filter(|_| users.count() == 1) {
                    Some(lock) => _ = self.manifest.processes[stopped.index].mapped_locks.insert(index, lock),
                    None => private.push(area),
                }
            }
        }
        let mut reasons = locks::mapping_obstacles(shared, |file| locks::is_held_here(file, None));
        reasons
            .extend(locks::mapping_obstacles(private.into_iter(), |file| locks::probe(file.as_fd(), true)));
        reasons
    }

    fn describe_family(&mut self, reasons: &mut Vec<String>) -> Result<(), Error> {
        for saved in &mut self.manifest.processes {
            let process = Process(saved.pid);
            let [parent, group, session, status] = process.stat([PARENT, GROUP, SESSION, EXIT_STATUS])?;
            let [parents_group, parents_session] = Process(parent as u32).stat([GROUP, SESSION])?;
            (saved.parent, saved.status) = (parent as u32, status as u32);
            (saved.leads_group, saved.leads_session) =
                (group == saved.pid.into(), session == saved.pid.into());
            let is_led = Process(group as u32).stat([GROUP]).is_ok_and(|[own]| own == group);
            saved.joined_group = (is_led && !saved.leads_group).then_some(group as u32);
            if !(is_led || group == parents_group) || !(saved.leads_session || session == parents_session) {
                reasons.push(format!(
                    "{} has outlived the leader of its process group, or is outside its parent's session",
                    name_of(process)
                ));
            }
        }
        Ok(())
    }

    /// Settles the connections within the container, and keeps the others.
    fn pair_connections(&mut self) -> Result<(), ContainerError> {
        let all = self.connections.iter().filter_map(|open| Some((open.endpoint, open.connection.as_ref()?)));
        let ends: HashMap<_, _> = all.clone().map(|(_, end)| ((&end.address, &end.peer), end)).collect();
        for (endpoint, own) in all {
            let is_loopback = own.peer.starts_with("127.") || own.peer.starts_with("[::1]");
            match ends.get(&(&own.peer, &own.address)).map(|other| own.undelivered(other)) {
                Some(Some(bytes)) => self.manifest.endpoints[endpoint].undelivered_bytes = bytes,
                _ if !is_loopback => self.outward.push((endpoint, own.clone())),
                None if own.has_received_end => self.manifest.endpoints.push(Endpoint::closed_peer_of(own)),
                _ => return Err(ContainerError::Busy(own.unpaired())),
            }
        }
        Ok(())
    }

    /// Has the image stand in for the peers of these connections, which processes of this container have closed.
    pub fn add_closed_peers(&mut self, survivors: &[Connection]) {
        self.manifest.endpoints.extend(survivors.iter().map(Endpoint::closed_peer_of));
    }

    /// Writes the image to a new file, durably, and returns its size. `undelivered` has the result of
    /// [`Connection::undelivered`] for each connection that the inspection has returned.
    ///
    /// # Errors
    /// The file cannot be written.
    pub fn write(&mut self, path: &Path, undelivered: &[u32]) -> Result<u64, ContainerError> {
        if undelivered.len() != self.outward.len() || self.manifest.machine.vdso.is_empty() {
            return Err(Error::refused("the steps of the save are out of order").into());
        }
        for ((endpoint, connection), bytes) in self.outward.iter().zip(undelivered) {
            self.manifest.endpoints[*endpoint].undelivered_bytes = connection.retained.min(*bytes);
        }
        // Once the image is whole, the save may be committed without our knowledge.
        self.stopped.iter().try_for_each(|process| process.tracee.kill_all_on_exit())?;
        let writing = format!("write {}", path.display());
        let (mut writer, mut record) = (super::create(path).context(&writing)?, Vec::new());
        for open in &self.connections {
            self.spool.write(open, &self.manifest.endpoints[open.endpoint], &mut writer)?;
        }
        program::keep(&self.manifest, path)?;
        self.storage.copy(RECORD_BYTES, |key, content| {
            record.resize(PAGE, 0);
            record.extend_from_slice(content);
            append(&mut writer, &[Range { start: key, end: key + content.len() as u64 }], &mut record)
                .context(&writing)
        })?;
        let private = self.stopped.iter().map(|process| (process.index, &process.pages)).collect();
        pages::write(&mut self.manifest, &private, &mut writer, &writing)?;
        self.manifest.files = std::mem::take(&mut self.storage.files);
        writer.set_version(self.manifest.version());
        writer
            .commit(&self.manifest.encode_to_vec())
            .and_then(|()| disk::sync_name(path))
            .context(&writing)?;
        Ok(writer.len())
    }
}

impl Stopped {
    /// Completes an image that has only its descriptors, and what `saved` has beside that.
    fn describe(
        &mut self,
        image: &mut Image,
        saved: &mut SavedProcess,
        areas: &[MemoryArea],
        files: &mut FileResolver,
        storage: &mut Storage,
    ) -> Result<(), Error> {
        let process = self.tracee.process;
        let mut reasons = survey::survey_attributes(process, image)?;
        reasons.extend(self.tracee.is_stopped.then(|| "it is stopped; continue it first".into()));
        reasons.extend(
            (!self.registers.values().all(Registers::is_native)).then(|| "it is a 32-bit program".into()),
        );
        let directory = std::fs::metadata(process.path("cwd")).context("find its working directory")?;
        match files.locate(&process.link("cwd")?, &directory) {
            Ok(directory) => image.directory = Some(directory),
            Err(what) => reasons.push(format!("its working directory was {what}")),
        }
        image.program = Some(FileId { path: last_name(&process.link("exe")?).into(), ..FileId::default() });
        // A stored file needs no digest, for which all its holes would be read.
        let stored = areas.iter().filter(|area| !area.is_shared() && storage.find(area.object()).is_some());
        let stored = Vec::from_iter(stored.map(|area| area.path.clone()));
        image.mappings = memory::mappings(areas, files, &stored, &mut reasons);
        for (area, mapping) in
            areas.iter().zip(&mut image.mappings).filter(|(area, _)| area.obstacle().is_none())
        {
            let is_copy = std::mem::take(&mut mapping.copied_inode) != 0;
            match mapped_file(process, area, is_copy, files, storage) {
                Ok(file) => mapping.file = file.or(mapping.file.take()),
                Err(what) => reasons.push(format!("it has mapped {what}: {}", shown(&area.path))),
            }
        }
        let sites = call_sites::find(process, areas)?;
        reasons.extend(device::obstacle(image, areas, &sites));
        refuse_if_any(reasons)?;
        capture::capture(&mut self.tracee, image, &sites, files.device())?;
        image.threads.iter_mut().for_each(|thread| thread.registers = self.registers[&thread.id].0.into());
        let pages = memory::pages(process, areas, &image.mappings)?;
        pages.mark_empty(&mut image.mappings);
        image.mappings.iter_mut().for_each(|mapping| mapping.tracked = false);
        storage.leave_out(process, &pages.all);
        storage.add_originals(&mut self.tracee, areas)?;
        self.pages = pages;
        hooks::place(image)?;
        saved.private_devices = storage.devices.seen(&DeviceMap::read(process, &sites)?);
        saved.scratch = memory::free_address(areas)?;
        Ok(())
    }
}

/// The file of a mapping that is shared, or is of a stored file. `is_copy`: a resume could not find its file.
fn mapped_file(
    process: Process,
    area: &MemoryArea,
    is_copy: bool,
    files: &mut FileResolver,
    storage: &mut Storage,
) -> Result<Option<FileId>, Error> {
    let is_shared_file = files.is_shared(&area.path);
    let index = match storage.find(area.object()) {
        None if !area.is_shared() && !is_copy => return Ok(None),
        None if area.is_shared() && (is_shared_file || !shared_memory::has_no_name(area)) => {
            let file = files.identify(last_name(&area.path)).filter(|file| file.inode == area.inode);
            let file = file.filter(|_| is_shared_file || !area.mapping().may_write);
            return file.map(Some).ok_or_else(|| Error::refused("shared memory that others can reach"));
        }
        _ => storage.add_mapped(process, area)?,
    };
    Ok(Some(FileId::of_segment(index)))
}
