//! Tests of a single table. Each checks one guarantee that lock users rely on.

mod scopes;

use base::{Epoch, NodeId, Time};
use dlm::deadlock::{ObservedEdge, cycles};
use dlm::table::{Blocker, first_token};
use dlm::{
    Config, Convert, Effect, Event, Flags, Grant, LockId, Lockspace, Mode, Name, Owner, PurgeCause, Refusal,
    Request, Scope, Span, Table, Transaction, Unlock, ValueBlock, WaitForActor,
};

struct Fixture {
    table: Table,
    now: u64,
    tag: u64,
}

fn owner(holder: u64) -> Owner {
    Owner { node: NodeId(holder as u32 % 10), holder }
}

impl Fixture {
    fn new() -> Fixture {
        Fixture { table: Table::new(Config::default()).unwrap(), now: 0, tag: 0 }
    }

    fn apply(&mut self, event: Event) -> Vec<Effect> {
        let mut effects = Vec::new();
        self.now += 1;
        self.table.handle(Time(self.now), event, &mut effects);
        effects
    }

    fn request(&mut self, holder: u64, name: &str, mode: Mode, flags: Flags) -> Request {
        self.tag += 1;
        Request {
            tag: self.tag,
            owner: owner(holder),
            transaction: Transaction(0),
            lockspace: Lockspace(1),
            parent: None,
            name: Name::new(name.as_bytes()).unwrap(),
            mode,
            scope: Scope::Plain,
            flags,
            deadline: None,
        }
    }

    fn submit(&mut self, holder: u64, name: &str, mode: Mode, flags: Flags) -> Vec<Effect> {
        let request = self.request(holder, name, mode, flags);
        self.apply(Event::Request(request))
    }

    fn lock(&mut self, holder: u64, name: &str, mode: Mode) -> Grant {
        granted(&self.submit(holder, name, mode, Flags::VALBLK)).unwrap()
    }

    fn below(&mut self, parent: &Grant, name: &str, mode: Mode) -> Vec<Effect> {
        let request = self.request(parent.owner.holder, name, mode, Flags::NONE);
        self.apply(Event::Request(Request { parent: Some(parent.lock), ..request }))
    }

    fn convert(&mut self, grant: &Grant, mode: Mode, flags: Flags, value: Option<u8>) -> Vec<Effect> {
        self.tag += 1;
        let (tag, owner, lock) = (self.tag, grant.owner, grant.lock);
        let value = value.map(|byte| [byte; 32]);
        self.apply(Event::Convert(Convert {
            tag,
            owner,
            lock,
            mode,
            scope: None,
            flags,
            value,
            deadline: None,
        }))
    }

    fn unlock(&mut self, grant: &Grant, flags: Flags, value: Option<u8>) -> Vec<Effect> {
        self.tag += 1;
        let (tag, owner, lock) = (self.tag, grant.owner, grant.lock);
        self.apply(Event::Unlock(Unlock { tag, owner, lock, flags, value: value.map(|byte| [byte; 32]) }))
    }
}

fn granted(effects: &[Effect]) -> Option<Grant> {
    effects.iter().find_map(|effect| match effect {
        Effect::Granted(grant) => Some(*grant),
        _ => None,
    })
}

fn refused(effects: &[Effect]) -> Option<Refusal> {
    effects.iter().find_map(|effect| match effect {
        Effect::Refused { why, .. } => Some(*why),
        _ => None,
    })
}

fn queued(effects: &[Effect]) -> LockId {
    let queued = effects.iter().find_map(|effect| match effect {
        Effect::Queued { lock, .. } => Some(*lock),
        _ => None,
    });
    queued.unwrap()
}

#[test]
fn what_a_writer_wrote_is_what_the_next_one_reads() {
    let mut bench = Fixture::new();
    let driver = bench.lock(1, "r", Mode::NL);
    let writer = bench.lock(2, "r", Mode::EX);
    assert_eq!(writer.value, Some(([0; 32], 0)));
    bench.unlock(&writer, Flags::VALBLK, Some(7));
    let reader = bench.lock(3, "r", Mode::PR);
    assert_eq!(reader.value, Some(([7; 32], 1)));
    bench.unlock(&reader, Flags::NONE, None);
    bench.unlock(&driver, Flags::NONE, None);
    assert_eq!(bench.table.resource_count(), 0);
    // A new resource of the same name starts with a zero value block.
    assert_eq!(bench.lock(3, "r", Mode::PR).value, Some(([0; 32], 0)));
}

#[test]
fn a_writers_death_is_told_to_whoever_comes_next_even_if_nobody_was_left() {
    let mut bench = Fixture::new();
    let writer = bench.lock(2, "r", Mode::PW);
    bench.apply(Event::Gone(PurgeCause::Holder(writer.owner)));
    assert_eq!((bench.table.lock_count(), bench.table.resource_count()), (0, 1));
    let next = bench.lock(3, "r", Mode::EX);
    assert!(next.status.value_not_valid);
    bench.convert(&next, Mode::PR, Flags::VALBLK, Some(9));
    assert!(!bench.lock(4, "r", Mode::PR).status.value_not_valid);
}

#[test]
fn a_loss_is_not_remembered_for_ever() {
    let mut bench = Fixture::new();
    let writer = bench.lock(2, "r", Mode::PW);
    bench.apply(Event::Gone(PurgeCause::Holder(writer.owner)));
    bench.now = bench.table.next_deadline().unwrap().0;
    bench.apply(Event::Tick);
    assert_eq!((bench.table.resource_count(), bench.table.next_deadline()), (0, None));
}

#[test]
fn a_lock_that_guards_storage_is_given_on_only_after_the_fence_or_the_lease() {
    for fenced in [true, false] {
        let mut bench = Fixture::new();
        let holder = granted(&bench.submit(1, "r", Mode::EX, Flags::GUARD)).unwrap();
        bench.submit(2, "r", Mode::EX, Flags::NONE);
        let node = holder.owner.node;
        let until = Time(bench.now + 1_000);
        let effects = bench.apply(Event::Gone(PurgeCause::Down { node, until }));
        assert_eq!(granted(&effects), None);
        // The dead holder can no longer unlock.
        assert_eq!(refused(&bench.unlock(&holder, Flags::NONE, None)), Some(Refusal::NoLock));
        let event = if fenced { Event::Gone(PurgeCause::Fenced(node)) } else { Event::Tick };
        if !fenced {
            assert_eq!(bench.table.next_deadline(), Some(until));
            bench.now = until.0;
        }
        let next = granted(&bench.apply(event)).unwrap();
        assert_eq!(next.owner, owner(2));
        assert!(next.token > holder.token && next.status.value_not_valid);
    }
}

#[test]
fn a_resource_stays_while_something_is_below_it() {
    let mut bench = Fixture::new();
    let root = bench.lock(1, "root", Mode::CR);
    let child = granted(&bench.below(&root, "child", Mode::EX)).unwrap();
    assert_eq!(refused(&bench.unlock(&root, Flags::NONE, None)), Some(Refusal::HasChildren));
    assert!(matches!(bench.unlock(&root, Flags::FORCEUNLOCK, None)[..], [Effect::Done { .. }]));
    assert_eq!(bench.table.resource_count(), 2);
    // A root resource named "child" is distinct from the child resource of that name.
    let other = bench.lock(2, "child", Mode::EX);
    bench.unlock(&child, Flags::NONE, None);
    bench.unlock(&other, Flags::NONE, None);
    assert_eq!(bench.table.resource_count(), 0);
}

/// Regression, found by the simulator: purging panicked when a child had a smaller index than the parent that was dropped with
/// it.
#[test]
fn a_parent_goes_with_its_child_whatever_their_places() {
    let mut bench = Fixture::new();
    let first = bench.lock(2, "first", Mode::EX);
    let root = bench.lock(1, "root", Mode::CR);
    bench.unlock(&first, Flags::NONE, None);
    granted(&bench.below(&root, "child", Mode::CR)).unwrap();
    bench.apply(Event::Gone(PurgeCause::Holder(root.owner)));
    assert_eq!((bench.table.lock_count(), bench.table.resource_count()), (0, 0));
}

#[test]
fn trees_have_at_most_eight_storeys() {
    let mut bench = Fixture::new();
    let mut above = bench.lock(1, "r", Mode::NL);
    for _ in 1..8 {
        above = granted(&bench.below(&above, "r", Mode::NL)).unwrap();
    }
    assert!(matches!(refused(&bench.below(&above, "r", Mode::NL)), Some(Refusal::Invalid(_))));
    bench.apply(Event::Gone(PurgeCause::Holder(above.owner)));
    assert_eq!((bench.table.lock_count(), bench.table.resource_count()), (0, 0));
}

#[test]
fn tokens_only_grow_also_over_a_floor_and_an_epoch() {
    let mut bench = Fixture::new();
    let one = bench.lock(1, "r", Mode::PR).token;
    bench.apply(Event::Floor(5_000));
    let two = bench.lock(2, "r", Mode::PR).token;
    bench.apply(Event::Epoch(Epoch(3)));
    let three = bench.lock(3, "r", Mode::PR).token;
    bench.apply(Event::Floor(1));
    let four = bench.lock(4, "s", Mode::PR).token;
    assert!(one < two && 5_000 < two && first_token(Epoch(3)) < three && three < four);
}

#[test]
fn limits_are_kept_and_named() {
    let config = Config { locks_max: 3, resources_max: 2, ..Config::default() };
    let mut bench = Fixture { table: Table::new(config).unwrap(), now: 0, tag: 0 };
    bench.lock(1, "a", Mode::NL);
    bench.lock(1, "b", Mode::NL);
    assert_eq!(refused(&bench.submit(1, "c", Mode::NL, Flags::NONE)), Some(Refusal::Limit("resources_max")));
    bench.lock(1, "b", Mode::NL);
    assert_eq!(refused(&bench.submit(1, "b", Mode::NL, Flags::NONE)), Some(Refusal::Limit("locks_max")));
    assert!(Table::new(Config { queue_max: 0, ..Config::default() }).is_err());
    assert!(Table::new(Config { locks_max: u32::MAX, ..Config::default() }).is_err());
}

#[test]
fn a_wait_ends_at_its_deadline() {
    let mut bench = Fixture::new();
    let holder = bench.lock(1, "r", Mode::EX);
    let request = bench.request(2, "r", Mode::EX, Flags::TIMEOUT);
    bench.apply(Event::Request(Request { deadline: Some(Time(100)), ..request }));
    assert_eq!(bench.table.next_deadline(), Some(Time(100)));
    bench.now = 99;
    assert_eq!(refused(&bench.apply(Event::Tick)), Some(Refusal::TimedOut));
    assert!(granted(&bench.unlock(&holder, Flags::NONE, None)).is_none());
}

#[test]
fn a_wait_ends_at_its_deadline_though_nothing_may_be_granted() {
    let mut bench = Fixture::new();
    bench.lock(1, "r", Mode::PR);
    let request = bench.request(2, "r", Mode::EX, Flags::TIMEOUT);
    bench.apply(Event::Request(Request { deadline: Some(Time(100)), ..request }));
    queued(&bench.submit(3, "r", Mode::PR, Flags::NONE));
    bench.now = 99;
    assert_eq!(bench.table.next_expiry(), Some(Time(100)));
    let expired = bench.apply(Event::Expire);
    assert_eq!((refused(&expired), granted(&expired)), (Some(Refusal::TimedOut), None));
    // The PR request queued behind the expired one is granted only by the next tick.
    assert_eq!(bench.table.next_expiry(), None);
    assert!(bench.table.next_deadline().is_some_and(|due| due <= Time(bench.now)));
    assert_eq!(granted(&bench.apply(Event::Tick)).map(|grant| grant.mode), Some(Mode::PR));
    assert_eq!(bench.table.next_deadline(), None);
}

#[test]
fn a_conversion_deadlock_is_seen_and_a_demotion_resolves_it() {
    let mut bench = Fixture::new();
    let (one, two) = (bench.lock(1, "r", Mode::PR), bench.lock(2, "r", Mode::PR));
    bench.convert(&one, Mode::EX, Flags::NONE, None);
    assert_eq!(refused(&bench.convert(&two, Mode::EX, Flags::NONE, None)), Some(Refusal::Deadlock));
    let effects = bench.convert(&two, Mode::EX, Flags::CONVDEADLK, None);
    assert_eq!(granted(&effects).unwrap().owner, one.owner);
    let later = granted(&bench.unlock(&one, Flags::NONE, None)).unwrap();
    assert!(later.owner == two.owner && later.status.was_demoted && later.mode == Mode::EX);
}

#[test]
fn a_deadlock_over_two_resources_has_one_victim_and_is_gone_with_it() {
    let mut bench = Fixture::new();
    let (one, two) = (bench.lock(1, "a", Mode::EX), bench.lock(2, "b", Mode::EX));
    bench.submit(1, "b", Mode::PR, Flags::NONE);
    let youngest = queued(&bench.submit(2, "a", Mode::PR, Flags::NONE));
    let observed_edges = |bench: &Fixture| -> Vec<ObservedEdge> {
        let edges = bench.table.edges(Time(u64::MAX));
        edges.into_iter().map(|edge| ObservedEdge { site: NodeId(1), edge }).collect()
    };
    let first = observed_edges(&bench);
    let found = cycles(&first);
    assert_eq!(found.len(), 1);
    let victim = found[0].victim(&first.iter().copied().collect()).unwrap();
    assert_eq!((victim.actor, victim.lock), (WaitForActor::Owner(two.owner), youngest));
    let verdict = Event::Victim { lock: victim.lock, wait: victim.wait, why: Refusal::Deadlock };
    let effects = bench.apply(verdict);
    assert_eq!(refused(&effects), Some(Refusal::Deadlock));
    // A duplicate or late `Victim` has no effect.
    assert!(bench.apply(verdict).is_empty());
    assert!(cycles(&observed_edges(&bench)).is_empty());
    assert_eq!(granted(&bench.unlock(&two, Flags::NONE, None)).unwrap().owner, one.owner);
}

#[test]
fn who_asks_to_be_left_out_of_deadlocks_is() {
    let mut bench = Fixture::new();
    bench.submit(1, "r", Mode::EX, Flags::NODLCKBLK);
    bench.submit(2, "r", Mode::EX, Flags::NONE);
    assert!(bench.table.edges(Time(u64::MAX)).is_empty());
    bench.submit(3, "r", Mode::EX, Flags::NODLCKWT);
    bench.submit(4, "r", Mode::EX, Flags::NONE);
    let edges = bench.table.edges(Time(u64::MAX));
    assert!(edges.iter().all(|edge| edge.waiter == WaitForActor::Owner(owner(4))));
    assert!(edges.iter().all(|edge| matches!(edge.held, Blocker::Wait(_))));
    // A wait that has just begun has no edges yet.
    assert!(bench.table.edges(Time(bench.now)).is_empty());
}

#[test]
fn an_orphan_is_adopted_on_its_node_or_goes() {
    let mut bench = Fixture::new();
    let lost = granted(&bench.submit(11, "r", Mode::EX, Flags::PERSISTENT)).unwrap();
    bench.apply(Event::Gone(PurgeCause::Holder(lost.owner)));
    assert_eq!(refused(&bench.submit(12, "r", Mode::EX, Flags::ORPHAN)), Some(Refusal::NoOrphan));
    assert_eq!(refused(&bench.submit(21, "r", Mode::PR, Flags::ORPHAN)), Some(Refusal::Again));
    let found = granted(&bench.submit(21, "r", Mode::EX, Flags::ORPHAN)).unwrap();
    assert!(found.lock == lost.lock && found.token > lost.token && found.owner == owner(21));
    bench.unlock(&found, Flags::NONE, None);
    let lost = granted(&bench.submit(11, "r", Mode::EX, Flags::PERSISTENT)).unwrap();
    bench.apply(Event::Gone(PurgeCause::Holder(lost.owner)));
    bench.apply(Event::Gone(PurgeCause::Orphans(lost.owner.node)));
    assert_eq!(bench.table.lock_count(), 0);
}

/// Regression: the adopter of a contended orphan got no blocking callback, because it had gone to the previous owner.
#[test]
fn who_adopts_an_orphan_hears_who_waits_for_it() {
    let mut bench = Fixture::new();
    let lost = granted(&bench.submit(11, "r", Mode::EX, Flags::PERSISTENT)).unwrap();
    bench.submit(2, "r", Mode::PR, Flags::NONE);
    bench.apply(Event::Gone(PurgeCause::Holder(lost.owner)));
    let adopted = bench.submit(21, "r", Mode::EX, Flags::ORPHAN);
    let is_call = |effect: &Effect| matches!(effect, Effect::Blocking { mode: Mode::PR, owner: of, .. } if *of == owner(21));
    assert!(adopted.iter().any(is_call), "{adopted:?}");
}

/// Regression: after a new master restored a valid value block, the resource was still kept to report the earlier invalidation.
/// It outlived its last lock and later served a stale value.
#[test]
fn a_resource_whose_value_is_known_again_goes_with_its_last_lock() {
    let mut bench = Fixture::new();
    let writer = bench.lock(11, "r", Mode::EX);
    bench.submit(2, "r", Mode::NL, Flags::NONE);
    bench.apply(Event::Gone(PurgeCause::Holder(writer.owner)));
    let reader = bench.lock(3, "r", Mode::PR);
    assert!(reader.status.value_not_valid, "its writer died");
    let value = ValueBlock { bytes: [7; 32], serial: 9, is_valid: true };
    bench.apply(Event::Value { lockspace: Lockspace(1), name: Name::new(b"r").unwrap(), value });
    bench.apply(Event::Gone(PurgeCause::Holder(owner(2))));
    bench.unlock(&reader, Flags::NONE, None);
    assert_eq!(bench.table.resource_count(), 0);
    let next = bench.lock(4, "r", Mode::PR);
    assert_eq!(next.value.map(|(value, _)| value), Some([0; 32]), "a resource begins with zeros");
}

#[test]
fn a_node_goes_with_all_its_holders_before_anybody_is_granted_anything() {
    let mut bench = Fixture::new();
    let one = bench.lock(11, "a", Mode::EX);
    // Queue two waiters: first another owner on the node that will die, then an owner on a surviving node.
    bench.submit(21, "a", Mode::EX, Flags::NONE);
    bench.submit(2, "a", Mode::EX, Flags::NONE);
    let down = PurgeCause::Down { node: one.owner.node, until: Time(0) };
    let effects = bench.apply(Event::Gone(down));
    assert_eq!(granted(&effects).unwrap().owner, owner(2));
    assert_eq!(bench.table.lock_count(), 1);
}
