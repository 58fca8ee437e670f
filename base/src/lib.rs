//! Types shared by all crates: ids, time, limits, framing and a seeded random generator.
//!
//! Invariant: nothing here reads a clock or the system's randomness, and only [`Client`] and `descriptors` use a socket.
//! The crate knows nothing of its users. It has only what several layers must do in the same way.
//!
//! Entry points: the ids such as [`NodeId`], [`Time`], [`Prng`], and for messages [`encode_frame`], [`FrameReader`] and
//! [`Client`]. This frames a message, and reads it back from pieces:
//!
//! ```
//! use base::{FrameReader, ServiceHello, encode_frame};
//!
//! let hello = ServiceHello { service: "tasks".into(), version: 1 };
//! let mut reader = FrameReader::default();
//! encode_frame(&hello).chunks(3).for_each(|piece| reader.push(piece));
//! assert_eq!(reader.next::<ServiceHello>()?, Some(hello));
//! # Ok::<(), base::FrameError>(())
//! ```

#[doc(hidden)]
pub mod checks;
mod client;
pub mod codec;
#[doc(hidden)]
pub mod descriptors;
pub mod ids;
pub mod limits;
pub mod prng;
pub mod regions;
#[doc(hidden)]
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
