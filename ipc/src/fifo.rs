//! FIFOs. Every open, read, write and poll runs on the host's pipe, so nothing is read ahead and several readers share it exactly.

mod attributes;
mod disguise;
mod mount;
mod names;
mod pipe;
mod redirect;
mod remote;

pub use mount::{Mount, Stream};
pub use pipe::{Pipe, open};
pub use remote::RemoteFifo;
