//! `shmid_ds`, which x86-64 and aarch64 lay out alike.

use crate::system_v::wire::Usage;
use bytes::Buf;
use rustix::io::{Errno, Result};
use std::mem::offset_of;

/// SHM_DEST.
const REMOVED: u16 = 0o1_000;

pub struct Status(pub [u8; size_of::<libc::shmid_ds>()]);

impl Status {
    pub fn new(bytes: &[u8]) -> Result<Status> {
        bytes.try_into().map(Status).map_err(|_| Errno::PROTO)
    }

    pub fn bytes(&self) -> u64 {
        (&self.0[offset_of!(libc::shmid_ds, shm_segsz)..]).get_u64_le()
    }

    pub fn is_removed(&self) -> bool {
        (&self.0[offset_of!(libc::shmid_ds, shm_perm.mode)..]).get_u16_le() & REMOVED != 0
    }

    pub fn set_attachments(&mut self, count: u64) {
        self.set(offset_of!(libc::shmid_ds, shm_nattch), &count.to_le_bytes());
    }

    pub fn set_usage(&mut self, usage: &Usage) {
        self.set(offset_of!(libc::shmid_ds, shm_cpid), &usage.creator.to_le_bytes());
        self.set(offset_of!(libc::shmid_ds, shm_lpid), &usage.last_user.to_le_bytes());
        self.set(offset_of!(libc::shmid_ds, shm_atime), &usage.attached.to_le_bytes());
        self.set(offset_of!(libc::shmid_ds, shm_dtime), &usage.detached.to_le_bytes());
    }

    fn set(&mut self, at: usize, bytes: &[u8]) {
        self.0[at..][..bytes.len()].copy_from_slice(bytes);
    }
}
