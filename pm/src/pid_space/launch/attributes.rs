//! Applies the attributes that a task inherits from its client: its priority and its restrictions.
//!
//! Invariant: if a restriction cannot be applied, the task does not start.

use super::{ExecParams, LaunchFailure, LaunchStep, checked};
use crate::wire::SchedulingAttributes;
use rustix::thread::{self, CapabilitySet, CapabilitySets};

/// Sets the nice value, scheduling attributes and bounding set, which need privilege.
pub(super) fn apply(params: &ExecParams) -> Result<(), LaunchFailure> {
    if needs_capability(params) {
        thread::set_keep_capabilities(true).map_err(|errno| (LaunchStep::User, errno.raw_os_error()))?;
    }
    let Some(attributes) = params.standing else { return Ok(()) };
    attributes.schedule.iter().for_each(SchedulingAttributes::take);
    // SAFETY: plain numbers.
    unsafe {
        // If this node's root may not set it, the default stays.
        libc::setpriority(libc::PRIO_PROCESS as _, 0, attributes.nice);
        for capability in (0..64).filter(|number| attributes.bounding >> number & 1 == 0) {
            match libc::prctl(libc::PR_CAPBSET_READ, capability, 0, 0, 0) {
                0 => {}
                1 => {
                    checked(
                        LaunchStep::User,
                        libc::prctl(libc::PR_CAPBSET_DROP, capability, 0, 0, 0).into(),
                    )?;
                }
                // The number is beyond the kernel's last capability.
                _ => break,
            }
        }
    }
    Ok(())
}

fn needs_capability(params: &ExecParams) -> bool {
    params.may_restore && params.uid != 0
}

/// Sets the attributes that a change of user would reset, or that would obstruct it.
pub(super) fn apply_after_setuid(params: &ExecParams) -> Result<(), LaunchFailure> {
    if needs_capability(params) {
        let mut only = CapabilitySet::CHECKPOINT_RESTORE;
        only.set(CapabilitySet::SYS_ADMIN | CapabilitySet::NET_ADMIN, params.may_contain);
        thread::set_capabilities(
            None,
            CapabilitySets { effective: only, permitted: only, inheritable: only },
        )
        .and_then(|()| only.iter().try_for_each(|one| thread::configure_capability_in_ambient_set(one, true)))
        .map_err(|errno| (LaunchStep::User, errno.raw_os_error()))?;
    }
    // SAFETY: plain numbers.
    unsafe {
        if params.personality != 0 {
            // May fail: not every processor supports every personality.
            libc::personality(params.personality.into());
        }
        if params.death_signal != 0 {
            checked(
                LaunchStep::User,
                libc::prctl(libc::PR_SET_PDEATHSIG, params.death_signal, 0, 0, 0).into(),
            )?;
        }
        if params.standing.is_some_and(|attributes| attributes.no_new_privs) {
            checked(LaunchStep::User, libc::prctl(libc::PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0).into())?;
        }
    }
    Ok(())
}
