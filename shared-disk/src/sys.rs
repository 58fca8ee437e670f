//! Waiting for descriptors.

#![allow(unsafe_code)]

use std::fs::File;
use std::os::fd::OwnedFd;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

pub fn watch(descriptor: OwnedFd) -> std::io::Result<AsyncFd<File>> {
    // SAFETY: the file owns its descriptor, which stays open and unchanged until the registration is dropped with it.
    Ok(unsafe { AsyncFd::register_with_interest(descriptor.into(), Interest::READABLE) }?)
}
