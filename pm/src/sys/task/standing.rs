//! Applies the attributes that a task inherits from its client: its priority and its restrictions.
//!
//! Invariant: if a restriction cannot be applied, the task does not start.

use super::{Failure, Recipe, Step, checked};
use crate::wire::Schedule;

/// Sets the nice value, scheduling attributes and bounding set, which need privilege.
pub(super) fn take(recipe: &Recipe) -> Result<(), Failure> {
    let Some(standing) = recipe.standing else { return Ok(()) };
    standing.schedule.iter().for_each(Schedule::take);
    // SAFETY: plain numbers.
    unsafe {
        // If this node's root may not set it, the default stays.
        libc::setpriority(libc::PRIO_PROCESS as _, 0, standing.nice);
        for capability in (0..64).filter(|number| standing.bounding >> number & 1 == 0) {
            match libc::prctl(libc::PR_CAPBSET_READ, capability, 0, 0, 0) {
                0 => {}
                1 => {
                    checked(Step::User, libc::prctl(libc::PR_CAPBSET_DROP, capability, 0, 0, 0).into())?;
                }
                // Past the kernel's last capability.
                _ => break,
            }
        }
    }
    Ok(())
}

/// Sets the attributes that a change of user would reset, or that would obstruct it.
pub(super) fn take_last(recipe: &Recipe) -> Result<(), Failure> {
    // SAFETY: plain numbers.
    unsafe {
        if recipe.personality != 0 {
            // May fail: not every processor supports every personality.
            libc::personality(recipe.personality.into());
        }
        if recipe.death_signal != 0 {
            checked(Step::User, libc::prctl(libc::PR_SET_PDEATHSIG, recipe.death_signal, 0, 0, 0).into())?;
        }
        if recipe.standing.is_some_and(|standing| standing.no_new_privs) {
            checked(Step::User, libc::prctl(libc::PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0).into())?;
        }
    }
    Ok(())
}
