//! Sorts the descriptors of a process into what can be reopened, what the shadow (a remote task's stand-in on its home node) relays, and
//! what prevents a move.

pub mod channels;
pub mod events;
pub mod shared_input;
pub mod shared_output;
pub mod sharers;
pub mod sockets;

use super::files::locks;
use super::files::{self, FileResolver, PathLookupError};
use super::lender::{children, relayed};
use super::process::{Process, shown};
use super::{Error, ErrorContext};
use crate::procfs::stat::TERMINAL;
use crate::sys::inject;
use crate::wire::loans::ObjectId;
use crate::wire::migration::StreamPipe;
use crate::wire::process_image::{DescriptionKind, Descriptor, FileDescription, FileId, Image, Lock, Pipe};
use base::status::StatusFile;
use channels::Channels;
use rustix::fs::{OFlags, major, makedev, minor};
use rustix::pipe::{SpliceFlags, fcntl_getpipe_size, fcntl_setpipe_size};
use sharers::Sharers;
use std::fs::{File, Metadata};
use std::io::Read;
use std::os::fd::AsFd;
use std::os::unix::fs::{FileTypeExt, MetadataExt, OpenOptionsExt};

/// `/dev/null`, `zero`, `full`, `random` and `urandom`, by minor number.
const DEVICES: [(u32, &str); 5] =
    [(3, "/dev/null"), (5, "/dev/zero"), (7, "/dev/full"), (8, "/dev/random"), (9, "/dev/urandom")];
/// The stream index for a terminal descriptor when none of the standard streams is that terminal.
pub const NO_STREAM: u32 = 3;

/// The standard streams of the process.
#[derive(Clone, Debug)]
pub enum StandardStreams {
    /// The process's own descriptors 0 to 2, which its shadow will keep.
    Own,
    /// The process is a task: its stream pipes, and the bit set of the streams that are on its terminal.
    OfTask { pipes: Vec<StreamPipe>, on_terminal: u32 },
    /// For a checkpoint: the streams that a restart replaces by its own.
    Replaced([Option<StreamIdentity>; 3]),
}

/// Device, inode and access mode.
pub type StreamIdentity = (u64, u64, OFlags);

#[derive(Debug)]
pub struct OpenDescriptor {
    pub number: u32,
    pub path: Vec<u8>,
    pub metadata: Metadata,
    pub flags: OFlags,
    pub offset: u64,
    pub info: StatusFile,
}

impl OpenDescriptor {
    pub fn read(process: Process, number: u32) -> Result<OpenDescriptor, Error> {
        let name = format!("fd/{number}");
        let info = StatusFile(process.text(&format!("fdinfo/{number}"))?);
        Ok(OpenDescriptor {
            number,
            path: process.link(&name)?,
            metadata: std::fs::metadata(process.path(&name))
                .context(format!("inspect descriptor {number}"))?,
            flags: OFlags::from_bits_retain(info.number("flags", 8) as u32),
            offset: info.number("pos", 10),
            info,
        })
    }

    /// False if a running process has closed the file meanwhile.
    fn is_still_open(&self, process: Process) -> bool {
        let now = ObjectId::cached(rustix::fs::CWD, &process.path(&format!("fd/{}", self.number)));
        now == Ok(ObjectId { device: self.metadata.dev(), number: self.metadata.ino() })
    }

    pub fn access(&self) -> OFlags {
        self.flags & OFlags::RWMODE
    }

    /// The path of the device, if it is one of [`DEVICES`].
    pub fn stateless_device(&self) -> Option<&'static str> {
        let number = minor(self.device().filter(|device| major(*device) == 1)?);
        DEVICES.iter().find(|known| known.0 == number).map(|known| known.1)
    }

    /// True if this is the `/proc/self/mem` of `process`.
    pub fn is_memory_of(&self, process: Process) -> bool {
        let is_in = |procfs| self.path == format!("{procfs}/{}/mem", process.0).as_bytes();
        self.path.ends_with(b"/mem")
            && ["/proc", "/proc/.local", crate::procfs::LOCAL_PROC].into_iter().any(is_in)
    }

    fn device(&self) -> Option<u64> {
        self.metadata.file_type().is_char_device().then(|| self.metadata.rdev())
    }
}

/// Finds what each descriptor of one process is.
#[derive(Debug)]
pub struct DescriptorClassifier {
    process: Process,
    streams: StandardStreams,
    /// The connection over which the process requested its own move.
    caller: Option<u32>,
    sharers: Sharers,
    /// The last classification has refused a descriptor of `/proc/PID/goto`.
    pub has_open_goto: bool,
}

impl DescriptorClassifier {
    pub fn new(process: Process, streams: StandardStreams, caller: Option<u32>) -> DescriptorClassifier {
        DescriptorClassifier { process, streams, caller, sharers: Sharers::default(), has_open_goto: false }
    }

    pub fn is_for_checkpoint(&self) -> bool {
        matches!(self.streams, StandardStreams::Replaced(_))
    }

    /// Fills in the descriptors of `image`; pipes get their content only if `is_frozen`.
    pub fn classify(
        &mut self,
        files: &mut FileResolver,
        is_frozen: bool,
        image: &mut Image,
        reasons: &mut Vec<String>,
    ) -> Result<(), Error> {
        self.has_open_goto = false;
        let mut all = Vec::new();
        for number in self.process.list("fd")? {
            match OpenDescriptor::read(self.process, number) {
                Ok(open) => all.push(open),
                Err(error) if is_frozen => return Err(error),
                Err(_) => {}
            }
        }
        let has_own_streams = matches!(self.streams, StandardStreams::Own);
        let matters = |open: &&OpenDescriptor| {
            open.metadata.is_file()
                || open.metadata.file_type().is_socket()
                || open.device().is_none()
                    && !open.metadata.is_dir()
                    && !(has_own_streams && open.number <= 2)
        };
        // Children that have no shadow to stay with must end before the freeze.
        let passing =
            if has_own_streams || is_frozen { Vec::new() } else { children::descendants(self.process) };
        self.sharers.search(
            self.process,
            all.iter().filter(matters).collect(),
            !image.children.is_empty() || !passing.is_empty(),
            &passing,
        );
        let [terminal] = self.process.stat([TERMINAL])?;
        let mut first_of: Vec<&OpenDescriptor> = Vec::new();
        let mut channels = Channels {
            process: self.process,
            all: &all,
            sharers: &self.sharers,
            has_own_streams,
            is_frozen,
            places: Default::default(),
        };
        for open in &all {
            let pid = self.process.0;
            let is_same = |other: &&OpenDescriptor| {
                other.path == open.path
                    && inject::same_description((pid, other.number), (pid, open.number)).unwrap_or(false)
            };
            // Each standard stream is relayed separately, even if it is a duplicate of another.
            let is_stream = |index: &usize| {
                open.number <= 2
                    && matches!(
                        image.descriptions[*index].kind(),
                        DescriptionKind::Stream | DescriptionKind::Terminal
                    )
            };
            let known = first_of.iter().position(is_same).filter(|index| !is_stream(index));
            let description = known.unwrap_or(first_of.len());
            if known.is_none() {
                let found = match self.describe(open, terminal as u64, files, &mut channels, image) {
                    Ok(found) => found,
                    Err(what @ Error::Refused(_)) if is_frozen || open.is_still_open(self.process) => {
                        reasons.push(format!("descriptor {} is {what}: {}", open.number, shown(&open.path)));
                        self.has_open_goto |= open.path.ends_with(b"/goto");
                        FileDescription::default()
                    }
                    Err(error) if is_frozen => return Err(error),
                    // A running process may have closed it.
                    Err(_) => FileDescription::default(),
                };
                image.descriptions.push(found);
                first_of.push(open);
            }
            image.descriptors.push(Descriptor {
                number: open.number,
                description: description as u32,
                ..Descriptor::default()
            });
        }
        if is_frozen {
            let is_input = |(found, open): &(&FileDescription, &&OpenDescriptor)| {
                found.kind() == DescriptionKind::Stream
                    && found.index == 0
                    && open.metadata.file_type().is_fifo()
            };
            let input = image.descriptions.iter().zip(&first_of).find(is_input);
            let input = input.filter(|_| matches!(self.streams, StandardStreams::OfTask { .. }));
            image.input = input.map(|(_, open)| open.content(self.process)).transpose()?;
        }
        Ok(())
    }

    /// The file description of `open`, or the reason why it cannot move.
    fn describe(
        &self,
        open: &OpenDescriptor,
        terminal: u64,
        files: &mut FileResolver,
        channels: &mut Channels<'_>,
        image: &mut Image,
    ) -> Result<FileDescription, Error> {
        let flags = open.flags.difference(OFlags::CLOEXEC).bits();
        let of_kind = |kind: DescriptionKind, index| FileDescription {
            kind: kind.into(),
            index,
            flags,
            ..FileDescription::default()
        };
        let device = |path: &str| {
            let file = Some(FileId { path: path.into(), ..FileId::default() });
            FileDescription { file, ..of_kind(DescriptionKind::Device, 0) }
        };
        if self.caller == Some(open.number) {
            return Ok(device("/dev/null"));
        }
        let is_local_file = open.metadata.is_file() && !files.is_shared(&open.path);
        let object = ObjectId { device: open.metadata.dev(), number: open.metadata.ino() };
        let segment = image.segments.iter().position(|segment| segment.object == object);
        let can_stay = files.lender.is_some() && is_local_file && segment.is_none();
        if !open.info.field("lock").is_empty() && !can_stay {
            return Err(Error::refused("a locked file"));
        }
        if open.flags.contains(OFlags::ASYNC) {
            return Err(Error::refused("set up for signal-driven I/O"));
        }
        if let StandardStreams::Replaced(streams) = &self.streams {
            let identity = Some((open.metadata.dev(), open.metadata.ino(), open.access()));
            let is_it = |index: &u32| streams.get(*index as usize) == Some(&identity);
            if let Some(index) = [open.number, 1, 2, 0].into_iter().find(is_it) {
                return Ok(of_kind(DescriptionKind::Stream, index));
            }
        }
        if self.is_for_checkpoint() && open.is_memory_of(self.process) {
            return Ok(FileDescription { offset: open.offset, ..of_kind(DescriptionKind::OwnMemory, 0) });
        }
        if files::is_of_kernel(&open.path) {
            return Err(Error::refused("a file that describes this node"));
        }
        if let Some(path) = open.stateless_device() {
            return Ok(device(path));
        }
        let is_terminal =
            terminal != 0 && open.device().is_some_and(|own| own == terminal || own == makedev(5, 0));
        let sharer = self.sharers.of(open).holder;
        let is_own_stream = matches!(self.streams, StandardStreams::Own) && open.number <= 2;
        if is_terminal {
            let index = match self.streams {
                StandardStreams::Own | StandardStreams::Replaced(_) => open.number.min(NO_STREAM),
                StandardStreams::OfTask { on_terminal, .. }
                    if open.number <= 2 && on_terminal >> open.number & 1 == 1 =>
                {
                    open.number
                }
                StandardStreams::OfTask { on_terminal, .. } => on_terminal.trailing_zeros().min(NO_STREAM),
            };
            return Ok(of_kind(DescriptionKind::Terminal, index));
        }
        if let StandardStreams::OfTask { pipes, .. } = &self.streams
            && let Some(pipe) = pipes
                .iter()
                .find(|pipe| open.metadata.file_type().is_fifo() && pipe.inode == open.metadata.ino())
        {
            return match sharer {
                Some(pid) => Err(Error::refused(format!("a stream shared with process {pid}"))),
                None => Ok(of_kind(DescriptionKind::Stream, pipe.stream)),
            };
        }
        let (event_kind, is_ring) = (events::kind_of(&open.path), open.path == files::RING_PATH);
        if let Some(pid) = sharer.filter(|_| event_kind.is_some() || is_ring) {
            return Err(Error::refused(format!("a kernel object shared with process {pid}")));
        }
        if is_ring {
            // The survey of the rings has refused one that is missing here.
            let index = image.rings.iter().position(|ring| ring.object == object).unwrap_or_default();
            return Ok(of_kind(DescriptionKind::Ring, index as u32));
        }
        if let Some(kind) = event_kind {
            let event =
                channels.is_frozen.then(|| events::capture(self.process, open.number, kind, &open.info));
            return Ok(FileDescription { event: event.transpose()?, ..of_kind(kind, 0) });
        }
        let kind = open.metadata.file_type();
        // A relayed stream becomes a pipe, so one that can seek is treated like any other descriptor.
        // So is a connection that only this process has, since shutdown(2) does nothing on a pipe.
        let is_connection = || {
            let can_relay = |socket| relayed::obstacle(&socket, false).is_none();
            kind.is_socket() && sharer.is_none() && self.process.descriptor(open.number).is_ok_and(can_relay)
        };
        if is_own_stream && !(kind.is_file() || kind.is_dir() || kind.is_block_device() || is_connection()) {
            return Ok(of_kind(DescriptionKind::Stream, open.number));
        }
        if open.path.starts_with(b"pipe:") || open.path.starts_with(b"socket:") {
            return channels
                .place(open, files.lender.as_ref(), image)
                .map(|(kind, index)| of_kind(kind, index));
        }
        let is_appended = open.flags.contains(OFlags::APPEND) && open.access() == OFlags::WRONLY;
        if segment.is_none()
            && !is_appended
            && let Some(file) = self.shared_output(open, files, channels.is_frozen)?
        {
            return Ok(FileDescription { file: Some(file), ..of_kind(DescriptionKind::File, 0) });
        }
        Err(Error::refused(match (sharer.filter(|_| !is_appended), segment) {
            _ if kind.is_socket() => "a socket".into(),
            _ if kind.is_fifo() => "a named pipe".into(),
            _ if kind.is_char_device() || kind.is_block_device() => "a device".into(),
            _ if !open.path.starts_with(b"/") => "a kernel object".into(),
            // Its locks are not visible here, and reading a device for a digest would consume its input.
            _ if !files.is_shared(&open.path) && crate::procfs::is_forwarded(open.metadata.dev()) => {
                "a file of an export, or another node's device".into()
            }
            _ if !files.is_shared(&open.path) && kind.is_dir() => "a node-local directory".into(),
            (Some(pid), _) => format!("a file whose offset is shared with process {pid}"),
            (None, Some(index)) => {
                return Ok(FileDescription {
                    offset: open.offset,
                    ..of_kind(DescriptionKind::Segment, index as u32)
                });
            }
            (None, None) => {
                let (file, locks) = self.describe_file(open, files, channels.is_frozen)?;
                return Ok(FileDescription {
                    file: Some(file),
                    locks,
                    offset: open.offset,
                    ..of_kind(DescriptionKind::File, 0)
                });
            }
        }))
    }

    /// Leaves an output file on this node if others write at the same offset, as a shell does after `{ a & b; } > out`.
    fn shared_output(
        &self,
        open: &OpenDescriptor,
        files: &FileResolver,
        is_frozen: bool,
    ) -> Result<Option<FileId>, Error> {
        let is_output =
            open.access() == OFlags::WRONLY || open.access() == OFlags::RDWR && matches!(open.number, 1 | 2);
        let Some(lender) = files.lender.as_ref().filter(|_| is_output && open.metadata.is_file()) else {
            return Ok(None);
        };
        let object = ObjectId { device: open.metadata.dev(), number: open.metadata.ino() };
        // The only other writer may have moved already.
        let has_sharer =
            self.sharers.of(open).holder.is_some() || lender.forwarder.has_lent_offset(object)?;
        // The forwarder cannot serve a file of its own mounts.
        if !has_sharer
            || lender.borrowed(object.device)?.is_some()
            || crate::procfs::is_forwarded(object.device)
        {
            return Ok(None);
        }
        let copy = self.process.descriptor(open.number)?;
        if !open.info.field("lock").is_empty()
            || files.is_shared(&open.path) && !locks::list(&copy)?.is_empty()
        {
            return Err(Error::refused("a locked file whose offset is shared with another process"));
        }
        lender.shared_output(&open.path, &open.metadata, open.flags, is_frozen.then_some(copy)).map(Some)
    }

    fn describe_file(
        &self,
        open: &OpenDescriptor,
        files: &mut FileResolver,
        is_frozen: bool,
    ) -> Result<(FileId, Vec<Lock>), Error> {
        let (mut locks, copy) = (Vec::new(), || self.process.descriptor(open.number));
        // A file that is a loan of its own is the root of its mount.
        match (&files.lender, files.is_shared(&open.path) && open.path != b"/") {
            (Some(_), _) if !open.metadata.is_file() || open.flags.contains(OFlags::PATH) => {}
            (Some(_), true) => locks = locks::list(&copy()?)?,
            (Some(lender), false) => {
                let fd = is_frozen.then(copy).transpose()?;
                if let Some(file) = lender.file(&open.path, &open.metadata, open.flags, &open.info.0, fd)? {
                    return Ok((file, locks));
                }
            }
            (None, true) if is_locked_in_cluster(self.process, open) => {
                return Err(Error::refused("a locked file"));
            }
            (None, false) if open.access() != OFlags::RDONLY => {
                return Err(Error::refused("a writable node-local file"));
            }
            (None, _) => {}
        }
        if let Some(pid) = self.sharers.of(open).holder.filter(|_| !locks.is_empty()) {
            return Err(Error::refused(format!("a file whose lock is shared with process {pid}")));
        }
        match files.locate(&open.path, &open.metadata) {
            Ok(file) => Ok((file, locks)),
            Err(PathLookupError::Deleted) => Err(Error::refused("a deleted file")),
            Err(what) => Err(Error::refused(format!("a file that was {what}"))),
        }
    }
}

impl OpenDescriptor {
    /// Copies a pipe's contents without consuming them.
    pub fn content(&self, process: Process) -> Result<Pipe, Error> {
        let peek = || -> std::io::Result<Pipe> {
            let pipe = open_again(process, self)?;
            let (capacity, length) =
                (fcntl_getpipe_size(&pipe)?, rustix::io::ioctl_fionread(&pipe)? as usize);
            let mut content = vec![0; length];
            if length > 0 {
                let (mut reader, writer) = std::io::pipe()?;
                fcntl_setpipe_size(&writer, capacity)?;
                rustix::pipe::tee(&pipe, &writer, length, SpliceFlags::NONBLOCK)?;
                drop(writer);
                reader.read_exact(&mut content)?;
            }
            Ok(Pipe { capacity: capacity as u32, content })
        };
        peek().context(format!("read the pipe at descriptor {}", self.number))
    }
}

fn open_again(process: Process, open: &OpenDescriptor) -> std::io::Result<File> {
    File::options()
        .read(true)
        .custom_flags(libc::O_NONBLOCK)
        .open(process.path(&format!("fd/{}", open.number)))
}

/// The kernel does not know who holds a lock on the cluster filesystem, so any lock on the file counts.
fn is_locked_in_cluster(process: Process, open: &OpenDescriptor) -> bool {
    open_again(process, open).is_ok_and(|file| locks::probe(file.as_fd(), open.metadata.is_file()))
}
