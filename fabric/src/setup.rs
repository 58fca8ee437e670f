//! The handshake protocol: mutual authentication with the cluster key, and negotiation of link parameters.
//!
//! ```text
//!  dialling end                                   accepting end
//!  preamble, psk e {hello}          ------------>  refuses a foreign protocol, cluster or key
//!                                   <------------  answer, e ee {hello}
//!  refuses a wrong key or peer
//!  sealed: Open (session, lane, terms) --------->  only this proves that the dialling end is not a replay
//!                                   <------------  sealed: Welcome (resumed?, grants, rails)
//!  frames                           <----------->  frames
//! ```
//!
//! No I/O: bytes in, bytes out; the engine owns the sockets. The pattern is Noise NNpsk0. Its prologue holds the preamble and the
//! cluster's name, so tampering with the versions breaks the handshake, and replaying a first message gains nothing.
//! Invariant: nothing beyond the handshake is read from an end that has not proved, for this connection, that it holds the key.

mod noise;
mod onward;
mod preamble;
mod terms;

pub use noise::{
    Accepting, Dialled, Dialling, Identity, Keys, Opened, RecordKeys, SEALED_HELLO_BYTES, Step,
    TERMS_BYTES_MAX, refusal,
};
pub use onward::{ONWARD_BYTES, ONWARD_MAGIC, onward, read_onward};
pub use preamble::{
    ANSWER_BYTES, Answer, MAGIC, PREAMBLE_BYTES, Preamble, VERSION_MAX, VERSION_MIN, Versions,
};
pub use terms::{Open, QueuePair, Rail, Security, Welcome};
