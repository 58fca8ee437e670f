//! How a payload gets to another node: inside its message, or by a one-sided transfer that the object server makes.
//! On an encrypted path it is sealed for that. Whatever fails, the message remains, which its link encrypts.

use super::Peers;
use super::access::{
    EMULATED_BYTES_MIN, ONE_SIDED_BYTES_MIN, PAYLOAD_RIGHTS, RemoteAccessGuard, TARGET_RIGHTS,
};
use super::buffers::Buffer;
use super::payload::{SealedPayload, WritePayload, aligned_range};
use super::pool::{PooledBuffer, Pools};
use crate::model::checksum::RangeChecksums;
use crate::model::{Error, StoreNumber};
use crate::rpc::{ObjectCall, ObjectRequest, ObjectResponse, RemoteBuffer, SealedBuffer, TRANSFER_BYTES_MAX};
use base::NodeId;
use bytes::Bytes;
use fabric::payload::{Cipher, Seal};
use fabric::{Peer, Provider, RemoteKey, Role, Security, Span};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

/// After this timeout of a one-sided transfer, the payload is sent inside the RPC instead.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(15);

pub struct Ciphers {
    /// The cipher that this node prefers. It also accepts AES-GCM.
    pub own: Cipher,
    /// The same of other nodes, by their latest responses. Release 0.4 has none.
    others: Mutex<HashMap<NodeId, Option<Cipher>>>,
}

impl Ciphers {
    pub fn new(own: Cipher) -> Ciphers {
        Ciphers { own, others: Mutex::default() }
    }

    /// A node that has not answered yet is offered what all accept, so that the first burst moves one-sidedly too.
    fn of(&self, node: NodeId) -> Option<Cipher> {
        self.others.lock().get(&node).copied().unwrap_or(Some(Cipher::AesGcm))
    }

    pub fn learn(&self, node: NodeId, response: &ObjectResponse) {
        self.others.lock().insert(node, response.cipher.map(|_| response.cipher()));
    }

    fn accepts(&self, seal: &Seal) -> bool {
        [Cipher::AesGcm, self.own].contains(&seal.cipher())
    }
}

#[derive(Clone, Copy, PartialEq)]
enum Carriage {
    InMessage,
    Plain,
    Sealed(Cipher),
}

/// The requesting side.
impl Peers {
    fn carriage(&self, node: NodeId, length: usize) -> Carriage {
        let is_worthwhile = length >= ONE_SIDED_BYTES_MIN && node != self.local();
        let Some(endpoint) = self.transport.fabric().filter(|_| is_worthwhile) else {
            return Carriage::InMessage;
        };
        let (provider, security) = endpoint.path_to(Peer { node, role: Role::Data }).unzip();
        let is_encrypted = security
            .map_or_else(|| endpoint.rdma_status().encrypted, |security| security == Security::Encrypted);
        match self.ciphers.of(node) {
            _ if length < EMULATED_BYTES_MIN && provider != Some(Provider::Verbs) => Carriage::InMessage,
            // The buffers of release 0.4 are too small.
            None if length > TRANSFER_BYTES_MAX => Carriage::InMessage,
            Some(other) if is_encrypted => Carriage::Sealed(self.ciphers.own.agreed_with(other)),
            _ => Carriage::Plain,
        }
    }

    /// Gives the payload the form in which it goes to `node`, so that all copies can share that work.
    pub async fn prepare(&self, node: NodeId, offset: u64, payload: &mut WritePayload, pools: &Pools) {
        self.prepare_as(self.carriage(node, payload.len()), node, offset, payload, pools).await;
    }

    /// `None` if there is no buffer for that form.
    async fn prepare_as(
        &self,
        carriage: Carriage,
        node: NodeId,
        offset: u64,
        payload: &mut WritePayload,
        pools: &Pools,
    ) -> Option<()> {
        let needs_copy = match carriage {
            Carriage::Sealed(cipher) => {
                payload.sealed.take_if(|sealed| ![Cipher::AesGcm, cipher].contains(&sealed.seal.cipher()));
                if payload.sealed.is_none() {
                    let buffer = Box::pin(pools.sealed.take_unless_stalled(payload.len())).await?;
                    payload.sealed = Some(Arc::new(SealedPayload::new(cipher, &payload.slices(), buffer)?));
                }
                false
            }
            Carriage::Plain => payload.place().is_none(),
            // The fabric keeps a message to another node for too long for a pooled buffer.
            Carriage::InMessage => !payload.is_contiguous() && node == self.local(),
        };
        if needs_copy {
            let buffer =
                Box::pin(pools.plain.take_unless_stalled(aligned_range(offset, payload.len()).end)).await?;
            if carriage == Carriage::Plain {
                buffer.register(Some(PAYLOAD_RIGHTS));
            }
            *payload = payload.copied_into(buffer, offset);
        }
        Some(())
    }

    /// As [`Peers::object`], for a request with a payload, which may be empty.
    pub async fn send_payload(
        &self,
        store: StoreNumber,
        mut request: ObjectRequest,
        mut payload: WritePayload,
        pools: &Pools,
    ) -> Result<(ObjectResponse, Bytes), Error> {
        let (node, offset) = (store.node(), request.payload_offset());
        // An append that release 0.4 has refused would count as resent.
        let is_first_append = matches!(request.call, Some(ObjectCall::Append(_)))
            && !self.ciphers.others.lock().contains_key(&node);
        let carriage = if is_first_append { Carriage::InMessage } else { self.carriage(node, payload.len()) };
        let is_prepared = self.prepare_as(carriage, node, offset, &mut payload, pools).await.is_some();
        (request.buffer, request.sealed) = (None, None);
        if is_prepared && carriage != Carriage::InMessage {
            payload.sealed.take_if(|_| carriage == Carriage::Plain);
            if let Some(response) = Box::pin(self.offer(store, &mut request, &payload)).await? {
                return Ok((response, Bytes::new()));
            }
        }
        self.object(store, request, payload.bytes(), &RemoteAccessGuard::default()).await
    }

    /// Has the store fetch the payload. `None` if it has not, so that the request must be sent with it.
    async fn offer(
        &self,
        store: StoreNumber,
        request: &mut ObjectRequest,
        payload: &WritePayload,
    ) -> Result<Option<ObjectResponse>, Error> {
        let sealed = payload.sealed.as_ref().inspect(|sealed| sealed.buffer.register(Some(PAYLOAD_RIGHTS)));
        let place = sealed.map(|sealed| &sealed.buffer.place).or(payload.place());
        let (exposure, mut offer) = (RemoteAccessGuard::new(place, PAYLOAD_RIGHTS), request.clone());
        let Some(buffer) = exposure.grant(store.node(), 0..payload.len()) else { return Ok(None) };
        match sealed.map(|sealed| sealed.seal.clone()) {
            None => offer.buffer = Some(buffer),
            seal => offer.sealed = Some(Box::new(SealedBuffer { buffer, seal, ..SealedBuffer::default() })),
        }
        let (response, _) = self.object(store, offer, Bytes::new(), &exposure).await?;
        request.is_resent |= !response.is_unplaced;
        // A store of release 0.4 sees no payload, and refuses the request.
        let is_ignored = sealed.is_some() && response.cipher.is_none();
        Ok((!response.transfer_failed && !is_ignored).then_some(response))
    }

    /// As [`Peers::object`], for a read. Its data is in the bulk, or else in `range` of the exposed buffer, which must
    /// be this call's alone.
    pub async fn read_payload(
        &self,
        store: StoreNumber,
        mut request: ObjectRequest,
        (exposure, range): (&RemoteAccessGuard<'_>, Range<usize>),
        pools: &Pools,
    ) -> Result<(ObjectResponse, Bytes), Error> {
        match (self.carriage(store.node(), range.len()), exposure.span(range.clone())) {
            (Carriage::Sealed(cipher), Some(into)) => {
                if let Some(reply) =
                    Box::pin(self.read_sealed(store, request.clone(), cipher, into, pools)).await?
                {
                    return Ok(reply);
                }
            }
            (Carriage::Plain, _) => request.buffer = exposure.grant(store.node(), range),
            _ => {}
        }
        self.object(store, request, Bytes::new(), exposure).await
    }

    /// `None` if the read has to be made in another way.
    async fn read_sealed(
        &self,
        store: StoreNumber,
        mut request: ObjectRequest,
        cipher: Cipher,
        into: Span,
        pools: &Pools,
    ) -> Result<Option<(ObjectResponse, Bytes)>, Error> {
        let Some(landing) = pools.sealed.take_unless_stalled(into.length()).await else { return Ok(None) };
        landing.register(Some(TARGET_RIGHTS));
        let (peers, length) = (self.clone(), into.length());
        let call = async move {
            let exposure = RemoteAccessGuard::new(Some(&landing.place), TARGET_RIGHTS);
            let wish = |buffer| Box::new(SealedBuffer { buffer, seal: None, cipher: cipher.into() });
            request.sealed = exposure.grant(store.node(), 0..length).map(wish);
            let reply = peers.object(store, request, Bytes::new(), &exposure).await;
            drop(exposure);
            reply.map(|reply| (reply, landing))
        };
        // Read-ahead is often cancelled. That would revoke the key, and the store's RDMA write would break its link.
        let ((mut response, bulk), landing) = self.transport.finish(call).await?;
        let Some(seal) = response.seal.take() else { return Ok(Some((response, bulk))) };
        let into = into.part(0, response.length as usize).filter(|_| self.ciphers.accepts(&seal));
        Ok(into
            .and_then(|into| open(store.node(), &seal, &landing, &into, &mut |_| ()))
            .map(|()| (response, bulk)))
    }
}

/// The object server's side.
impl Peers {
    /// Fetches the payload that a request offers, and computes its checksums.
    pub async fn pull(
        &self,
        from: NodeId,
        request: &ObjectRequest,
        pools: &Pools,
    ) -> Option<(WritePayload, Vec<u32>)> {
        let (source, offset) = (request.remote_buffer()?, request.payload_offset());
        let range = aligned_range(offset, source.length as usize);
        let mut plain = pools.plain.take(range.end).await?;
        let Some(sealed) = &request.sealed else {
            self.pull_into(&mut plain, range.clone(), source).await?;
            let payload = WritePayload::in_buffer(Buffer::Pooled(plain), range);
            let checksums = payload.checksums(offset);
            return Some((payload, checksums));
        };
        let seal = sealed.seal.clone().filter(|seal| self.ciphers.accepts(seal))?;
        let (mut buffer, mut checksums) =
            (pools.sealed.take_unless_stalled(range.len()).await?, RangeChecksums::at(offset));
        self.pull_into(&mut buffer, 0..range.len(), source).await?;
        open(from, &seal, &buffer, &plain.place.span(range.clone())?, &mut |segment| checksums.add(segment))?;
        let mut payload = WritePayload::in_buffer(Buffer::Pooled(plain), range);
        payload.sealed = Some(Arc::new(SealedPayload { buffer, seal }));
        Some((payload, checksums.finish()))
    }

    async fn pull_into(
        &self,
        buffer: &mut PooledBuffer,
        range: Range<usize>,
        from: &RemoteBuffer,
    ) -> Option<()> {
        let (key, span) = (key_of(from)?, buffer.place.span(range)?);
        buffer.register(None);
        let transfer =
            async { succeeded(self.endpoint().read(&key, from.offset, &[span], TRANSFER_TIMEOUT).await) };
        buffer.filled_by(transfer).await
    }

    /// Places `range` of a buffer where the request asks, and completes the response. `None` if it has not been placed.
    pub async fn push(
        &self,
        request: &ObjectRequest,
        (buffer, range): (&Buffer, Range<usize>),
        response: &mut ObjectResponse,
        pools: &Pools,
    ) -> Option<()> {
        let (to, mut sealed) = (request.remote_buffer()?, None);
        let (source, range) = match &request.sealed {
            None => (buffer.pooled()?, range),
            Some(wish) => {
                let into = pools.sealed.take_unless_stalled(range.len()).await?;
                let cipher = self.ciphers.own.agreed_with(wish.cipher());
                (
                    &sealed.insert(SealedPayload::new(cipher, &[&buffer[range.clone()]], into)?).buffer,
                    0..range.len(),
                )
            }
        };
        source.register(None);
        let (key, span) = (key_of(to)?, source.place.span(range)?);
        response.transfer_failed = true;
        succeeded(self.endpoint().write(&key, to.offset, &[span], TRANSFER_TIMEOUT).await)?;
        (response.transfer_failed, response.seal) = (false, sealed.map(|sealed| Box::new(sealed.seal)));
        Some(())
    }
}

/// Opens a payload into plain memory that the caller's request has to itself, and of which no slice exists.
#[expect(unsafe_code, reason = "the pieces of a read share one buffer")]
fn open(
    from: NodeId,
    seal: &Seal,
    sealed: &PooledBuffer,
    into: &Span,
    inspect: &mut dyn FnMut(&[u8]),
) -> Option<()> {
    // SAFETY: a write's buffer is fresh from its pool. A read's is borrowed by its guard, and its pieces are disjoint.
    let opened = unsafe { seal.open(&sealed.place.span(0..into.length())?, into, inspect) };
    opened
        .inspect_err(|error| tracing::warn!(%from, %error, "a payload does not open, and is sent again"))
        .ok()
}

fn key_of(buffer: &RemoteBuffer) -> Option<RemoteKey> {
    RemoteKey::decode(buffer.key[..].try_into().ok()?).ok()
}

fn succeeded(transfer: Result<(), fabric::Error>) -> Option<()> {
    transfer.inspect_err(|error| tracing::debug!(%error, "a one-sided transfer failed")).ok()
}
