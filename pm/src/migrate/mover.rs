//! The main loop of a mover: it executes the steps that `ssi-init` sends until its side of the move is over.

use super::source::SourceMover;
use super::target::TargetMover;
use crate::image::Error;
use crate::image::files::FileResolver;
use crate::wire::migration::{MoveStep, Obstacle, StepReply, StepRequest};
use base::{FrameReader, encode_frame};
use prost::Message;
use std::io::{Read, Write};
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;

/// Leaves room in a frame for what `ssi-init` adds.
const REPLY_BYTES_MAX: usize = 2_816 << 10;

/// Runs a mover, the process that executes one node's side of a move. `first` is the step `Begin` (source) or `Offer` (target); `mount` is the
/// cluster filesystem's mount point. A target hands `flushes` to its forwarder.
pub fn serve(socket: &UnixStream, flushes: &UnixStream, first: StepRequest, mount: Option<PathBuf>) {
    let _ = rustix::thread::set_name(c"ssi-mover");
    // Raise the priority, because a frozen process waits for this one. Only root may do so.
    let _ = rustix::process::setpriority_process(None, -10);
    let files = FileResolver::new(mount);
    if first.step() == MoveStep::Begin {
        let mut source = SourceMover::new(&first, files);
        serve_steps(socket, first, |order| source.step(order));
    } else {
        let mut target = TargetMover::new(&first, files, flushes.as_fd());
        serve_steps(socket, first, |order| target.step(order));
    }
}

fn serve_steps(
    mut socket: &UnixStream,
    mut order: StepRequest,
    mut step: impl FnMut(StepRequest) -> Result<StepReply, Error>,
) -> Option<()> {
    let (mut frames, mut buffer) = (FrameReader::default(), vec![0; 64 << 10]);
    loop {
        let is_last = matches!(order.step(), MoveStep::Abort | MoveStep::Finish | MoveStep::Resume);
        let reply =
            step(order).unwrap_or_else(|error| StepReply::refusal_for(Obstacle::Other, error.reasons()));
        let reply = if reply.encoded_len() <= REPLY_BYTES_MAX {
            reply
        } else {
            StepReply::refusal("it has too many files or mappings")
        };
        socket.write_all(&encode_frame(&reply)).ok().filter(|()| !is_last)?;
        order = loop {
            if let Some(order) = frames.next().ok()? {
                break order;
            }
            let length = socket.read(&mut buffer).ok().filter(|length| *length > 0)?;
            frames.push(&buffer[..length]);
        };
    }
}
