//! The frame format, common to all providers. Numbers are little-endian. See also docs/design/fabric.md.
//!
//! ```text
//!  header of a frame
//!  0      1         2         4         5       6      8           16     20     24            28       32
//!  | kind | channel | service | verdict | flags | slot | sequence  | head | bulk | deadline ms | credit |
//!  followed by `carried` bytes: head, then bulk; all of them, or a first chunk (flag MORE)
//!
//!  access: the head of every one-sided frame
//!  0        8       16      20      24       32       40        48
//!  | region | token | epoch | flags | offset | length | at      |
//! ```
//!
//! Invariant: any bytes decode to a valid frame or to a [`WireError`]; nothing here panics or allocates.

mod access;
mod header;

pub use access::{ACCESS_BYTES, RegionAccessHeader};
pub use header::{CHUNK_BYTES, Flags, FrameKind, HEADER_BYTES, Header, ReplyStatus, WireError};

#[doc(hidden)]
pub use crate::compat::frame::*;
