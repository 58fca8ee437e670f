//! Proxy locks: the mode that the rest of the cluster may hold, as a lock in the local table.
//!
//! Invariant: a proxy blocks every local request that the cached lock does not cover.

use super::super::Node;
use crate::event::{Convert, Event};
use crate::flags::Flags;
use crate::message::Key;
use crate::mode::Mode;
use crate::resource::ValueBlock;

impl Node {
    /// Converts the proxy lock; `on_proxy_granted` handles the grant. It waits only for holders and ignores queue order, because the
    /// requests ahead may be waiting for it.
    pub(in crate::node) fn convert_proxy(&mut self, key: Key, mode: Mode) {
        self.submit_proxy_conversion(key, mode, Flags::NODLCKWT | Flags::NOORDER | Flags::YIELD, None);
    }

    pub(super) fn submit_proxy_conversion(
        &mut self,
        key: Key,
        mode: Mode,
        flags: Flags,
        value: Option<[u8; 32]>,
    ) {
        let Some(token) = self.cached_locks.get(&key) else { return };
        let (tag, owner, lock) = (0, token.proxy_owner, token.proxy);
        let (scope, deadline) = (None, None);
        self.apply_local(Event::Convert(Convert { tag, owner, lock, mode, scope, flags, value, deadline }));
    }

    /// The value block in the local table.
    pub(in crate::node) fn cached_value(&self, key: &Key) -> ValueBlock {
        self.cached_locks
            .get(key)
            .and_then(|token| self.users.value_of(token.proxy))
            .unwrap_or(ValueBlock::NEW)
    }

    /// Cancels the proxy lock's pending conversion, if any.
    pub(in crate::node) fn cancel_downconvert(&mut self, key: Key) {
        let Some(token) = self.cached_locks.get_mut(&key) else { return };
        if token.releasing_to.take().is_some() {
            let (owner, lock) = (token.proxy_owner, token.proxy);
            self.apply_local(Event::Cancel { tag: 0, owner, lock });
        }
    }

    /// Stores the master's value block in the local table. No local owner can have changed it meanwhile.
    pub(in crate::node) fn take_value(&mut self, key: Key, value: ValueBlock) {
        let Some(ward_mode) = self.cached_locks.get(&key).map(|token| token.proxy_mode) else { return };
        let known = self.cached_value(&key);
        let is_known = (known.bytes, known.is_valid) == (value.bytes, value.is_valid);
        if ward_mode.writes_value() && !is_known {
            self.submit_proxy_conversion(key, ward_mode, Flags::VALBLK, Some(value.bytes));
            if !value.is_valid {
                self.submit_proxy_conversion(key, ward_mode, Flags::IVVALBLK, None);
            }
        }
        let local = self.cached_value(&key);
        if let Some(token) = self.cached_locks.get_mut(&key) {
            token.serial = value.serial;
            token.synced = local.serial;
        }
    }
}
