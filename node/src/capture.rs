//! Decodes tcpdump captures: from a file to the byte stream of each direction of each TCP connection.
//!
//! ```text
//!  file -> packets (pcap, pcapng) -> segments (Ethernet .. TCP) -> reassembled streams -> connections -> lines
//! ```
//!
//! Invariant: memory use is bounded for any input, and bytes that the capture lacks are reported as missing, never invented.

pub mod connections;
pub mod file;
pub mod packet;
pub mod stream;

#[doc(hidden)]
pub use crate::compat::capture::*;
