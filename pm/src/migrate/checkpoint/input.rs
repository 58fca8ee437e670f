//! The supervisor's standard input, under the rule of `client::peek`. The helper reports how far the command has read.

use crate::client::packets::PacketReader;
use crate::client::peek::{InputError, Peeker, SourceKind, loss_warning};
use crate::sys::pipe::PEEK_BYTES;
use rustix::fs::{SeekFrom, seek};
use rustix::stdio::stdin;

/// Every helper reports up to this position, also one of an older release.
pub const ALWAYS_REPORTED_BYTES: u64 = PEEK_BYTES as u64;

#[derive(Debug)]
pub struct Input {
    /// `None` also for a file, whose offset the supervisor sets at the end.
    peeker: Option<Peeker>,
    packets: Option<PacketReader>,
    /// The position up to which bytes have been handed out.
    sent: u64,
}

impl Input {
    pub fn new(position: u64) -> Input {
        Input {
            peeker: Peeker::of(stdin()).filter(|peeker| peeker.kind() != SourceKind::File),
            packets: PacketReader::of(stdin()),
            sent: position,
        }
    }

    /// True while the helper has to report all that the command reads.
    pub fn is_shared(&self) -> bool {
        self.peeker.as_ref().is_some_and(Peeker::is_shared)
    }

    /// Reads ahead from now on, because the helper would not report the rest.
    pub fn stop_sharing(&mut self) -> Result<(), InputError> {
        self.peeker.iter_mut().for_each(Peeker::stop_sharing);
        self.consume(if self.sent > ALWAYS_REPORTED_BYTES { self.sent } else { 0 })
    }

    /// False while the command has yet to read what was peeked at.
    pub fn may_read(&self) -> bool {
        self.peeker.as_ref().is_none_or(|peeker| peeker.seen().is_empty())
    }

    /// Up to `most` bytes; none at the end.
    pub fn read(&mut self, most: usize) -> Result<Vec<u8>, InputError> {
        let mut bytes;
        if let Some(peeker) = &mut self.peeker
            && let Some(batch) = peeker.next_batch(self.sent)
        {
            let reported =
                if peeker.is_shared() { batch } else { (ALWAYS_REPORTED_BYTES - self.sent) as usize };
            peeker.peek(most.min(reported))?;
            bytes = peeker.seen().to_vec();
        } else if let Some(packets) = &mut self.packets {
            bytes = packets.read(most)?;
        } else {
            bytes = vec![0; most];
            let length = rustix::io::read(stdin(), &mut bytes[..])?;
            bytes.truncate(length);
        }
        self.sent += bytes.len() as u64;
        Ok(bytes)
    }

    /// The command has ended at `position`. Rewinds a file to there, or else warns of input that others may miss.
    pub fn give_back(&self, position: u64) -> Option<String> {
        let is_lost = seek(stdin(), SeekFrom::Start(position)).is_err() && self.peeker.is_none();
        loss_warning(stdin(), self.sent.saturating_sub(position) as usize).filter(|_| is_lost)
    }

    /// The command has read up to `position`.
    pub fn consume(&mut self, position: u64) -> Result<(), InputError> {
        let Some(peeker) = &mut self.peeker else { return Ok(()) };
        let unread = self.sent.saturating_sub(position);
        peeker.consume((peeker.seen().len() as u64).saturating_sub(unread) as usize)
    }
}
