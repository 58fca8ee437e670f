//! Rejecting clients, and ending the sessions of those that disconnect.

use super::home::{GRACE, failed};
use super::session::SessionId;
use crate::daemon::limits::{ROOT_SESSIONS, SESSIONS_MAX};
use crate::daemon::{ClientId, Effect, ProcessControl, TimerKind};
use crate::wire::Credentials;
use crate::wire::client::{Event as ClientEvent, ToClient};
use crate::wire::placeholder::OrphanReason;
use rustix::io::Errno;

impl ProcessControl {
    /// True if another session may begin. The last slots are reserved, so that root cannot be locked out.
    pub(in crate::daemon) fn has_room_for(&self, who: &Credentials) -> bool {
        let most = if who.uid == 0 { SESSIONS_MAX } else { SESSIONS_MAX - ROOT_SESSIONS };
        self.sessions.len() < most
    }

    /// Rejects a client by failing its first task, which it reports to its user.
    pub(in crate::daemon) fn reject_client(&mut self, client: ClientId) {
        let what = format!("start another command on this node: {} are already running", self.sessions.len());
        let event = Some(ClientEvent::Failed(failed(Errno::AGAIN, what, self.config.node)));
        self.effects.push(Effect::Client { client, message: ToClient { index: 0, event } });
        self.close(client, "there are too many sessions on this node");
    }

    pub(in crate::daemon) fn client_closed(&mut self, client: ClientId) {
        let Some(number) = self.clients.remove(&client) else { return };
        let Some(session) = self.sessions.get_mut(&number) else { return };
        session.client = None;
        if session.tasks.is_empty() {
            return self.end_session(number);
        }
        let until = self.now + GRACE;
        session.away_until = Some(until);
        self.due.insert((until, TimerKind::Session(number)));
    }

    pub(in crate::daemon) fn session_due(&mut self, number: SessionId) {
        let Some(session) = self.sessions.get(&number) else { return };
        if session.away_until.is_none_or(|until| until > self.now) {
            return;
        }
        for index in session.tasks.keys().copied().collect::<Vec<_>>() {
            self.remove_task(self.task_id(number, index), OrphanReason::default());
        }
        self.end_session(number);
    }

    /// Ends a session and records its usage.
    pub(in crate::daemon) fn end_session(&mut self, id: SessionId) {
        let usage = self.sessions.remove(&id).map(|session| session.usage);
        let finished = usage.and_then(|usage| usage.finish(self.config.node, id.uid));
        self.effects.extend(finished.map(Effect::Finished));
    }

    pub(in crate::daemon) fn close(&mut self, client: ClientId, why: &str) {
        self.effects.push(Effect::CloseClient { client, why: why.to_owned() });
        self.client_closed(client);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::daemon::CoreConfig;
    use crate::wire::client::Hello;
    use base::{NodeId, PidRegions, Time};

    #[test]
    fn who_is_one_too_many_hears_why_and_root_never_is() {
        let config = CoreConfig { node: NodeId(1), regions: PidRegions::new(16_384).unwrap(), life: 1 };
        let (mut core, _) = ProcessControl::start(config, Time(0));
        let mut open = |number: u64, uid: u32| {
            let credentials = Credentials { uid, gid: uid, groups: Vec::new() };
            let hello = Hello { session: number, again: false };
            core.open_client(ClientId(number), &hello, credentials, 0, false);
            std::mem::take(&mut core.effects)
        };
        let users = (SESSIONS_MAX - ROOT_SESSIONS) as u64;
        assert!((1..=users).all(|number| open(number, 1_000).is_empty()));
        let turned_away = open(users + 1, 1_001);
        let is_told = |effect: &Effect| {
            matches!(
                effect,
                Effect::Client { message: ToClient { index: 0, event: Some(ClientEvent::Failed(_)) }, .. }
            )
        };
        assert!(
            is_told(&turned_away[0]) && matches!(turned_away[1], Effect::CloseClient { .. }),
            "{turned_away:?}"
        );
        assert!(open(users + 2, 0).is_empty());
    }
}
