//! The parts that the deterministic simulations share: seeds, disk, network, clock, event queue, lock users and oracles.
//!
//! The simulations of `replog`, `membership` and `dlm` are unit tests, because their injected bugs exist only under `cfg(test)`.
//! Unit tests compile a second copy of their crate, whose types differ from those that this crate could import. So the parts
//! that handle the types of `membership` or `dlm` are macros, which take the crate's name: [`membership_oracle!`],
//! [`lock_users!`], [`lock_oracle!`] and [`deadlock_oracle!`]. Each expands to the contents of a module.

pub mod clock;
mod deadlock_oracle;
pub mod disk;
pub mod event_queue;
mod lock_oracle;
mod lock_users;
mod membership_oracle;
pub mod network;
#[cfg(feature = "scale")]
pub mod scale;
pub mod seeds;
