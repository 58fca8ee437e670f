//! On the host: the pids of an object's last users. The kernel records the forwarder for a remote user, which is 0 in the node view.

use super::namespace::INDEX_BITS;
use super::wire::{Function, Kind, SystemCall};
use crate::wire::Reply;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::mem::offset_of;

const SENDER: usize = offset_of!(libc::msqid_ds, msg_lspid);
const RECEIVER: usize = offset_of!(libc::msqid_ds, msg_lrpid);

#[derive(Default)]
struct Object {
    id: i32,
    /// By semaphore, or [`SENDER`] and [`RECEIVER`].
    pids: HashMap<usize, i32>,
}

/// By the kernel's index, so that a new object replaces a removed one.
#[derive(Default)]
pub struct RemotePids(Mutex<HashMap<(Kind, i32), Object>>);

impl RemotePids {
    /// After a successful call: records its caller, or completes its reply.
    pub fn apply(&self, call: &SystemCall, mut reply: Reply) -> Reply {
        let mut objects = self.0.lock();
        let object = objects.entry((call.kind(), call.id % (1 << INDEX_BITS))).or_default();
        if object.id != call.id {
            *object = Object { id: call.id, ..Object::default() };
        }
        let (pids, own) = (&mut object.pids, |place| (place, call.pid));
        match (call.function(), call.command) {
            (Function::Msgsnd, _) => pids.extend([own(SENDER)]),
            (Function::Msgrcv, _) if call.takes_message() => pids.extend([own(RECEIVER)]),
            (Function::Semop, _) => {
                pids.extend(call.operations().map(|[index, ..]| own(index.cast_unsigned().into())))
            }
            (Function::Semctl, libc::SETVAL) => pids.extend([own(call.selector as u32 as usize)]),
            (Function::Semctl, libc::SETALL) => pids.extend((0..call.count as usize).map(own)),
            (Function::Semctl, libc::GETPID) if reply.value == 0 => {
                reply.value = pids.get(&(call.selector as u32 as usize)).map_or(0, |pid| *pid as u64);
            }
            (Function::Msgctl, _) if call.returns_pids() => {
                let mut status = reply.data.to_vec();
                for (at, pid) in pids.iter().filter(|(at, _)| reply.data[**at..].starts_with(&[0; 4])) {
                    status[*at..][..4].copy_from_slice(&pid.to_le_bytes());
                }
                reply.data = status.into();
            }
            _ => {}
        }
        reply
    }
}
