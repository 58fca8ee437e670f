//! Sorts a process's pipes and sockets into those that only it holds, which move, and those that are relayed.

use super::sharers::Sharers;
use super::{OpenDescriptor, sockets};
use crate::image::lender::{Lender, relayed};
use crate::image::process::Process;
use crate::image::{Error, ErrorContext};
use crate::wire::loans::{LoanKind, ObjectId, StreamRole};
use crate::wire::process_image::{DescriptionKind, Image, Pipe, RelayedStream, SocketPair};
use rustix::event::PollFlags;
use rustix::fs::OFlags;
use std::collections::HashMap;
use std::os::unix::fs::{FileTypeExt, MetadataExt};

/// A description's kind and index.
type Place = (DescriptionKind, u32);

/// One pass over the descriptors. The image gets their content only if the process is frozen.
pub struct Channels<'a> {
    pub process: Process,
    pub all: &'a [OpenDescriptor],
    pub sharers: &'a Sharers,
    /// The shadow will keep descriptors 0 to 2.
    pub has_own_streams: bool,
    pub is_frozen: bool,
    /// By path, and for a relayed pipe by its end.
    pub places: HashMap<(Vec<u8>, Option<OFlags>), Place>,
}

impl Channels<'_> {
    pub fn place(
        &mut self,
        open: &OpenDescriptor,
        lender: Option<&Lender>,
        image: &mut Image,
    ) -> Result<Place, Error> {
        let known = [None, Some(open.access())]
            .into_iter()
            .find_map(|end| self.places.get(&(open.path.clone(), end)));
        if let Some(place) = known {
            return Ok(*place);
        }
        let place = match open.metadata.file_type().is_socket() {
            true => self.socket(open, lender, image)?,
            false => self.pipe(open, lender, image)?,
        };
        self.places.insert(
            (
                open.path.clone(),
                matches!(place.0, DescriptionKind::Relayed | DescriptionKind::Stream).then(|| open.access()),
            ),
            place,
        );
        Ok(place)
    }

    fn is_stream(&self, open: &OpenDescriptor) -> bool {
        self.has_own_streams && self.all.iter().any(|other| other.number <= 2 && other.path == open.path)
    }

    fn is_private(&self, open: &OpenDescriptor) -> bool {
        self.sharers.of(open).holder.is_none() && !self.is_stream(open)
    }

    fn pipe(
        &self,
        open: &OpenDescriptor,
        lender: Option<&Lender>,
        image: &mut Image,
    ) -> Result<Place, Error> {
        // A second way to one pipe, as from opening /dev/stdout, would reorder the writes.
        let is_same_output = |other: &&OpenDescriptor| {
            matches!(other.number, 1 | 2)
                && other.path == open.path
                && [other.access(), open.access()] == [OFlags::WRONLY; 2]
        };
        if let Some(stream) = self.all.iter().find(is_same_output).filter(|_| self.has_own_streams) {
            return Ok((DescriptionKind::Stream, stream.number));
        }
        let object = ObjectId { device: open.metadata.dev(), number: open.metadata.ino() };
        let is_relay = lender.map(|lender| lender.forwarder.find(object)).transpose()?.flatten().is_some();
        if open.flags.contains(OFlags::DIRECT) && !is_relay {
            return Err(Error::refused("a pipe in packet mode"));
        }
        let ends = || self.all.iter().filter(|other| other.path == open.path).map(OpenDescriptor::access);
        let has_both = ends().any(|end| end != OFlags::WRONLY) && ends().any(|end| end != OFlags::RDONLY);
        let has_ended = sockets::has_event(&self.process.descriptor(open.number)?, PollFlags::HUP);
        if self.is_private(open) && (has_both && !is_relay || has_ended) {
            image.pipes.push(if self.is_frozen { open.content(self.process)? } else { Pipe::default() });
            return Ok((DescriptionKind::Pipe, image.pipes.len() as u32 - 1));
        }
        match (lender, open.access(), self.sharers.of(open).reader) {
            (Some(lender), OFlags::WRONLY, _) => self.relay(open, LoanKind::Output, lender, image),
            (Some(_), _, Some(pid)) => Err(Error::refused(format!("a pipe that process {pid} can read too"))),
            (Some(lender), OFlags::RDONLY, None) if !self.is_stream(open) => {
                self.relay(open, LoanKind::Input, lender, image)
            }
            _ => Err(Error::refused("a pipe to another process")),
        }
    }

    fn socket(
        &mut self,
        open: &OpenDescriptor,
        lender: Option<&Lender>,
        image: &mut Image,
    ) -> Result<Place, Error> {
        let (socket, peer) = (self.process.descriptor(open.number)?, sockets::peer_of(open.metadata.ino()));
        let other = self.all.iter().find(|other| {
            other.metadata.file_type().is_socket()
                && Some(other.metadata.ino()) == peer
                && sockets::peer_of(other.metadata.ino()) == Some(open.metadata.ino())
        });
        let ends: Vec<&OpenDescriptor> = [open].into_iter().chain(other).collect();
        if ends.iter().any(|end| end.info.number("scm_fds", 10) != 0) {
            return Err(Error::refused("a socket with descriptors in transit"));
        }
        let is_complete = other.is_some() || peer == Some(0) && sockets::has_event(&socket, PollFlags::HUP);
        if is_complete && ends.iter().all(|end| self.is_private(end)) {
            let index = 2 * image.socket_pairs.len() as u32;
            let fds =
                ends.iter().map(|end| self.process.descriptor(end.number)).collect::<Result<Vec<_>, _>>()?;
            let pair = self
                .is_frozen
                .then(|| SocketPair::capture(&fds))
                .transpose()
                .context("read a socket pair")?;
            image.socket_pairs.push(pair.unwrap_or_default());
            self.places.extend(
                other.map(|other| ((other.path.clone(), None), (DescriptionKind::SocketPair, index + 1))),
            );
            return Ok((DescriptionKind::SocketPair, index));
        }
        let is_pmi = self.process.variable("PMI_FD") == Some(open.number.to_string().into());
        match (lender, relayed::obstacle(&socket, is_pmi), self.sharers.of(open).reader) {
            (None, ..) => Err(Error::refused("a socket")),
            (_, Some(what), _) => Err(Error::refused(what)),
            // The agent brings the rank home before it replies.
            (Some(lender), ..) if is_pmi => self.relay(open, LoanKind::Output, lender, image),
            (_, _, Some(pid)) => Err(Error::refused(format!("a socket that process {pid} can read too"))),
            (Some(lender), ..) => self.relay(open, LoanKind::Socket, lender, image),
        }
    }

    fn relay(
        &self,
        open: &OpenDescriptor,
        kind: LoanKind,
        lender: &Lender,
        image: &mut Image,
    ) -> Result<Place, Error> {
        let mut stream =
            RelayedStream::capture(lender, &self.process.descriptor(open.number)?, kind, self.is_frozen)?;
        if kind == LoanKind::Output
            && self.sharers.of(open).has_writer
            && stream.loan.role() == StreamRole::Independent
        {
            stream.loan.set_role(StreamRole::Shared);
        }
        image.relayed.push(stream);
        Ok((DescriptionKind::Relayed, image.relayed.len() as u32 - 1))
    }
}
