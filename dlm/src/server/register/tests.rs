//! Tests of per-user limits, purge permissions and listings.

use super::*;
use crate::client::wire::{Lock, Open};
use crate::event::{Grant, LockId, Status};
use crate::flags::Flags;
use crate::mode::Mode;
use crate::policy::Scope;
use crate::server::Order;
use crate::server::spaces::OPEN_SPACE;

const NOW: Time = Time(1);

fn enter(register: &mut Register, holder: u64, uid: u32) {
    register.enter(Owner { node: NodeId(1), holder }, Peer { pid: holder as u32, uid, gid: 0 });
    let open = Open { name: OPEN_SPACE.into(), ..Open::default() };
    assert_eq!(status_of(register, holder, What::Open(open)), status::OK);
}

fn status_of(register: &mut Register, holder: u64, what: What) -> u32 {
    register.call(holder, Call { tag: 1, what: Some(what) }, false, NOW).replies[0].status
}

fn lock(register: &mut Register, holder: u64) -> u32 {
    let flags = Flags::PERSISTENT.0;
    status_of(register, holder, What::Lock(Lock { name: b"x".to_vec(), flags, ..Lock::default() }))
}

/// Grants the connection's first request.
fn grant(register: &mut Register, holder: u64) {
    let owner = Owner { node: NodeId(1), holder };
    let (lock, mode, scope, status) = (LockId(holder), Mode::NL, Scope::Plain, Status::default());
    let grant = Grant { tag: 1, lock, owner, mode, scope, token: 1, status, value: None };
    register.effect(holder, Effect::Granted(grant), NOW);
}

#[test]
fn a_user_has_so_many_locks_whatever_he_leaves_behind_and_root_has_more() {
    let mut register = Register::new(NodeId(1), 0, 0);
    enter(&mut register, 1, 1000);
    assert_eq!(lock(&mut register, 1), status::OK);
    grant(&mut register, 1);
    register.leave(1, NOW);
    for holder in 2..=3 {
        enter(&mut register, holder, 1000);
    }
    let had = (0..LOCKS_OF_USER_MAX).take_while(|n| lock(&mut register, 2 + *n as u64 % 2) == status::OK);
    assert_eq!(had.count(), LOCKS_OF_USER_MAX - 1, "one is an orphan");
    enter(&mut register, 4, 1000);
    enter(&mut register, 5, 0);
    assert_eq!((lock(&mut register, 4), lock(&mut register, 5)), (status::NO_ROOM, status::OK));
    register.leave(2, NOW);
    assert_eq!(lock(&mut register, 4), status::OK);
}

#[test]
fn only_root_takes_away_what_others_have_left() {
    let mut register = Register::new(NodeId(1), 0, 0);
    for (holder, uid) in [(1, 1000), (2, 2000)] {
        enter(&mut register, holder, uid);
        lock(&mut register, holder);
        grant(&mut register, holder);
        register.leave(holder, NOW);
    }
    let mut purge = |pid, uid| {
        let purged = register.purge_orphans(&Order { space: OPEN_SPACE.into(), pid, uid });
        purged.map(|events| events.len())
    };
    assert_eq!(purge(1, 2000), Err(status::NOT_PERMITTED));
    assert_eq!(purge(0, 2000), Ok(1));
    assert_eq!(purge(2, 2000), Ok(0), "it is gone");
    assert_eq!(purge(0, 0), Ok(1));
}

#[test]
fn a_list_tells_numbers_of_the_host_from_those_of_the_view() {
    // (SO_PEERCRED's pid, the client's own) and the listed (pid, on_host). SO_PEERCRED gives 0 outside the daemon's pid
    // namespace.
    let cases = [
        ((70, 70), (70, true)),
        ((70, 0), (70, true)),
        ((0, 70), (70, true)),
        ((70, 16_390), (16_390, false)),
    ];
    for ((pid, own), listed) in cases {
        let mut register = Register::new(NodeId(1), 0, 0);
        register.enter(Owner { node: NodeId(1), holder: 1 }, Peer { pid, uid: 0, gid: 0 });
        let open = Open { name: OPEN_SPACE.into(), pid: own, ..Open::default() };
        assert_eq!(status_of(&mut register, 1, What::Open(open)), status::OK);
        assert_eq!(lock(&mut register, 1), status::OK);
        let rows: Vec<_> = register.rows(NOW).iter().map(|row| (row.pid, row.on_host)).collect();
        assert_eq!(rows, [listed]);
    }
}
