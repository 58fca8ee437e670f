//! Errors of key rotation.

/// A rotation of the cluster key failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum RekeyError {
    #[error("another key change is in progress: `ssi cluster rekey` completes it")]
    InProgress,
    #[error("the key is not changed: no majority of the nodes can be reached")]
    NoQuorum,
    #[error(
        "another key change is in progress: complete it first with `ssi cluster rekey`, without --key-file"
    )]
    OtherKeyInProgress,
    #[error("this is the cluster's key already")]
    SameKey,
    #[error(
        "{error}; the key change is not complete, but the cluster keeps working: `ssi cluster rekey` completes it"
    )]
    Incomplete { error: Box<super::Error> },
    #[error("{peer}: {error}")]
    MalformedReply { peer: fabric::Peer, error: prost::DecodeError },
    #[error("{peer}: {reason}")]
    Refused { reason: String, peer: fabric::Peer },
    #[error("unsupported rekey step from a newer version")]
    UnknownStep,
    #[error("cannot decrypt the key in the rekey request")]
    Undecryptable,
    #[error("the sender may not request a key change")]
    NotPermitted,
}
