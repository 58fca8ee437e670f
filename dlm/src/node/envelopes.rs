//! Sends this node's messages, and dispatches incoming ones to their handlers.
//!
//! Invariant: a message from a future era is held until that era begins here. A message from an ended incarnation is dropped.

use super::cached_locks::MasterGrant;
use super::canary::has_bug;
use super::remaster::TreeTransfer;
use super::{Effect, Node, partition};
use crate::message::{Envelope, Key, Message};
use crate::policy::Scope;
use base::{Epoch, NodeId};

impl Node {
    /// Sends a message. One to this node goes through the inbox, so local and remote share one code path.
    pub(super) fn send(&mut self, to: NodeId, message: Message) {
        let envelope = Envelope { from: self.me(), life: self.config.life, era: self.cluster.era(), message };
        if to == self.me() {
            self.inbox.push_back(envelope);
        } else {
            self.out.push(Effect::Send { to, envelope });
        }
    }

    /// Discards the unsent messages, from the effect at index `first` on, that concern the locks and requests of the
    /// `ended` nodes' previous incarnations. A restarted daemon would get them, and take their tags and lock ids for
    /// its own.
    pub(super) fn discard_replies(&mut self, first: usize, ended: &[NodeId]) {
        let is_stale = |effect: &mut Effect| {
            let Effect::Send { to, envelope } = effect else { return false };
            ended.contains(to)
                && matches!(
                    envelope.message,
                    Message::Queued { .. }
                        | Message::Granted { .. }
                        | Message::Denied { .. }
                        | Message::NotMaster { .. }
                        | Message::Callback { .. }
                        | Message::Fetch { .. }
                        | Message::Moved { .. }
                )
        };
        self.out.extract_if(first.., is_stale).for_each(drop);
    }

    pub(super) fn receive(&mut self, envelope: Envelope) {
        if envelope.era > self.cluster.era() {
            self.early.push(envelope);
            return;
        }
        if !self.cluster.is_live_incarnation(envelope.from, envelope.life) {
            return;
        }
        self.dispatch(envelope);
    }

    /// Handles a message from a live incarnation, sent in this membership era or an earlier one.
    fn dispatch(&mut self, envelope: Envelope) {
        let Envelope { from, life: incarnation, era, message } = envelope;
        match message {
            Message::Lookup(request) => self.lookup(from, incarnation, request),
            // The resource has a new master. Refuse instead of forwarding: the requester would not resend its request if that master died.
            Message::Ask(request) if self.is_transferred(&request.key) => {
                self.send(from, Message::NotMaster { tag: request.tag, key: request.key });
            }
            Message::Ask(request) => self.on_request(from, request),
            Message::Forward { from: requester, life: incarnation, ask: request } => {
                if self.is_current(&request.key, era)
                    && self.cluster.is_live_incarnation(requester, incarnation)
                {
                    self.on_request(requester, request);
                }
            }
            Message::Yours { key, floor } if self.is_current(&key, era) => self.become_master(key, floor),
            Message::Released { key } if self.is_current(&key, era) => self.on_tree_released(key),
            Message::Yours { .. } | Message::Released { .. } => {}
            Message::Queued { tag, key } => self.on_queued(from, tag, key),
            Message::Granted { tag, key, lock, mode, scope, token, value } => {
                self.on_granted(from, tag, key, MasterGrant { lock, mode, scope, token, value });
            }
            Message::Denied { tag, key, why } => self.on_denied(tag, key, why),
            Message::Cancel { tag, key } => self.on_cancel(from, tag, key),
            Message::Callback { key, lock, mode, scope: Scope::Plain, tries } => {
                self.on_callback(from, key, lock, mode, tries);
            }
            Message::Callback { lock, mode, scope, .. } => self.scoped_callback(from, lock, mode, scope),
            Message::InUse { key, mode } => self.on_in_use(from, key, mode),
            Message::Drop(_) if has_bug!(self, LosesADrop) && era < self.cluster.era() => {}
            Message::Fetch { key, lock, number } => self.on_fetch(from, key, lock, number),
            Message::Fetched { key, number, value } => self.on_fetched(from, key, number, value),
            Message::Drop(drop) => self.on_lock_release(from, &drop),
            Message::Purge { holder } => self.purge_orphans(holder),
            Message::NotMaster { tag, key } => self.on_not_master(from, tag, key),
            Message::Release { key, floor } => self.on_tree_release(from, key, floor),
            Message::Search(search) if era == self.cluster.era() => self.on_deadlock_message(from, search),
            Message::Search(_) => {}
            Message::Report(report) if era == self.cluster.era() || has_bug!(self, CountsOldReports) => {
                self.on_report(from, report);
            }
            Message::Moving { key, to, number } => self.on_moving(from, key, to, number),
            Message::Noted { key, number } => self.on_move_ack(from, key, number),
            Message::Tree { key, tokens, scoped, nodes, floor, more } => {
                self.on_tree_part(from, key, TreeTransfer { tokens, scoped }, floor);
                if !more {
                    self.take_over(from, key, era, &nodes);
                }
            }
            Message::Took { key } => self.on_took(from, key),
            Message::Confirmed { key } => self.on_confirmed(key),
            Message::Taken { key } => self.on_taken(from, key),
            Message::Moved { key, tokens, scoped, more } => {
                self.on_moved(from, &tokens, &scoped);
                if !more {
                    self.resend_to_new_master(from, key);
                }
            }
            Message::Report(_) => {}
            Message::Declared { node, life: incarnation, tokens } => {
                self.on_reclaim(node, incarnation, tokens)
            }
            Message::Restored(tokens) => self.on_restored(from, &tokens),
            Message::Settled => self.on_settled(from),
            Message::Recovered { trees, scoped, done } => {
                self.on_recovered(from, era, &trees, done);
                self.scoped_recovered(from, era, &scoped, done);
            }
        }
    }

    /// True if a directory message from `era` is still valid, because the partition has not moved since.
    pub(super) fn is_current(&self, key: &Key, era: Epoch) -> bool {
        !self.cluster.moved_since(partition(key), era) || has_bug!(self, AcceptsStaleDirectory)
    }
}
