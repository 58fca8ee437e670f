//! Types shared by all crates: ids, time, limits, framing and a seeded random generator.
//!
//! Invariant: nothing here but [`Client`] reads a clock, a socket, a file or the system's randomness. The crate knows nothing of its users, and
//! is not a place for miscellaneous helpers.

mod client;
pub mod codec;
pub mod ids;
pub mod limits;
pub mod prng;
pub mod regions;
pub mod rope;
pub mod time;

pub use client::Client;
pub use codec::{FrameError, FrameReader, ServiceHello, encode_frame, push_frame};
pub use ids::{Epoch, Incarnation, JobId, NodeId, ObjectId, Pid};
pub use prng::Prng;
pub use regions::{PidBlock, PidRegions};
pub use rope::Rope;
pub use time::Time;
