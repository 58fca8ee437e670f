//! Sorts the descriptors of all processes of a frozen container into one table of open files.
//!
//! Whatever is not recognised here is refused.

use super::super::samples;
use super::endpoints::is_tcp;
use super::manifest::{ContainerManifest, Endpoint, Object, OpenFile};
use super::queues::{OpenConnection, SentBytes};
use super::storage::{Storage, object_of};
use super::{ContainerError, FileMark};
use crate::image::descriptors::{OpenDescriptor, events, sockets};
use crate::image::files::{self, FileResolver, as_path, locks};
use crate::image::lender::access_of;
use crate::image::process::{Process, shown};
use crate::image::{Error, ErrorContext};
use crate::sys::inject;
use crate::wire::loans::ObjectId;
use crate::wire::process_image::{
    DescriptionKind, Descriptor, FileDescription, FileId, Image, Lock, LockKind, SocketPair,
};
use rustix::event::PollFlags;
use rustix::fs::OFlags;
use rustix::net::{AddressFamily, sockopt};
use std::collections::HashMap;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::{FileTypeExt, MetadataExt};

/// Prefixes of device files, and what a refusal calls them.
const DEVICE_KINDS: [(&str, &str); 6] = [
    ("/dev/nvidia", "a GPU"),
    ("/dev/kfd", "a GPU"),
    ("/dev/dri/", "a GPU"),
    ("/dev/infiniband/", "an RDMA device"),
    ("/dev/pt", "a terminal"),
    ("/dev/", "a device"),
];

/// The descriptors of a stopped process.
pub struct Holder {
    pub process: Process,
    pub open: Vec<OpenDescriptor>,
}

impl Holder {
    pub fn read(process: Process) -> Result<Holder, Error> {
        let open = process.list("fd")?.into_iter().map(|number| OpenDescriptor::read(process, number));
        Ok(Holder { process, open: open.collect::<Result<_, _>>()? })
    }

    pub fn sockets(&self) -> impl Iterator<Item = &OpenDescriptor> {
        self.open.iter().filter(|open| open.path.starts_with(b"socket:"))
    }
}

/// Fills in the open files of a manifest, and the objects behind them.
pub struct OpenFileTable<'a> {
    pub manifest: &'a mut ContainerManifest,
    pub storage: &'a mut Storage,
    pub files: &'a mut FileResolver,
    /// The send queues at the freeze, by inode.
    pub sent: HashMap<u64, SentBytes>,
    pub found: Findings,
}

#[derive(Default)]
pub struct Findings {
    /// In the order of their endpoints.
    pub connections: Vec<OpenConnection>,
    pub reasons: Vec<String>,
    /// A holder and descriptor for each socket, by inode.
    sockets: HashMap<u64, (Process, u32)>,
    /// The descriptions of each file so far: the first holder, its descriptor, and the index in the table.
    known: HashMap<ObjectId, Vec<(Process, u32, u32)>>,
    /// The pipes and the ends of socket pairs, with their indices.
    channels: HashMap<ObjectId, u32>,
    /// The keeper's standard streams.
    streams: Vec<ObjectId>,
    /// The inode of the first process's end of the link.
    link: u64,
}

impl OpenFileTable<'_> {
    /// Comes before all else. `link` is the keeper's end.
    pub fn begin(&mut self, holders: &[Holder], link: &OwnedFd) -> Result<(), Error> {
        for holder in holders {
            let sockets = holder.sockets().map(|open| (open.metadata.ino(), (holder.process, open.number)));
            self.found.sockets.extend(sockets);
        }
        let own = |number| OpenDescriptor::read(Process::own(), number).map(|open| object_of(&open.metadata));
        self.found.streams = (0..3).map(own).collect::<Result<_, _>>()?;
        self.found.link =
            sockets::peer_of(own(link.as_raw_fd() as u32)?.number).ok_or_else(
                || match sockets::has_event(link, PollFlags::HUP) {
                    true => Error::Ended,
                    false => Error::refused("its node lacks the kernel module unix_diag"),
                },
            )?;
        let (process, number) = self.found.sockets.get(&self.found.link).ok_or(Error::Ended)?;
        let ends = [link.try_clone().context("copy a descriptor")?, process.descriptor(*number)?];
        self.manifest.link = SocketPair::capture(&ends).context("read a socket pair")?;
        Ok(())
    }

    /// Gives `image` the holder's descriptors, and returns the table's index for each of its descriptions.
    pub fn add(
        &mut self,
        holder: &Holder,
        name: &str,
        image: &mut Image,
    ) -> Result<Vec<u32>, ContainerError> {
        let (process, mut indices) = (holder.process, Vec::new());
        for open in &holder.open {
            let (index, description) = match self.place(process, open) {
                Ok(placed) => placed,
                Err(ContainerError::Failed(what)) if matches!(what.0, Error::Refused(_)) => {
                    self.found.reasons.push(format!("{name} has {what} open: {}", shown(&open.path)));
                    continue;
                }
                Err(error) => return Err(error),
            };
            let own = indices.iter().position(|known| *known == index).unwrap_or_else(|| {
                indices.push(index);
                image.descriptions.push(description);
                indices.len() - 1
            });
            image.descriptors.push(Descriptor {
                number: open.number,
                description: own as u32,
                close_on_exec: false,
            });
        }
        Ok(indices)
    }

    /// The index in the table, and the description with what this process itself must restore of it.
    fn place(
        &mut self,
        process: Process,
        open: &OpenDescriptor,
    ) -> Result<(u32, FileDescription), ContainerError> {
        let object = object_of(&open.metadata);
        for &(first, number, index) in self.found.known.get(&object).into_iter().flatten() {
            if !inject::same_description((first.0, number), (process.0, open.number))
                .context("compare descriptors")?
            {
                continue;
            }
            let known = &self.manifest.open[index as usize].description;
            if first != process && known.kind() == DescriptionKind::OwnMemory {
                return Err(Error::refused("the memory of another process").into());
            }
            let is_posix = |lock: &Lock| lock.kind() == LockKind::Posix;
            if first != process && known.locks.iter().chain(&local_locks(open)).any(is_posix) {
                return Err(Error::refused(
                    "a file that it shares with another process, and that has an fcntl lock,",
                )
                .into());
            }
            // The first holder fills an epoll.
            return Ok((index, FileDescription { event: None, locks: Vec::new(), ..known.clone() }));
        }
        let (index, found) = (self.manifest.open.len() as u32, self.describe(process, open)?);
        self.found.known.entry(object).or_default().push((process, open.number, index));
        self.manifest.open.push(found.clone());
        Ok((index, found.description))
    }

    fn describe(&mut self, process: Process, open: &OpenDescriptor) -> Result<OpenFile, ContainerError> {
        let (object, kind) = (object_of(&open.metadata), open.metadata.file_type());
        let refused = |what: &str| Err(Error::refused(what).into());
        if open.flags.contains(OFlags::ASYNC) {
            return refused("a descriptor for signal-driven I/O");
        }
        if let Some(path) = open.stateless_device() {
            let file = Some(FileId { path: path.into(), ..FileId::default() });
            return Ok(plain(FileDescription { file, ..of_kind(open, DescriptionKind::Device, 0) }));
        }
        if let Some(stream) = self.found.streams.iter().position(|stream| *stream == object) {
            return Ok(plain(of_kind(open, DescriptionKind::Stream, stream as u32)));
        }
        if let Some(kind) = events::kind_of(&open.path) {
            let event = Some(events::capture(process, open.number, kind, &open.info)?);
            return Ok(plain(FileDescription { event, ..of_kind(open, kind, 0) }));
        }
        match () {
            () if open.path.starts_with(b"socket:") => self.socket(process, open),
            () if open.path.starts_with(b"pipe:") && open.flags.contains(OFlags::DIRECT) => {
                refused("a pipe in packet mode")
            }
            () if open.path.starts_with(b"pipe:") => {
                if !self.found.channels.contains_key(&object) {
                    self.found.channels.insert(object, self.manifest.pipes.len() as u32);
                    self.manifest.pipes.push(open.content(process)?);
                }
                Ok(plain(of_kind(open, DescriptionKind::Pipe, self.found.channels[&object])))
            }
            () if kind.is_fifo() => refused("a named pipe"),
            () if kind.is_char_device() || kind.is_block_device() => {
                let known = DEVICE_KINDS.iter().find(|(prefix, _)| open.path.starts_with(prefix.as_bytes()));
                refused(known.map_or("a device", |known| known.1))
            }
            () if !open.path.starts_with(b"/") || !(kind.is_file() || kind.is_dir()) => {
                refused("a kernel object")
            }
            () if open.is_memory_of(process) => Ok(plain(FileDescription {
                offset: open.offset,
                ..of_kind(open, DescriptionKind::OwnMemory, 0)
            })),
            () if files::is_of_kernel(&open.path) => refused("a file that describes this node"),
            // A restored directory has other offsets, so a walk would repeat or miss entries.
            () if kind.is_dir() && open.offset != 0 && self.storage.find(object).is_some() => {
                Err(ContainerError::Busy(format!("the directory {} is being read", shown(&open.path))))
            }
            () => Ok(self.file(process, open)?),
        }
    }

    fn file(&mut self, process: Process, open: &OpenDescriptor) -> Result<OpenFile, Error> {
        let mut description =
            FileDescription { offset: open.offset, ..of_kind(open, DescriptionKind::File, 0) };
        let (is_shared, is_file) = (self.files.is_shared(&open.path), open.metadata.is_file());
        let stored = match self.storage.find(object_of(&open.metadata)) {
            None if !is_shared && crate::procfs::is_forwarded(open.metadata.dev()) => {
                return Err(Error::refused("a file of an export"));
            }
            None if !is_shared && is_file && open.metadata.nlink() == 0 => {
                Some(self.storage.add_removed(&process.path(&format!("fd/{}", open.number)))?)
            }
            known => known,
        };
        // The kernel itself keeps the locks on a directory of the cluster filesystem.
        if !is_shared || !is_file {
            description.locks = local_locks(open);
        } else if !open.flags.contains(OFlags::PATH) {
            description.locks = locks::list(&process.descriptor(open.number)?)?;
        }
        if let Some(index) = stored {
            return Ok(OpenFile { description, object: Some(Object::Stored(index)) });
        }
        if !is_shared && (!is_file || open.access() != OFlags::RDONLY) {
            return Err(Error::refused("a node-local directory or output outside /tmp and /dev/shm"));
        }
        let file = self.files.locate(&open.path, &open.metadata);
        let mut file = file.map_err(|what| Error::refused(format!("a file that was {what}")))?;
        if rustix::fs::access(as_path(&file.path), access_of(open.flags)).is_err() {
            return Err(Error::refused("a file whose mode would keep a resume from opening it,"));
        }
        if open.access() == OFlags::WRONLY && open.flags.contains(OFlags::APPEND) {
            let mark =
                FileMark::of(as_path(&file.path), true).context(format!("read {}", shown(&file.path)))?;
            self.manifest.appended.push(mark);
        } else {
            samples::record(&mut file);
        }
        Ok(plain(FileDescription { file: Some(file), ..description }))
    }

    fn socket(&mut self, process: Process, open: &OpenDescriptor) -> Result<OpenFile, ContainerError> {
        let (socket, inode) = (process.descriptor(open.number)?, open.metadata.ino());
        let description = of_kind(open, DescriptionKind::SocketPair, 0);
        let index = self.manifest.endpoints.len();
        let endpoint = match sockopt::socket_domain(&socket).context("inspect a socket")? {
            _ if inode == self.found.link => {
                return Ok(OpenFile { description, object: Some(Object::Link(())) });
            }
            _ if open.info.number("scm_fds", 10) != 0 => {
                return Err(ContainerError::Busy("a socket has descriptors in transit".into()));
            }
            _ if is_tcp(&socket) => {
                let (sent, holder) = (self.sent.remove(&inode), (process, open.number));
                let (endpoint, connection) = Endpoint::of_tcp(&socket, sent)?;
                if connection.is_some() || endpoint.unread_bytes > 0 {
                    let spooled = sent.map(|sent| sent.place).unwrap_or_default();
                    self.found.connections.push(OpenConnection {
                        endpoint: index,
                        connection,
                        holder,
                        spooled,
                    });
                }
                endpoint
            }
            AddressFamily::UNIX if rustix::net::getpeername(&socket).is_err() => Endpoint::of_unix(
                &socket,
                sockets::file_of(inode).and_then(|file| self.storage.only_path(file)),
            )?,
            AddressFamily::UNIX => {
                let index = self.pair(socket, object_of(&open.metadata))?;
                return Ok(plain(FileDescription { index, ..description }));
            }
            _ => return Err(Error::refused("a socket that is neither TCP nor Unix").into()),
        };
        self.manifest.endpoints.push(endpoint);
        Ok(OpenFile { description, object: Some(Object::Endpoint(index as u32)) })
    }

    /// The index of a connected Unix socket among the ends of all pairs.
    fn pair(&mut self, socket: OwnedFd, object: ObjectId) -> Result<u32, Error> {
        if let Some(index) = self.found.channels.get(&object) {
            return Ok(*index);
        }
        let peer = sockets::peer_of(object.number).unwrap_or(u64::MAX);
        let index = 2 * self.manifest.socket_pairs.len() as u32;
        let ends = match self.found.sockets.get(&peer) {
            Some((process, number)) if sockets::peer_of(peer) == Some(object.number) => {
                self.found.channels.insert(ObjectId { number: peer, ..object }, index + 1);
                vec![socket, process.descriptor(*number)?]
            }
            None if peer == 0 && sockets::has_event(&socket, PollFlags::HUP) => vec![socket],
            _ => return Err(Error::refused("a connection to a process outside the job")),
        };
        self.manifest.socket_pairs.push(SocketPair::capture(&ends).context("read a socket pair")?);
        Ok(index)
    }
}

fn of_kind(open: &OpenDescriptor, kind: DescriptionKind, index: u32) -> FileDescription {
    let flags = open.flags.difference(OFlags::CLOEXEC).bits();
    FileDescription { kind: kind.into(), index, flags, ..FileDescription::default() }
}

fn plain(description: FileDescription) -> OpenFile {
    OpenFile { description, object: None }
}

/// The locks that `fdinfo` shows, which are those of the description and of this process.
fn local_locks(open: &OpenDescriptor) -> Vec<Lock> {
    open.info.0.lines().filter_map(parse_lock).collect()
}

fn parse_lock(line: &str) -> Option<Lock> {
    let words: Vec<&str> = line.strip_prefix("lock:")?.split_ascii_whitespace().collect();
    let [_, kind, _, mode, _, _, start, end] = words[..] else { return None };
    let kind = match kind {
        "FLOCK" => LockKind::Flock,
        "OFDLCK" => LockKind::OpenFile,
        "POSIX" => LockKind::Posix,
        _ => return None,
    };
    let start: u64 = start.parse().ok()?;
    let length =
        if end == "EOF" { 0 } else { end.parse::<u64>().ok()?.checked_sub(start)?.checked_add(1)? };
    Some(Lock {
        kind: kind.into(),
        mode: if mode == "READ" { libc::F_RDLCK } else { libc::F_WRLCK },
        start,
        length,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_lock_is_read_as_the_kernel_prints_it() {
        let (file, mut prng) = (OwnedFd::from(tempfile::tempfile().unwrap()), base::Prng::new(65));
        for _ in 0..100 {
            let (start, length) = (prng.below(1 << 40), prng.below(3) * prng.below(1 << 40));
            let mode = if prng.one_in(2) { libc::F_RDLCK } else { libc::F_WRLCK };
            crate::sys::objects::range_lock(&file, mode, start, length, false).unwrap();
            let info = std::fs::read_to_string(format!("/proc/self/fdinfo/{}", file.as_raw_fd())).unwrap();
            let locks: Vec<Lock> = info.lines().filter_map(parse_lock).collect();
            assert_eq!(locks, [Lock { kind: LockKind::OpenFile.into(), mode, start, length }]);
            crate::sys::objects::range_lock(&file, libc::F_UNLCK, 0, 0, false).unwrap();
        }
    }
}
