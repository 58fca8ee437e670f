//! Opens or makes, on the target, everything that an image has open or mapped.

use super::FileResolver;
use crate::image::descriptors::events;
use crate::image::process::shown;
use crate::image::state::restore::OpenedFiles;
use crate::image::{Error, ErrorContext, files};
use crate::wire::Credentials;
use crate::wire::process_image::{DescriptionKind, FileDescription, Image, Pipe, Segment, SocketPair};
use rustix::fs::{Mode, OFlags, SeekFrom, fcntl_getfl, fcntl_setfl};
use std::collections::BTreeMap;
use std::io::{self, Write};
use std::os::fd::OwnedFd;

/// The objects to which several descriptions or mappings can refer.
struct Objects {
    pipes: Vec<(OwnedFd, OwnedFd)>,
    socket_pairs: Vec<[OwnedFd; 2]>,
    segments: Vec<OwnedFd>,
    rings: Vec<OwnedFd>,
    /// With whether a description has taken the stream's open file.
    relayed: Vec<(OwnedFd, bool)>,
}

fn malformed() -> Error {
    Error::refused("the image is malformed")
}

/// Also returns the mapped files, by path.
pub fn open_all(
    image: &Image,
    files: &mut FileResolver,
    user: &Credentials,
) -> Result<(OpenedFiles, BTreeMap<Vec<u8>, OwnedFd>), Error> {
    let (mut objects, mut mapped) = (Objects::create(image, files, user)?, BTreeMap::new());
    let mut mappings: Vec<_> = image
        .mappings
        .iter()
        .filter_map(|mapping| Some((mapping.may_write, mapping.file.as_ref()?)))
        .collect();
    // The mappings of a path share one open file, which must suit the most demanding.
    mappings.sort_by_key(|(may_write, file)| (!may_write, !file.is_lent));
    for (may_write, file) in mappings {
        if !mapped.contains_key(&file.path) {
            let opened = match (file.segment, file.ring) {
                (Some(index), _) => objects.segment(index, OFlags::RDWR)?,
                (_, Some(index)) => objects.ring(index)?.try_clone().context("restore an io_uring")?,
                (None, None) => {
                    files.open(file, if may_write { OFlags::RDWR } else { OFlags::RDONLY }, user)?
                }
            };
            mapped.insert(file.path.clone(), opened);
        }
    }
    let descriptions = image
        .descriptions
        .iter()
        .map(|wanted| objects.open(wanted, files, user))
        .collect::<Result<_, _>>()?;
    let directory = files.open_directory(&image.directory.clone().unwrap_or_default(), user)?;
    let program = image.program.as_ref().and_then(|file| files.open(file, OFlags::RDONLY, user).ok());
    let lent_devices = files.borrower.as_ref().map(|borrower| borrower.devices()).unwrap_or_default();
    Ok((OpenedFiles { descriptions, directory, program, device: files.device(), lent_devices }, mapped))
}

impl Objects {
    fn create(image: &Image, files: &FileResolver, user: &Credentials) -> Result<Objects, Error> {
        let pipes = image
            .pipes
            .iter()
            .map(|pipe| make_pipe(pipe, user))
            .collect::<Result<_, _>>()
            .context("restore a pipe")?;
        let socket_pairs = image
            .socket_pairs
            .iter()
            .map(SocketPair::create)
            .collect::<Result<_, _>>()
            .context("restore a socket pair")?;
        let segments: Vec<_> = image
            .segments
            .iter()
            .map(Segment::create)
            .collect::<Result<_, _>>()
            .context("restore shared memory")?;
        segments.iter().for_each(|segment| give_to_user(segment, user));
        let rings = image.rings.iter().map(|ring| ring.create(user)).collect::<Result<_, _>>()?;
        let mut relayed = Vec::new();
        for stream in &image.relayed {
            relayed.push((
                stream.open(&files.borrower()?.forwarder, user).context("relay a pipe or connection")?,
                false,
            ));
        }
        Ok(Objects { pipes, socket_pairs, segments, rings, relayed })
    }

    fn ring(&self, index: u32) -> Result<&OwnedFd, Error> {
        self.rings.get(index as usize).ok_or_else(malformed)
    }

    fn segment(&self, index: u32, flags: OFlags) -> Result<OwnedFd, Error> {
        files::reopen(self.segments.get(index as usize).ok_or_else(malformed)?, flags)
            .context("restore shared memory")
    }

    fn open(
        &mut self,
        wanted: &FileDescription,
        files: &mut FileResolver,
        user: &Credentials,
    ) -> Result<Option<OwnedFd>, Error> {
        let (mut flags, index) = (OFlags::from_bits_retain(wanted.flags), wanted.index as usize);
        if flags.contains(OFlags::TMPFILE) {
            flags -= OFlags::TMPFILE;
        }
        let file = wanted.file.clone().unwrap_or_default();
        // Its offset may have advanced since the freeze, and must not be set back.
        if file.loan.is_some()
            && let Some(original) = files.borrower()?.take_back_output(&file, flags)?
        {
            return Ok(Some(original));
        }
        // A relayed pipe's packet mode is not the process's choice.
        let with_flags = |made: io::Result<OwnedFd>| {
            let made = made?;
            fcntl_setfl(&made, (flags - OFlags::DIRECT) | fcntl_getfl(&made)? & OFlags::DIRECT)?;
            io::Result::Ok(made)
        };
        let opened = match wanted.kind() {
            DescriptionKind::Stream | DescriptionKind::Terminal | DescriptionKind::OwnMemory => {
                return Ok(None);
            }
            DescriptionKind::Device => {
                rustix::fs::open(files::as_path(&file.path), flags | OFlags::CLOEXEC, Mode::empty())
                    .context("open a device")?
            }
            DescriptionKind::Pipe => files::reopen(&self.pipes.get(index).ok_or_else(malformed)?.0, flags)
                .context("restore a pipe")?,
            DescriptionKind::File => files.open(&file, flags, user)?,
            DescriptionKind::Segment => self.segment(wanted.index, flags)?,
            DescriptionKind::Ring => {
                with_flags(self.ring(wanted.index)?.try_clone()).context("restore an io_uring")?
            }
            DescriptionKind::SocketPair => {
                let end = self.socket_pairs.as_flattened().get(index).ok_or_else(malformed)?;
                with_flags(end.try_clone()).context("restore a socket pair")?
            }
            DescriptionKind::Relayed => {
                let (end, is_taken) = self.relayed.get_mut(index).ok_or_else(malformed)?;
                let end =
                    if std::mem::replace(is_taken, true) { open_pipe_again(end) } else { end.try_clone() };
                with_flags(end).context("relay a pipe or connection")?
            }
            kind @ (DescriptionKind::EventCounter
            | DescriptionKind::Timer
            | DescriptionKind::Signals
            | DescriptionKind::Epoll) => {
                let made = events::create(kind, wanted.event.as_ref().ok_or_else(malformed)?);
                with_flags(made.map_err(Into::into))
                    .context("restore an eventfd, timerfd, signalfd or epoll")?
            }
        };
        if file.has_shared_offset() {
            // With an offset of its own, the process would write over the others' output.
            if rustix::fs::tell(&opened).is_ok() {
                return Err(Error::refused(format!(
                    "an ssi-forward of an older release cannot share the offset in {}; restart its node",
                    shown(&file.path)
                )));
            }
        } else if wanted.offset != 0 || file.loan.is_some() {
            rustix::fs::seek(&opened, SeekFrom::Start(wanted.offset))
                .context(format!("restore the offset in {}", shown(&file.path)))?;
        }
        Ok(Some(opened))
    }
}

fn open_pipe_again(end: &OwnedFd) -> io::Result<OwnedFd> {
    let flags = fcntl_getfl(end)?;
    let again = files::reopen(end, flags & OFlags::RWMODE)?;
    fcntl_setfl(&again, flags)?;
    Ok(again)
}

fn make_pipe(pipe: &Pipe, user: &Credentials) -> io::Result<(OwnedFd, OwnedFd)> {
    let (reader, writer) =
        rustix::pipe::pipe_with(rustix::pipe::PipeFlags::CLOEXEC | rustix::pipe::PipeFlags::NONBLOCK)?;
    give_to_user(&reader, user);
    Ok((reader, fill(writer, pipe)?))
}

/// Lets the process open a pipe or terminal again through /proc.
pub fn give_to_user(file: &OwnedFd, user: &Credentials) {
    if !crate::sys::null::is_null(file) && !crate::sys::null::is_directory(file) {
        // Errors are ignored: in a single-id user namespace the file already belongs to the only user.
        let _ = rustix::fs::fchown(file, Some(rustix::fs::Uid::from_raw(user.uid)), None);
    }
}

pub fn fill(writer: OwnedFd, pipe: &Pipe) -> io::Result<OwnedFd> {
    rustix::pipe::fcntl_setpipe_size(&writer, pipe.capacity as usize)?;
    let mut writer = std::fs::File::from(writer);
    writer.write_all(&pipe.content)?;
    Ok(writer.into())
}
