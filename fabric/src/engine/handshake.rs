//! Runs the handshake of a connection setup: mutual authentication and negotiation of link parameters.

use super::outbound::PeerPath;
use super::setups::{ConnectionSetup, HandshakeResult, SetupError, SetupOrigin, SetupPhase};
use super::{Engine, TimerEvent};
use crate::provider::Provider;
use crate::setup::{
    AcceptResult, DialHandshake, HandshakeStep, Identity, OpenReply, OpenRequest, RELAY_MAGIC, Security,
    encode_relay_header, read_relay_header, refusal,
};
use crate::{Peer, Refusal};
use base::time::Time;
use std::io;

impl Engine {
    /// Advances a setup as far as possible without blocking.
    pub(super) fn step_setup(&mut self, number: u64, now: Time) {
        let Some(mut setup) = self.setups.take(number) else { return };
        if matches!(setup.phase, SetupPhase::ShmSetup(..)) {
            return self.step_shm_setup(setup, now);
        }
        if matches!(setup.phase, SetupPhase::PathTest(_)) {
            return self.poll_path_test(setup, now);
        }
        match self.advance(&mut setup, now) {
            Ok(None) => match setup.phase {
                SetupPhase::Relay(to) => self.relay_connection(setup, to, now),
                SetupPhase::HandOver(_, shard) => self.hand_over(setup, shard),
                _ => self.setups.insert(setup),
            },
            Ok(Some(authenticated)) => self.start_link(setup, authenticated, now),
            Err(error) => self.setup_failed(setup, error, now),
        }
    }

    fn advance(
        &mut self,
        setup: &mut ConnectionSetup,
        now: Time,
    ) -> Result<Option<HandshakeResult>, SetupError> {
        if matches!(setup.phase, SetupPhase::Connecting) {
            if !setup.is_connected()? {
                return Ok(None);
            }
            let (dialling, first) = DialHandshake::begin(&self.identity);
            setup.output = self.relay_prefix(setup);
            setup.output.extend(first);
            setup.phase = SetupPhase::Dialling(Box::new(dialling));
            // The connect timeout is replaced by the handshake timeout.
            setup.deadline = now + self.limits.handshake;
            self.timers.set(setup.deadline, TimerEvent::Setup(setup.number));
        }
        loop {
            let sent = setup.send()?;
            // Stop reading once the `OpenReply` is being sent: later bytes belong to the link, and on a Unix socket they carry
            // descriptors.
            if !matches!(setup.phase, SetupPhase::Welcoming(..)) {
                setup.receive()?;
            }
            let authenticated = match &mut setup.phase {
                SetupPhase::Dialling(_) => self.step_dialler(setup)?,
                SetupPhase::Accepting(_) => self.step_acceptor(setup)?,
                SetupPhase::Preparing(_) => self.resume_welcome(setup)?.then_some(None),
                SetupPhase::Welcoming(..) if sent => Some(finish_welcome(setup)),
                SetupPhase::Welcoming(..)
                | SetupPhase::Connecting
                | SetupPhase::ShmSetup(..)
                | SetupPhase::PathTest(_)
                | SetupPhase::HandOver(..)
                | SetupPhase::Relay(_) => None,
            };
            match authenticated {
                Some(Some(authenticated)) => return Ok(Some(authenticated)),
                Some(None) => {}
                None if setup.ended => return Err(closed_early(&setup.origin)),
                None => return Ok(None),
            }
        }
    }

    /// The relay header to send first; empty for a direct connection.
    fn relay_prefix(&mut self, setup: &ConnectionSetup) -> Vec<u8> {
        let Identity { keys, cluster, .. } = &self.identity;
        let SetupOrigin::Outbound { remote } = setup.origin else { return Vec::new() };
        let Some(remote) = self.outbound.get_mut(remote) else { return Vec::new() };
        let path = remote.path_of_setup(setup.number).map(|(path, _)| &remote.paths[path]);
        let is_relayed = path.is_some_and(PeerPath::is_relayed);
        remote
            .peer
            .filter(|_| is_relayed)
            .map_or(Vec::new(), |peer| encode_relay_header(peer, &keys.current, cluster))
    }

    /// One step of the dialling end. `None`: needs input. `Some(None)`: made progress. `Some(Some)`: finished.
    fn step_dialler(
        &mut self,
        setup: &mut ConnectionSetup,
    ) -> Result<Option<Option<HandshakeResult>>, SetupError> {
        let SetupOrigin::Outbound { remote } = setup.origin else { return Ok(None) };
        let mut terms = self.open_message(remote, setup.number)?;
        if terms.provider == provider_number(Provider::Verbs) {
            terms.queue_pair = self.offer_queue_pair(setup, &terms)?;
            // A peer that has closed the connection may have said why, so its input is read without a queue pair.
            if terms.queue_pair.is_none() && !setup.ended {
                return Ok(None);
            }
        }
        let SetupPhase::Dialling(dialling) = &mut setup.phase else { return Ok(None) };
        Ok(match dialling.advance(&mut setup.input, &|_| terms.clone())? {
            HandshakeStep::More => None,
            HandshakeStep::Send(bytes) => {
                setup.output.extend(bytes);
                Some(None)
            }
            HandshakeStep::Done(dialled) => Some(Some(HandshakeResult::Dialled(dialled))),
        })
    }

    pub(super) fn open_message(&mut self, at: usize, number: u64) -> Result<OpenRequest, SetupError> {
        let (encrypted, host) = (self.security == Security::Encrypted, self.host.clone());
        let found = self.outbound.get_mut(at).and_then(|remote| {
            let (path, lane) = remote.path_of_setup(number)?;
            Some((remote.session, path, lane, remote.paths[path].provider))
        });
        let (session, path, lane, provider) =
            found.ok_or_else(|| io::Error::other("the connection is no longer needed"))?;
        Ok(OpenRequest {
            session,
            lane: lane as u32,
            provider: provider_number(provider),
            encrypted,
            host,
            queue_pair: None,
            rail: path as u32,
        }
        .for_route(self.outbound[at].route.as_ref().map(|route| route.number)))
    }

    fn step_acceptor(
        &mut self,
        setup: &mut ConnectionSetup,
    ) -> Result<Option<Option<HandshakeResult>>, SetupError> {
        let SetupPhase::Accepting(accepting) = &mut setup.phase else { return Ok(None) };
        if accepting.is_fresh() && setup.input.starts_with(&RELAY_MAGIC) {
            if let Some(to) =
                read_relay_header(&mut setup.input, &self.identity.keys, &self.identity.cluster)?
            {
                setup.phase = SetupPhase::Relay(to);
            }
            return Ok(None);
        }
        match accepting.advance(&mut setup.input, &self.identity)? {
            HandshakeStep::More => Ok(None),
            HandshakeStep::Send(bytes) => {
                setup.output.extend(bytes);
                Ok(Some(None))
            }
            HandshakeStep::Done(opened) => match self.shard_for(opened.peer, &opened.open) {
                Some(shard) => {
                    setup.phase = SetupPhase::HandOver(Box::new(opened), shard);
                    Ok(None)
                }
                None => self.begin_welcome(setup, Box::new(opened)).map(|()| Some(None)),
            },
        }
    }

    /// Queues the `OpenReply` if its queue pair has become ready, and returns whether it has.
    fn resume_welcome(&mut self, setup: &mut ConnectionSetup) -> Result<bool, SetupError> {
        if let SetupPhase::Preparing(opened) = std::mem::replace(&mut setup.phase, SetupPhase::Connecting) {
            self.begin_welcome(setup, opened)?;
        }
        Ok(matches!(setup.phase, SetupPhase::Welcoming(..)))
    }

    /// Queues the `OpenReply` for an authenticated peer, or begins to wait for its queue pair.
    pub(super) fn begin_welcome(
        &mut self,
        setup: &mut ConnectionSetup,
        opened: Box<AcceptResult>,
    ) -> Result<(), SetupError> {
        let Some(welcome) = self.welcome(&opened, setup)? else {
            setup.phase = SetupPhase::Preparing(opened);
            return Ok(());
        };
        setup.output.extend(opened.welcome(&welcome));
        if !welcome.refused.is_empty() {
            // Send the reason for the refusal only if the socket takes it at once.
            let _ = setup.send();
            return Err(SetupError::Unsupported(welcome.refused));
        }
        let inbound = self.inbound.index_of(opened.peer, opened.open.session);
        let inbound = inbound.ok_or_else(|| io::Error::other("the session has already ended"))?;
        setup.phase = SetupPhase::Welcoming(opened, inbound);
        Ok(())
    }

    /// Builds the `OpenReply`, the handshake's last message; `None` while its queue pair is being created.
    fn welcome(
        &mut self,
        opened: &AcceptResult,
        setup: &ConnectionSetup,
    ) -> Result<Option<OpenReply>, SetupError> {
        let open = &opened.open;
        if open.lane > 1 {
            return Err(Refusal::Garbage.into());
        }
        if self.refuses_route(opened.peer, open) {
            let refused = super::shard::NO_ROOM.into();
            return Ok(Some(OpenReply { refused, encrypted: open.encrypted, ..OpenReply::default() }));
        }
        let verbs = open.provider == provider_number(Provider::Verbs);
        let provider = match setup.origin {
            SetupOrigin::Inbound { local: true, .. } => Provider::Shm,
            _ if verbs => Provider::Verbs,
            _ => Provider::Tcp,
        };
        let carries = open.provider == provider_number(provider) && self.providers_allow(provider);
        let mut refused =
            if carries { String::new() } else { format!("{provider} is not accepted at this address") };
        let mut queue_pair = None;
        if carries && verbs {
            match self.accept_queue_pair(setup, opened) {
                Ok(None) => return Ok(None),
                Ok(ours) => queue_pair = ours,
                Err(error) => refused = error.to_string(),
            }
        }
        Ok(Some(OpenReply { refused, queue_pair, ..self.grant_session(opened.peer, open) }))
    }

    /// Creates or resumes the inbound session, and returns an `OpenReply` with its call slots and credit.
    pub(super) fn grant_session(&mut self, peer: Peer, open: &OpenRequest) -> OpenReply {
        for former in self.inbound.abandoned(peer, open) {
            self.inbound.remove(former);
        }
        let resumed = self.inbound.index_of(peer, open.session).is_some();
        let incarnation = self.random();
        let inbound = self.inbound.find_or_insert(peer, open, &self.grants, incarnation);
        if !resumed {
            self.start_session_timer(open.session);
        }
        OpenReply {
            resumed,
            life: self.inbound.at(inbound).map_or(0, |inbound| inbound.incarnation),
            slots: self.grants.slots.map(u32::from).to_vec(),
            window_kib: self.grants.window_kib.to_vec(),
            encrypted: open.encrypted || self.security == Security::Encrypted,
            host: self.host.clone(),
            shm: self.acceptor.shm_path(),
            queue_pair: None,
            rails: self.acceptor.rails(&self.devices),
            refused: String::new(),
        }
        .with_shards(self.routes.shards)
    }

    /// Handles a setup's timeout.
    pub(super) fn setup_timed_out(&mut self, number: u64, now: Time) {
        let Some(setup) = self.setups.take(number) else { return self.simulated_dial_timed_out(number, now) };
        // The connect timer has fired during a later phase, whose own deadline applies.
        if matches!(setup.phase, SetupPhase::Dialling(_) | SetupPhase::PathTest(_)) && now < setup.deadline {
            self.setups.insert(setup);
            return;
        }
        let error = match &setup.origin {
            SetupOrigin::Outbound { .. } if matches!(setup.phase, SetupPhase::PathTest(_)) => {
                self.rdma_setups.path_timed_out(number).into()
            }
            SetupOrigin::Outbound { .. } => io::Error::from(io::ErrorKind::TimedOut).into(),
            SetupOrigin::Inbound { .. } if matches!(setup.phase, SetupPhase::Preparing(_)) => {
                SetupError::Unsupported(super::rdma_setup::SLOW_DEVICE.into())
            }
            SetupOrigin::Inbound { .. } => Refusal::TooSlow.into(),
        };
        self.setup_failed(setup, error, now);
    }

    pub(super) fn setup_failed(&mut self, setup: ConnectionSetup, error: SetupError, now: Time) {
        let (number, origin) = (setup.number, setup.origin.clone());
        if let (SetupPhase::Accepting(accepting), SetupError::Refused(why), Some(stream)) =
            (&setup.phase, &error, &setup.stream)
            && !accepting.has_answered()
        {
            // Best effort: the connection is refused even if the reason cannot be sent.
            let _ = rustix::net::send(stream, &refusal(*why), rustix::net::SendFlags::NOSIGNAL);
        }
        let has_left = matches!(error, SetupError::Refused(Refusal::Stranger) | SetupError::Io(_));
        let (is_known, is_silent) = match &setup.phase {
            SetupPhase::Accepting(accepting) => {
                (accepting.has_answered(), accepting.is_fresh() && setup.input.is_empty())
            }
            _ => (true, false),
        };
        self.close_setup(setup);
        match origin {
            SetupOrigin::Outbound { remote } => self.dial_failed(remote, number, error, now),
            // A member abandons a dial when another path wins or it shuts down. Neither that nor a connection that sent nothing
            // deserves a warning.
            SetupOrigin::Inbound { from, .. } if has_left && (is_known || is_silent) => {
                if is_silent {
                    self.acceptor.count(Refusal::Stranger);
                }
                tracing::debug!(%from, "dropping an unneeded connection");
            }
            SetupOrigin::Inbound { from, .. } => match error {
                SetupError::Refused(why) => self.acceptor.refuse(&from, why),
                SetupError::Io(_) => self.acceptor.refuse(&from, Refusal::Stranger),
                SetupError::Unsupported(why) => tracing::debug!(%from, %why, "link rejected"),
            },
        }
    }

    /// Closes a setup that is no longer needed.
    pub(super) fn drop_setup(&mut self, number: u64) {
        if let Some(setup) = self.setups.take(number) {
            self.close_setup(setup);
        }
    }

    pub(super) fn close_setup(&mut self, setup: ConnectionSetup) {
        self.release(setup.token);
        self.rdma_setups.remove(setup.number, &mut self.reactor);
        if let Some(stream) = &setup.stream {
            // Ignore the error: the socket may never have been registered with the reactor.
            let _ = self.reactor.forget(stream);
        }
        if let SetupPhase::ShmSetup(passing, _) = setup.phase {
            passing.close(&mut self.reactor);
        }
    }
}

/// The wire code of a transport in the [`OpenRequest`] handshake message.
pub(super) fn provider_number(provider: Provider) -> u32 {
    match provider {
        Provider::Sim => 0,
        Provider::Shm => 1,
        Provider::Verbs => 2,
        Provider::Tcp => 3,
    }
}

/// Ends the handshake once the `OpenReply` message has been sent.
fn finish_welcome(setup: &mut ConnectionSetup) -> Option<HandshakeResult> {
    match std::mem::replace(&mut setup.phase, SetupPhase::Connecting) {
        SetupPhase::Welcoming(opened, inbound) => Some(HandshakeResult::Accepted(*opened, inbound)),
        _ => None,
    }
}

/// The error for a connection that the other end closed during the handshake.
fn closed_early(origin: &SetupOrigin) -> SetupError {
    match origin {
        SetupOrigin::Outbound { .. } => io::Error::from(io::ErrorKind::ConnectionReset).into(),
        // A client that closes before authenticating counts as a foreign protocol, not as an I/O error.
        SetupOrigin::Inbound { .. } => Refusal::Stranger.into(),
    }
}
