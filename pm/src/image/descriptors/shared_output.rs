//! Finds the output that a parent shares with the descendants that it leaves, and its streams to them. Its forwarder keeps what it
//! tells them behind what it has written before.

use super::sockets;
use crate::image::lender::children;
use crate::image::process::Process;
use crate::wire::loans::{ObjectId, StreamRole};
use crate::wire::process_image::{DescriptionKind, Image};
use crate::wire::{STDERR, STDOUT, TERMINAL};
use rustix::net::{SocketAddrAny, getpeername, getsockname};
use std::net::{IpAddr, SocketAddr};
use std::os::unix::fs::MetadataExt;

/// What a descriptor reads from or writes to.
#[derive(PartialEq)]
enum Channel {
    Path(Vec<u8>),
    /// One direction of a TCP connection: the sender's address and the receiver's.
    Tcp([(IpAddr, u16); 2]),
}

struct Ends {
    input: Option<Channel>,
    output: Option<Channel>,
}

fn ends(process: Process, number: u32) -> Option<Ends> {
    let name = format!("fd/{number}");
    let (path, mode) = (process.link(&name).ok()?, process.path(&name).symlink_metadata().ok()?.mode());
    if !path.starts_with(b"socket:") {
        // What is read from a terminal is not what was written to it.
        let reads = mode & libc::S_IRUSR != 0 && !path.starts_with(b"/dev/");
        let [input, output] =
            [reads, mode & libc::S_IWUSR != 0].map(|may| may.then(|| Channel::Path(path.clone())));
        return Some(Ends { input, output });
    }
    let socket = process.descriptor(number).ok()?;
    let address =
        |any: SocketAddrAny| SocketAddr::try_from(any).ok().map(|at| (at.ip().to_canonical(), at.port()));
    let (input, output) = match address(getsockname(&socket).ok()?).zip(address(getpeername(&socket).ok()??))
    {
        Some((own, peer)) => (Some(Channel::Tcp([peer, own])), Channel::Tcp([own, peer])),
        None => {
            let peer = sockets::peer_of(ObjectId::of(&socket).ok()?.number);
            (peer.map(|peer| Channel::Path(format!("socket:[{peer}]").into())), Channel::Path(path))
        }
    };
    Some(Ends { input, output: Some(output) })
}

/// Marks the loans of a frozen process that leaves its home.
pub fn mark(process: Process, image: &mut Image) {
    let all_ends = |pid| {
        Process(pid)
            .list("fd")
            .into_iter()
            .flatten()
            .filter_map(|number| ends(Process(pid), number))
            .collect()
    };
    let mut family: Vec<Vec<Ends>> = children::descendants(process).into_iter().map(all_ends).collect();
    let (mut streams, mut relayed) = (0, Vec::new());
    for (number, description) in image.numbered_descriptions() {
        let output = || ends(process, number).and_then(|ends| ends.output);
        match description.kind() {
            DescriptionKind::Relayed => {
                relayed.extend(output().map(|output| (description.index, Some(output))))
            }
            DescriptionKind::Terminal => streams |= 1 << TERMINAL | u32::from(number == STDOUT) << STDOUT,
            DescriptionKind::Stream if matches!(number, STDOUT | STDERR) => {
                let output = output();
                if output.is_some() && family.iter().flatten().any(|ends| ends.output == output) {
                    streams |= 1 << number;
                    // Its reader may want its other input first.
                    family.retain(|member| member.iter().all(|ends| ends.input != output));
                }
            }
            _ => {}
        }
    }
    for (index, output) in relayed {
        if family.iter().flatten().any(|ends| ends.input == output) {
            image.relayed[index as usize].loan.set_role(StreamRole::ToChild);
        }
    }
    image
        .children
        .iter_mut()
        .flat_map(|child| &mut child.loan)
        .for_each(|loan| loan.shared_streams = streams);
}
