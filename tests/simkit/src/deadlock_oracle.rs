//! The deadlock oracle: wait-for cycles computed from the users' own state.
//!
//! Invariant: it uses only what users hold and request, and when, so its cycles are deadlocks whatever the nodes believe.

/// Defines `note`, which marks the users that are in a cycle. It needs a sibling module `users`, made by `lock_users!`.
///
/// A request made up to `$reorder_window` nanoseconds later than another may still be queued ahead of it.
#[macro_export]
macro_rules! deadlock_oracle {
    ($reorder_window:expr) => {
        use super::users::{User, UserState, Workload};
        use base::Time;

        /// True if a lock of `other` blocks `waiter`, regardless of queue order.
        fn is_blocked_by(waiter: &User, other: &User) -> bool {
            let (Some(key), Some(wanted)) = (waiter.key, waiter.wanted) else { return false };
            other.has(&key).is_some_and(|mode| !mode.goes_with(wanted))
        }

        /// True if `other` may be queued ahead of `waiter`.
        fn may_be_ahead(waiter: &User, other: &User) -> bool {
            // A node that had to release its cached lock requests it again behind all other nodes, however long its own users have
            // waited.
            let is_elsewhere = other.owner.node != waiter.owner.node;
            let is_earlier =
                other.state == UserState::Converting || other.since.0 < waiter.since.0 + $reorder_window;
            other.key == waiter.key && (is_elsewhere || is_earlier)
        }

        /// Records for each user since when it is in a cycle, and whether it may have been in one. A cycle forms when one of its
        /// users starts to wait.
        pub fn note(now: Time, habit: Workload, users: &mut [&mut User]) {
            for at in 0..users.len() {
                if users[at].in_cycle.is_some() && !reaches(users, at, at, false) {
                    users[at].in_cycle = None;
                }
            }
            let begins = |user: &User| user.waits() && user.since == now;
            let begun: Vec<usize> = (0..users.len()).filter(|at| begins(users[*at])).collect();
            for one in begun {
                for at in cycle_of(users, one, false) {
                    users[at].in_cycle.get_or_insert(now);
                }
                for at in cycle_of(users, one, habit != Workload::Exclusive) {
                    users[at].was_in_cycle = true;
                }
            }
        }

        /// The users in a cycle with user `one`.
        fn cycle_of(users: &[&mut User], one: usize, ahead: bool) -> Vec<usize> {
            let all = reached(users, one, ahead);
            let in_it = |at: &usize| *at == one || reaches(users, *at, one, ahead);
            if all.contains(&one) { all.iter().copied().filter(in_it).collect() } else { Vec::new() }
        }

        fn reaches(users: &[&mut User], start: usize, end: usize, ahead: bool) -> bool {
            reached(users, start, ahead).contains(&end)
        }

        /// The users that `start` waits for, transitively.
        fn reached(users: &[&mut User], start: usize, ahead: bool) -> Vec<usize> {
            let mut seen = Vec::new();
            let mut next = vec![start];
            while let Some(at) = next.pop() {
                let waiter = &users[at];
                let is_way =
                    |other: &User| is_blocked_by(waiter, other) || ahead && may_be_ahead(waiter, other);
                for (other, user) in users.iter().enumerate().filter(|_| waiter.waits()) {
                    if other != at && user.waits() && is_way(user) && !seen.contains(&other) {
                        seen.push(other);
                        next.push(other);
                    }
                }
            }
            seen
        }
    };
}
