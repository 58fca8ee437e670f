//! Sends this node's messages, and dispatches incoming ones to their handlers.
//!
//! Invariant: a message from a future era is held until that era begins here. A message from an ended incarnation is dropped.

use super::canary::sings;
use super::remaster::Cargo;
use super::tokens::Given;
use super::{Effect, Node, partition};
use crate::message::{Envelope, Key, Message};
use crate::policy::Scope;
use base::{Epoch, NodeId};

impl Node {
    /// Sends a message. One to this node goes through the inbox, so local and remote share one code path.
    pub(super) fn post(&mut self, to: NodeId, message: Message) {
        let envelope = Envelope { from: self.me(), life: self.config.life, era: self.cluster.era(), message };
        if to == self.me() {
            self.inbox.push_back(envelope);
        } else {
            self.out.push(Effect::Send { to, envelope });
        }
    }

    pub(super) fn receive(&mut self, envelope: Envelope) {
        if envelope.era > self.cluster.era() {
            self.early.push(envelope);
            return;
        }
        if !self.cluster.is_live_life(envelope.from, envelope.life) {
            return;
        }
        self.hear(envelope);
    }

    /// Handles a message from a live incarnation, sent in this era or an earlier one.
    fn hear(&mut self, envelope: Envelope) {
        let Envelope { from, life, era, message } = envelope;
        match message {
            Message::Lookup(ask) => self.lookup(from, life, ask),
            // Do not forward: a node that sent its request here directly would not resend it if the new master died.
            Message::Ask(ask) if self.is_handed(&ask.key) => {
                self.post(from, Message::NotMaster { tag: ask.tag, key: ask.key });
            }
            Message::Ask(ask) => self.asked(from, ask),
            Message::Forward { from: asker, life, ask } => {
                if self.is_current(&ask.key, era) && self.cluster.is_live_life(asker, life) {
                    self.asked(asker, ask);
                }
            }
            Message::Yours { key, floor } if self.is_current(&key, era) => self.become_master(key, floor),
            Message::Released { key } if self.is_current(&key, era) => self.released(key),
            Message::Yours { .. } | Message::Released { .. } => {}
            Message::Queued { tag, key } => self.queued(from, tag, key),
            Message::Granted { tag, key, lock, mode, scope, token, value } => {
                self.granted(from, tag, key, Given { lock, mode, scope, token, value });
            }
            Message::Denied { tag, key, why } => self.denied(tag, key, why),
            Message::Cancel { tag, key } => self.cancel_ask(from, tag, key),
            Message::Callback { key, lock, mode, scope: Scope::Plain, tries } => {
                self.callback(from, key, lock, mode, tries);
            }
            Message::Callback { lock, mode, scope, .. } => self.scoped_callback(from, lock, mode, scope),
            Message::InUse { key, mode } => self.in_use(from, key, mode),
            Message::Drop(_) if sings!(self, LosesADrop) && era < self.cluster.era() => {}
            Message::Fetch { key, lock, number } => self.fetch(from, key, lock, number),
            Message::Fetched { key, number, value } => self.fetched(from, key, number, value),
            Message::Drop(drop) => self.dropped(from, &drop),
            Message::Purge { holder } => self.purge_orphans(holder),
            Message::NotMaster { tag, key } => self.not_master(from, tag, key),
            Message::Release { key, floor } => self.release(from, key, floor),
            Message::Search(search) if era == self.cluster.era() => self.search(from, search),
            Message::Search(_) => {}
            Message::Report(report) if era == self.cluster.era() || sings!(self, CountsOldReports) => {
                self.report(from, report);
            }
            Message::Moving { key, to, number } => self.note_move(from, key, to, number),
            Message::Noted { key, number } => self.noted(from, key, number),
            Message::Tree { key, tokens, scoped, nodes, floor, more } => {
                self.tree_comes(from, key, Cargo { tokens, scoped }, floor);
                if !more {
                    self.take_over(from, key, era, &nodes);
                }
            }
            Message::Took { key } => self.took(from, key),
            Message::Confirmed { key } => self.confirmed(key),
            Message::Taken { key } => self.taken(from, key),
            Message::Moved { key, tokens, scoped, more } => {
                self.moved(from, &tokens, &scoped);
                if !more {
                    self.ask_new_master(from, key);
                }
            }
            Message::Report(_) => {}
            Message::Declared { node, life, tokens } => self.declared_here(node, life, tokens),
            Message::Restored(tokens) => self.restored(from, &tokens),
            Message::Settled => self.settled(from),
            Message::Recovered { trees, scoped, done } => {
                self.recovered(from, era, &trees, done);
                self.scoped_recovered(from, era, &scoped, done);
            }
        }
    }

    /// True if a directory message from `era` is still valid, because the partition has not moved since.
    pub(super) fn is_current(&self, key: &Key, era: Epoch) -> bool {
        !self.cluster.moved_since(partition(key), era) || sings!(self, BelievesOldAnswers)
    }
}
