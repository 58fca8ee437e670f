//! Calls and transfers over one chosen path, for `ssi fabric test`. This is plumbing, and no part of the crate's API.

use super::Endpoint;
use super::call::{self, AnonymousPeer, CallFuture};
use super::shared::EndpointState;
use crate::engine::Transfer;
use crate::provider::LinkError;
use crate::{Error, Message, Priority, Provider, RemoteKey, ServiceId, Span};
use std::sync::Arc;
use std::time::Duration;

/// A session of its own that uses the bulk lane of one path, and never falls back to another. Dropping it closes its link.
pub struct PathProbe<'a> {
    shared: &'a Arc<EndpointState>,
    peer: AnonymousPeer<'a>,
}

impl Endpoint {
    /// A probe of the path that a [`LinkStatus`](crate::LinkStatus) names; `None` if it goes through a relay.
    #[doc(hidden)]
    pub fn probe_path(&self, provider: Provider, place: &str) -> Option<PathProbe<'_>> {
        let shared = self.shared();
        Some(PathProbe { shared, peer: AnonymousPeer::on_path(shared, provider, place)? })
    }
}

impl PathProbe<'_> {
    /// As [`Endpoint::call`]. The error of the first call says why the path cannot be connected.
    ///
    /// # Errors
    /// As [`Endpoint::call`].
    pub async fn call(
        &self,
        service: ServiceId,
        request: Message,
        deadline: Duration,
    ) -> Result<Message, Error> {
        let request = call::request(service, Priority::Data, request, deadline, false)?;
        CallFuture::begin(self.shared, |engine, now| engine.call_remote(self.peer.index(), request, now))?
            .await
    }

    /// As [`Endpoint::write`].
    ///
    /// # Errors
    /// As [`Endpoint::write`].
    pub async fn write(
        &self,
        key: &RemoteKey,
        offset: u64,
        from: Span,
        timeout: Duration,
    ) -> Result<(), Error> {
        self.transfer(Transfer { write: true, key: *key, offset, pieces: vec![from], notify: false, timeout })
            .await
    }

    /// As [`Endpoint::read`].
    ///
    /// # Errors
    /// As [`Endpoint::read`].
    pub async fn read(
        &self,
        key: &RemoteKey,
        offset: u64,
        into: Span,
        timeout: Duration,
    ) -> Result<(), Error> {
        self.transfer(Transfer {
            write: false,
            key: *key,
            offset,
            pieces: vec![into],
            notify: false,
            timeout,
        })
        .await
    }

    async fn transfer(&self, transfer: Transfer) -> Result<(), Error> {
        self.shared.transfer(|_| self.peer.index(), transfer).await
    }

    /// How many threads carry the probe's transfers now.
    pub fn threads(&self) -> usize {
        self.shared.with(|engine, _| engine.routes_up(self.peer.index())).max(1)
    }

    /// Why the probe first lost its link, if it has. Calls and transfers hide a loss, because they reconnect.
    pub fn first_loss(&self) -> Option<LinkError> {
        self.shared.with(|engine, _| engine.first_loss(self.peer.index()))
    }
}
