//! The entry point of the PMI-1 fuzzer in fuzz/.

use super::{Server, ServerAction, ServiceNameTable};
use base::time::Time;
use base::{JobId, NodeId};

/// Has two ranks send the parts of `input` in turn. The parts are separated by NUL.
pub fn run(input: &[u8]) {
    let (mut server, mut names) =
        (Server::new(JobId(7), &[NodeId(1); 2], &[0; 2]), ServiceNameTable::default());
    for (part, rank) in input.split(|byte| *byte == 0).zip([0, 1].into_iter().cycle()) {
        let mut actions = server.receive(Time(0), rank, part);
        while let Some(action) = actions.pop() {
            match action {
                ServerAction::Fence(data) => actions.extend(server.complete_fence(Time(0), data.as_bytes())),
                ServerAction::Name { line, .. } => drop(names.serve(&line)),
                ServerAction::Reply { bytes, .. } => assert_eq!(bytes.last(), Some(&b'\n')),
                _ => {}
            }
        }
    }
}
