//! Tests of per-user limits, purge permissions and listings.

use super::*;
use crate::client::wire::{Lock, Open};
use crate::event::{Grant, GrantStatus, LockId};
use crate::flags::Flags;
use crate::mode::Mode;
use crate::policy::Scope;
use crate::server::PurgeRequest;
use crate::server::spaces::OPEN_SPACE;

const NOW: Time = Time(1);

fn enter(registry: &mut ClientRegistry, holder: u64, uid: u32) {
    registry.enter(Owner { node: NodeId(1), holder }, PeerCredentials { pid: holder as u32, uid, gid: 0 });
    let open = Open { name: OPEN_SPACE.into(), ..Open::default() };
    assert_eq!(status_of(registry, holder, Operation::Open(open)), status::OK);
}

fn status_of(registry: &mut ClientRegistry, holder: u64, what: Operation) -> u32 {
    registry.call(holder, Call { tag: 1, what: Some(what) }, false, NOW).replies[0].status
}

fn lock(registry: &mut ClientRegistry, holder: u64) -> u32 {
    let flags = Flags::PERSISTENT.0;
    status_of(registry, holder, Operation::Lock(Lock { name: b"x".to_vec(), flags, ..Lock::default() }))
}

/// Grants the connection's first request.
fn grant(registry: &mut ClientRegistry, holder: u64) {
    let owner = Owner { node: NodeId(1), holder };
    let (lock, mode, scope, status) = (LockId(holder), Mode::NL, Scope::Plain, GrantStatus::default());
    let grant = Grant { tag: 1, lock, owner, mode, scope, token: 1, status, value: None };
    registry.effect(holder, Effect::Granted(grant), NOW);
}

#[test]
fn a_user_has_so_many_locks_whatever_he_leaves_behind_and_root_has_more() {
    let mut registry = ClientRegistry::new(NodeId(1), 0, 0);
    enter(&mut registry, 1, 1000);
    assert_eq!(lock(&mut registry, 1), status::OK);
    grant(&mut registry, 1);
    registry.leave(1, NOW);
    for holder in 2..=3 {
        enter(&mut registry, holder, 1000);
    }
    let had = (0..LOCKS_OF_USER_MAX).take_while(|n| lock(&mut registry, 2 + *n as u64 % 2) == status::OK);
    assert_eq!(had.count(), LOCKS_OF_USER_MAX - 1, "one is an orphan");
    enter(&mut registry, 4, 1000);
    enter(&mut registry, 5, 0);
    assert_eq!((lock(&mut registry, 4), lock(&mut registry, 5)), (status::LIMIT_REACHED, status::OK));
    registry.leave(2, NOW);
    assert_eq!(lock(&mut registry, 4), status::OK);
}

#[test]
fn only_root_takes_away_what_others_have_left() {
    let mut registry = ClientRegistry::new(NodeId(1), 0, 0);
    for (holder, uid) in [(1, 1000), (2, 2000)] {
        enter(&mut registry, holder, uid);
        lock(&mut registry, holder);
        grant(&mut registry, holder);
        registry.leave(holder, NOW);
    }
    let mut purge = |pid, uid| {
        let purged = registry.purge_orphans(&PurgeRequest { space: OPEN_SPACE.into(), pid, uid });
        purged.map(|events| events.len())
    };
    assert_eq!(purge(1, 2000), Err(status::NOT_PERMITTED));
    assert_eq!(purge(0, 2000), Ok(1));
    assert_eq!(purge(2, 2000), Ok(0), "it is gone");
    assert_eq!(purge(0, 0), Ok(1));
}

#[test]
fn a_list_tells_numbers_of_the_host_from_those_of_the_view() {
    // Each case has the pids (from SO_PEERCRED, from the client) and the expected (pid, on_host) of the listing. SO_PEERCRED
    // gives 0 outside the daemon's pid namespace.
    let cases = [
        ((70, 70), (70, true)),
        ((70, 0), (70, true)),
        ((0, 70), (70, true)),
        ((70, 16_390), (16_390, false)),
    ];
    for ((pid, own), listed) in cases {
        let mut registry = ClientRegistry::new(NodeId(1), 0, 0);
        registry.enter(Owner { node: NodeId(1), holder: 1 }, PeerCredentials { pid, uid: 0, gid: 0 });
        let open = Open { name: OPEN_SPACE.into(), pid: own, ..Open::default() };
        assert_eq!(status_of(&mut registry, 1, Operation::Open(open)), status::OK);
        assert_eq!(lock(&mut registry, 1), status::OK);
        let rows: Vec<_> = registry.rows(NOW).iter().map(|row| (row.pid, row.on_host)).collect();
        assert_eq!(rows, [listed]);
    }
}
