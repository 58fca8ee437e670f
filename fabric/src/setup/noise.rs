//! The two ends of the Noise handshake, as state machines without I/O.

use super::preamble::{
    HELLO_BYTES, Hello, PREAMBLE_BYTES, PREAMBLE_REPLY_BYTES, Preamble, PreambleReply, VersionRange,
};
use super::terms::{OpenReply, OpenRequest};
use crate::{ClusterKey, NEWCOMER, Peer, Refusal};
use hmac::{Hmac, KeyInit, Mac};
use prost::Message;
use sha2::Sha256;
use snow::{HandshakeState, StatelessTransportState};
use zerocopy::{FromBytes, IntoBytes};

const PATTERN: &str = "Noise_NNpsk0_25519_ChaChaPoly_BLAKE2s";
const TAG_BYTES: usize = 16;
/// Bytes of a Noise message: a public key, the sender's identity (`Hello`) and an authentication tag.
pub const SEALED_HELLO_BYTES: usize = 32 + HELLO_BYTES + TAG_BYTES;
/// The size limit of an encrypted `OpenRequest` or `OpenReply`.
pub const TERMS_BYTES_MAX: usize = 16 << 10;

/// The keys that an endpoint knows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Keys {
    /// The key used for dialling.
    pub current: ClusterKey,
    /// Further keys that are accepted: the previous or next one, during a key rotation.
    pub also: Vec<ClusterKey>,
    /// The joining keys of open join tokens. They admit a machine only as [`NEWCOMER`], whatever identity it claims.
    pub joining: Vec<ClusterKey>,
}

/// An endpoint's identity and credentials.
#[derive(Clone, Debug)]
pub struct Identity {
    /// The node and daemon.
    pub local: Peer,
    /// The keys.
    pub keys: Keys,
    /// The cluster's name.
    pub cluster: String,
}

/// The keys for the records of one connection, one for each direction.
pub struct RecordKeys {
    /// Encrypts outgoing records.
    pub send: [u8; 32],
    /// Decrypts incoming records.
    pub receive: [u8; 32],
}

/// The result of advancing a handshake.
#[derive(Debug)]
pub enum HandshakeStep<T> {
    /// More input is needed.
    More,
    /// These bytes must be sent.
    Send(Vec<u8>),
    /// The handshake has finished, with this result.
    Done(T),
}

fn noise(cluster: &str, key: &ClusterKey, preamble: &Preamble, dials: bool) -> HandshakeState {
    let mut prologue = preamble.as_bytes().to_vec();
    prologue.extend_from_slice(cluster.as_bytes());
    let pattern = PATTERN.parse().expect("the pattern is a valid one");
    let builder = snow::Builder::new(pattern)
        .psk(0, key.as_bytes())
        .and_then(|builder| builder.prologue(&prologue))
        .expect("key and prologue are given once");
    let state = if dials { builder.build_initiator() } else { builder.build_responder() };
    state.expect("the pattern needs no other key")
}

fn write_hello(noise: &mut HandshakeState, hello: Hello) -> [u8; SEALED_HELLO_BYTES] {
    let mut message = [0; SEALED_HELLO_BYTES];
    let written = noise.write_message(&hello.encode(), &mut message);
    assert_eq!(
        written.ok(),
        Some(SEALED_HELLO_BYTES),
        "it is this end's turn and the message has this length"
    );
    message
}

fn read_hello(noise: &mut HandshakeState, message: &[u8; SEALED_HELLO_BYTES]) -> Result<Hello, Refusal> {
    let mut hello = [0; HELLO_BYTES];
    match noise.read_message(message, &mut hello) {
        Ok(HELLO_BYTES) => Hello::decode(&hello).map_err(|_| Refusal::Garbage),
        _ => Err(Refusal::WrongKey),
    }
}

/// The keys established by the two Noise messages.
struct NoiseSession {
    cipher: StatelessTransportState,
    keys: RecordKeys,
}

impl NoiseSession {
    fn new(mut noise: HandshakeState, dials: bool) -> NoiseSession {
        let (dialling, accepting) = noise.dangerously_get_raw_split();
        let [dialling, accepting] = [dialling, accepting].map(|secret| record_key(&secret));
        let (send, receive) = if dials { (dialling, accepting) } else { (accepting, dialling) };
        let cipher = noise.into_stateless_transport_mode().expect("both messages are through");
        NoiseSession { cipher, keys: RecordKeys { send, receive } }
    }

    /// Encrypts this end's `OpenRequest` or `OpenReply` message, the only one that it sends under the handshake's cipher.
    fn seal(&self, terms: &impl Message) -> Vec<u8> {
        let plain = terms.encode_to_vec();
        let length = plain.len() + TAG_BYTES;
        assert!(length <= TERMS_BYTES_MAX, "an endpoint's terms are short");
        let mut sealed = vec![0; 2 + length];
        sealed[..2].copy_from_slice(&(length as u16).to_le_bytes());
        let written = self.cipher.write_message(0, &plain, &mut sealed[2..]);
        assert_eq!(written.ok(), Some(length), "terms of a legal length always seal");
        sealed
    }

    /// Decrypts the other end's `OpenRequest` or `OpenReply`, and removes it from `input`. `None` while it is incomplete.
    fn open<T: Message + Default>(&self, input: &mut Vec<u8>) -> Result<Option<T>, Refusal> {
        let Some((length, rest)) = input.split_first_chunk::<2>() else { return Ok(None) };
        let length = usize::from(u16::from_le_bytes(*length));
        if !(TAG_BYTES..=TERMS_BYTES_MAX).contains(&length) {
            return Err(Refusal::Garbage);
        }
        let Some(sealed) = rest.get(..length) else { return Ok(None) };
        let mut plain = vec![0; length];
        let opened = self.cipher.read_message(0, sealed, &mut plain).map_err(|_| Refusal::Garbage)?;
        let terms = T::decode(&plain[..opened]).map_err(|_| Refusal::Garbage)?;
        input.drain(..2 + length);
        Ok(Some(terms))
    }
}

/// Derives a record key from a handshake key, so that no key serves two ciphers.
fn record_key(secret: &[u8; 32]) -> [u8; 32] {
    let mut mac = Hmac::<Sha256>::new_from_slice(secret).expect("HMAC takes a key of any length");
    mac.update(b"ssi fabric records");
    mac.finalize().into_bytes().into()
}

/// Takes `N` bytes off the front, once they are there.
fn take<const N: usize>(input: &mut Vec<u8>) -> Option<[u8; N]> {
    let taken = *input.first_chunk::<N>()?;
    input.drain(..N);
    Some(taken)
}

/// The handshake state of the dialling end.
pub struct DialHandshake {
    versions: VersionRange,
    noise: Option<HandshakeState>,
    session: Option<(Hello, NoiseSession)>,
}

/// The dialling end's result of a handshake.
pub struct DialResult {
    /// The accepting end.
    pub peer: Peer,
    /// The negotiated protocol version.
    pub version: u16,
    /// The accepting end's grants and link parameters.
    pub welcome: OpenReply,
    /// The keys that encrypt the records.
    pub keys: RecordKeys,
}

impl std::fmt::Debug for DialResult {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Dialled({}, version {})", self.peer, self.version)
    }
}

impl DialHandshake {
    /// Starts a handshake, and returns the first bytes to send.
    pub fn begin(identity: &Identity) -> (DialHandshake, Vec<u8>) {
        DialHandshake::speaking(identity, VersionRange::default())
    }

    /// As `begin`, but offers only these versions.
    pub fn speaking(identity: &Identity, versions: VersionRange) -> (DialHandshake, Vec<u8>) {
        let key = &identity.keys.current;
        let preamble = Preamble::new(&identity.cluster, key, versions);
        let mut noise = noise(&identity.cluster, key, &preamble, true);
        let mut first = preamble.as_bytes().to_vec();
        let hello = Hello { peer: identity.local, version: versions.max };
        first.extend_from_slice(&write_hello(&mut noise, hello));
        (DialHandshake { versions, noise: Some(noise), session: None }, first)
    }

    /// Consumes handshake bytes from `input`, leaving those that follow the handshake.
    ///
    /// # Errors
    /// One of the ends refuses the other.
    pub fn advance(
        &mut self,
        input: &mut Vec<u8>,
        open: &dyn Fn(Peer) -> OpenRequest,
    ) -> Result<HandshakeStep<DialResult>, Refusal> {
        let Some((hello, agreed)) = &self.session else { return self.answered(input, open) };
        let Some(welcome) = agreed.open::<OpenReply>(input)? else { return Ok(HandshakeStep::More) };
        let (peer, version) = (hello.peer, hello.version);
        let keys = RecordKeys { send: agreed.keys.send, receive: agreed.keys.receive };
        Ok(HandshakeStep::Done(DialResult { peer, version, welcome, keys }))
    }

    fn answered(
        &mut self,
        input: &mut Vec<u8>,
        open: &dyn Fn(Peer) -> OpenRequest,
    ) -> Result<HandshakeStep<DialResult>, Refusal> {
        if let Some(answer) = input.first_chunk::<PREAMBLE_REPLY_BYTES>() {
            let answer: PreambleReply = zerocopy::transmute!(*answer);
            answer.check()?;
        }
        if input.len() < PREAMBLE_REPLY_BYTES + SEALED_HELLO_BYTES {
            return Ok(HandshakeStep::More);
        }
        input.drain(..PREAMBLE_REPLY_BYTES);
        let (Some(message), Some(mut noise)) = (take(input), self.noise.take()) else {
            return Err(Refusal::Garbage);
        };
        let hello = read_hello(&mut noise, &message)?;
        if !(self.versions.min..=self.versions.max).contains(&hello.version) {
            return Err(Refusal::Version);
        }
        let agreed = NoiseSession::new(noise, true);
        let third = agreed.seal(&open(hello.peer));
        self.session = Some((hello, agreed));
        Ok(HandshakeStep::Send(third))
    }
}

/// The handshake state of the accepting end.
#[derive(Default)]
pub struct AcceptHandshake {
    versions: VersionRange,
    preamble: Option<Preamble>,
    session: Option<(Peer, u16, NoiseSession)>,
}

/// The accepting end's result of a handshake. It must still reply, with `welcome`.
pub struct AcceptResult {
    /// The dialling end.
    pub peer: Peer,
    /// The negotiated protocol version.
    pub version: u16,
    /// The link parameters that the dialling end requests.
    pub open: OpenRequest,
    /// The keys that encrypt the records.
    pub keys: RecordKeys,
    session: NoiseSession,
}

impl std::fmt::Debug for AcceptResult {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Opened({}, version {})", self.peer, self.version)
    }
}

impl AcceptResult {
    /// Encrypts the `OpenReply` message for sending.
    pub fn welcome(&self, welcome: &OpenReply) -> Vec<u8> {
        self.session.seal(welcome)
    }
}

/// The plaintext reply to a refused connection. It is unauthenticated, so it is good only for an error message.
pub fn refusal(why: Refusal) -> Vec<u8> {
    PreambleReply::new(Some(why)).as_bytes().to_vec()
}

impl AcceptHandshake {
    /// An end that accepts only these versions.
    pub fn speaking(versions: VersionRange) -> AcceptHandshake {
        AcceptHandshake { versions, ..AcceptHandshake::default() }
    }

    /// True once this end's plaintext reply has been produced. Later bytes are encrypted, so a [`refusal`] would not be understood.
    pub fn has_answered(&self) -> bool {
        self.session.is_some()
    }

    /// True if no input has been consumed.
    pub fn is_fresh(&self) -> bool {
        self.preamble.is_none() && self.session.is_none()
    }

    /// Consumes handshake bytes from `input`, leaving those that follow the handshake.
    ///
    /// # Errors
    /// The other end is refused.
    pub fn advance(
        &mut self,
        input: &mut Vec<u8>,
        identity: &Identity,
    ) -> Result<HandshakeStep<AcceptResult>, Refusal> {
        if let Some((peer, version, session)) = self.session.take() {
            let Some(open) = session.open::<OpenRequest>(input)? else {
                self.session = Some((peer, version, session));
                return Ok(HandshakeStep::More);
            };
            let keys = RecordKeys { send: session.keys.send, receive: session.keys.receive };
            return Ok(HandshakeStep::Done(AcceptResult { peer, version, open, keys, session }));
        }
        let Some(preamble) = self.preamble.or_else(|| self.read_preamble(input)) else {
            return Ok(HandshakeStep::More);
        };
        let version = preamble.accept(&identity.cluster, self.versions);
        if let Err(Refusal::Garbage) = version {
            return Err(Refusal::Garbage);
        }
        let Some(message) = take::<SEALED_HELLO_BYTES>(input) else { return Ok(HandshakeStep::More) };
        let version = version?;
        let (key, joins) = identity.keys.find(&preamble).ok_or(Refusal::WrongKey)?;
        let mut noise = noise(&identity.cluster, key, &preamble, false);
        let hello = read_hello(&mut noise, &message)?;
        // A joining key admits only `NEWCOMER`, and a member's key never does.
        if joins != (hello.peer.node == NEWCOMER) {
            return Err(Refusal::WrongKey);
        }
        let mut reply = PreambleReply::new(None).as_bytes().to_vec();
        reply.extend_from_slice(&write_hello(&mut noise, Hello { peer: identity.local, version }));
        self.session = Some((hello.peer, version, NoiseSession::new(noise, false)));
        Ok(HandshakeStep::Send(reply))
    }

    fn read_preamble(&mut self, input: &mut Vec<u8>) -> Option<Preamble> {
        let bytes = take::<PREAMBLE_BYTES>(input)?;
        self.preamble = Preamble::read_from_bytes(&bytes).ok();
        self.preamble
    }
}

impl Keys {
    /// A key set with only a current key.
    pub fn one(key: ClusterKey) -> Keys {
        Keys { current: key, also: Vec::new(), joining: Vec::new() }
    }

    /// The keys that authenticate members, that is, all but the joining keys.
    pub fn of_members(&self) -> impl Iterator<Item = &ClusterKey> {
        std::iter::once(&self.current).chain(&self.also)
    }

    /// The key that the preamble names, and whether it is a joining key.
    fn find(&self, preamble: &Preamble) -> Option<(&ClusterKey, bool)> {
        let members = self.of_members().map(|key| (key, false));
        let joining = self.joining.iter().map(|key| (key, true));
        members.chain(joining).find(|(key, _)| preamble.means(key))
    }
}

#[cfg(test)]
#[path = "noise_tests.rs"]
mod tests;
