//! The RDMA registrations attached to a `Memory`.
//!
//! They stay with the memory, so that reusing it needs no new registration.
//! Invariant: the memory is unmapped only after every registration has ended; if one cannot be ended, the mapping is leaked.

use parking_lot::Mutex;
use std::any::Any;
use std::sync::Arc;

/// The most registrations of one memory: eight devices, each for local and for remote access.
pub const ATTACHMENTS_MAX: usize = 16;

/// A device's registration of a memory. It must not hold the memory itself (an `Arc<Memory>` or a `Span`): the memory holds it.
pub trait DeviceRegistration: Any + Send + Sync {
    /// Deregisters the memory. True once the device certainly no longer touches it. Idempotent.
    fn end(&self) -> bool;
}

/// Identifies a registration by its device and its kind of access.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RegistrationId {
    /// The device's number in this process.
    pub device: u32,
    /// True for remote access: the registration ends when the region is revoked or dropped. False if it serves only this end's
    /// own transfers: it stays with the memory.
    pub exposed: bool,
}

/// The registrations of one memory.
#[derive(Default)]
pub(super) struct AttachedRegistrations(Mutex<Vec<(RegistrationId, Arc<dyn DeviceRegistration>)>>);

impl AttachedRegistrations {
    pub(super) fn find(&self, which: RegistrationId) -> Option<Arc<dyn DeviceRegistration>> {
        self.0.lock().iter().find(|(known, _)| *known == which).map(|(_, attachment)| attachment.clone())
    }

    /// Adds a registration. False if there is already one for this device and kind of access, or there are too many.
    pub(super) fn add(&self, which: RegistrationId, attachment: Arc<dyn DeviceRegistration>) -> bool {
        let mut all = self.0.lock();
        if all.len() >= ATTACHMENTS_MAX || all.iter().any(|(known, _)| *known == which) {
            return false;
        }
        all.push((which, attachment));
        true
    }

    /// Ends the registrations for remote access. False if one could not be ended; it then stays.
    pub(super) fn end_remote_access(&self) -> bool {
        self.end(|which| which.exposed)
    }

    pub(super) fn end_all(&self) -> bool {
        self.end(|_| true)
    }

    fn end(&self, chosen: impl Fn(&RegistrationId) -> bool) -> bool {
        let mut all = self.0.lock();
        all.retain(|(which, attachment)| !chosen(which) || !attachment.end());
        !all.iter().any(|(which, _)| chosen(which))
    }
}
