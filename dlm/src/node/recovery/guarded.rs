//! Requests for guarded resources that an unfenced dead node may still hold.
//!
//! Invariant: these requests are in no lock table, so a cancel must also search here.

use super::Recovery;
use crate::message::LockRequest;
use base::NodeId;

impl Recovery {
    /// Defers a request until no dead node can access the guarded storage.
    pub fn defer_guarded(&mut self, from: NodeId, request: LockRequest) {
        self.guarded_requests.push((from, request));
    }

    /// Removes a deferred request. Returns true if it was found.
    pub fn cancel_guarded(&mut self, from: NodeId, tag: u64) -> bool {
        let before = self.guarded_requests.len();
        self.guarded_requests.retain(|(node, request)| *node != from || request.tag != tag);
        self.guarded_requests.len() < before
    }
}
