//! The handshake protocol: mutual authentication with the cluster key, and negotiation of link parameters.
//!
//! ```text
//!  dialling end                                   accepting end
//!  preamble, psk e {hello}          ------------>  refuses a foreign protocol, cluster or key
//!                                   <------------  answer, e ee {hello}
//!  refuses a wrong key or peer
//!  sealed: OpenRequest (session, lane, terms) -->  only this proves that the dialling end is not a replay
//!                                   <------------  sealed: OpenReply (resumed?, grants, rails)
//!  frames                           <----------->  frames
//! ```
//!
//! No I/O: bytes in, bytes out; the engine owns the sockets. The pattern is Noise NNpsk0. Its prologue holds the preamble and the
//! cluster's name, so tampering with the versions breaks the handshake, and replaying a first message gains nothing.
//! Invariant: nothing beyond the handshake is read from an end that has not proved, for this connection, that it holds the key.

mod noise;
mod preamble;
mod relay_header;
mod route_terms;
mod terms;

pub use noise::{
    AcceptHandshake, AcceptResult, DialHandshake, DialResult, HandshakeStep, Identity, Keys, RecordKeys,
    SEALED_HELLO_BYTES, TERMS_BYTES_MAX, refusal,
};
pub use preamble::{
    MAGIC, PREAMBLE_BYTES, PREAMBLE_REPLY_BYTES, Preamble, PreambleReply, VERSION_MAX, VERSION_MIN,
    VersionRange,
};
pub use relay_header::{RELAY_HEADER_BYTES, RELAY_MAGIC, encode_relay_header, read_relay_header};
pub(crate) use route_terms::RouteNumber;
pub use terms::{OpenReply, OpenRequest, QueuePairParams, RailAddress, Security};

#[doc(hidden)]
pub use crate::compat::setup::*;
