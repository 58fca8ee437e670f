//! Types shared by all crates: ids, time, limits, framing and a seeded random generator.
//!
//! Invariant: nothing here reads a clock or the system's randomness, and only [`Client`] and `descriptors` use a socket.
//! The crate knows nothing of its users. It has only what several layers must do in the same way.

mod client;
pub mod codec;
#[doc(hidden)]
pub mod descriptors;
pub mod ids;
pub mod limits;
pub mod prng;
pub mod regions;
pub mod rope;
#[doc(hidden)]
pub mod status;
#[doc(hidden)]
pub mod stream;
pub mod time;

pub use client::Client;
pub use codec::{FrameError, FrameReader, ServiceHello, encode_frame, push_frame};
pub use ids::{Epoch, Incarnation, JobId, NodeId, ObjectId, Pid};
pub use prng::Prng;
pub use regions::{PidBlock, PidRegions};
pub use rope::Rope;
pub use time::Time;
