//! Runs three nodes' `fcntl` requests on one file, with racing commits, dying daemons and expulsions.

use super::*;
use crate::state::Host;
use base::Prng;

const BYTES: usize = 4;
const OWNERS: usize = 2;

#[derive(Default)]
struct Machine {
    pending: Vec<Request>,
    step: Option<Step>,
    /// What each process may rely on: for each byte, whether its lock is exclusive.
    held: [[Option<bool>; BYTES]; OWNERS],
}

fn join(state: &mut State, node: usize) {
    state.join("fs", &Host { node: node as u32, ..Host::default() }).unwrap();
}

fn request(slot: usize, kind: Kind, owner: u64, (first, last): (u64, u64), is_exclusive: bool) -> Request {
    let lock = Lock { space: SpaceId::of("fs").0, owner, first, last, is_exclusive, ..Lock::default() };
    Request { slot: Slot(slot), kind, lock }
}

impl Machine {
    fn bytes(&mut self, lock: Lock) -> &mut [Option<bool>] {
        &mut self.held[lock.owner as usize][lock.first as usize..=lock.last as usize]
    }

    fn submit(&mut self, slot: usize, random: &mut Prng, is_ending: bool) {
        let (owner, a, b) =
            (random.below(OWNERS as u64), random.below(BYTES as u64), random.below(BYTES as u64));
        let waiting = self.pending.iter().find(|each| each.lock.owner == owner);
        let kind = [Kind::Try, Kind::Wait, Kind::Wait, Kind::Unlock, Kind::Close][random.below(5) as usize];
        let new = match waiting {
            Some(waiter) if kind == Kind::Unlock => {
                Request { slot: Slot(slot), kind: Kind::Cancel, ..*waiter }
            }
            _ if is_ending || kind == Kind::Close => {
                request(slot, Kind::Close, owner, (0, BYTES as u64 - 1), false)
            }
            Some(_) => return,
            None => request(slot, kind, owner, (a.min(b), a.max(b)), random.one_in(2)),
        };
        let asked = (!matches!(new.kind, Kind::Unlock | Kind::Close)).then_some(new.lock.is_exclusive);
        self.bytes(new.lock).iter_mut().for_each(|byte| *byte = asked.min(*byte));
        self.pending.push(new);
    }
}

/// Returns the number of grants.
fn run(seed: u64) -> usize {
    let (mut random, mut records, mut state) = (Prng::new(seed), Records::default(), State::default());
    let (mut machines, mut grants) = (<[Machine; 3]>::default(), 0);
    (0..3).for_each(|node| join(&mut state, node));
    for now in 0..3_000 {
        let (at, is_ending) = (random.below(3) as usize, now > 2_400);
        let (machine, node) = (&mut machines[at], NodeId(at as u32));
        if random.one_in(300) {
            *machine = Machine::default();
            state.expel(node);
            join(&mut state, at);
        } else if let Some(step) = machine.step.take() {
            // The daemon may die before or after its commit.
            if random.one_in(10) || records.commit(&step.transaction).is_err() || random.one_in(10) {
                continue;
            }
            for (slot, outcome) in step.replies {
                let done = machine.pending.extract_if(.., |each| each.slot == slot).next().unwrap();
                if outcome == Outcome::Done && matches!(done.kind, Kind::Try | Kind::Wait) {
                    machine.bytes(done.lock).fill(Some(done.lock.is_exclusive));
                    grants += 1;
                }
            }
        } else {
            machine.step = next(node, &records, &state, &machine.pending).unwrap();
            if machine.step.is_none() {
                machine.submit(now, &mut random, is_ending);
            }
        }
        for byte in 0..BYTES {
            let holders =
                Vec::from_iter(machines.iter().flat_map(|each| each.held).filter_map(|bytes| bytes[byte]));
            assert!(holders.len() < 2 || !holders.contains(&true), "conflicting holders at step {now}");
        }
    }
    let whole = request(0, Kind::Wait, 9, (0, u64::MAX), true);
    assert_eq!(outcome(0, &mut records, &state, whole), Some(Outcome::Done), "a lock or a waiter is left");
    grants
}

fn outcome(node: u32, records: &mut Records, state: &State, request: Request) -> Option<Outcome> {
    let step = next(NodeId(node), records, state, &[request]).unwrap()?;
    records.commit(&step.transaction).unwrap();
    step.replies.last().map(|(_, outcome)| *outcome)
}

#[test]
fn locks_exclude_and_none_is_left() {
    for seed in simkit::seeds::sweep("SHARED_DISK", 0, 20) {
        assert!(run(seed) > 20);
    }
}

#[test]
fn a_waiter_goes_before_the_last_holder() {
    let (mut records, mut state) = (Records::default(), State::default());
    (0..2).for_each(|node| join(&mut state, node));
    let turns = [(0, Kind::Wait), (1, Kind::Wait), (0, Kind::Unlock), (0, Kind::Wait), (1, Kind::Wait)];
    let done =
        turns.map(|(node, kind)| outcome(node, &mut records, &state, request(0, kind, 1, (0, 9), true)));
    assert_eq!(done.map(|each| each == Some(Outcome::Done)), [true, false, true, false, true]);
}

#[test]
fn a_full_bucket_refuses_locks_until_one_is_released() {
    let (mut records, mut state) = (Records::default(), State::default());
    join(&mut state, 0);
    let mut ask = |kind, at| outcome(0, &mut records, &state, request(0, kind, at, (at, at), true)).unwrap();
    assert!((0..BUCKET_LOCKS_MAX as u64).all(|at| ask(Kind::Try, at) == Outcome::Done));
    assert_eq!(ask(Kind::Wait, 9_999), Outcome::Failed(libc::ENOLCK));
    assert_eq!([ask(Kind::Unlock, 0), ask(Kind::Wait, 9_999)], [Outcome::Done; 2]);
}

fn of_user(uid: u32, kind: Kind, owner: u64, byte: u64) -> Request {
    let request = request(0, kind, owner, (byte, byte), true);
    Request { lock: Lock { uid, ..request.lock }, ..request }
}

#[test]
fn a_user_leaves_locks_for_the_others() {
    let (mut records, mut state, mut bytes) = (Records::default(), State::default(), 0..999);
    join(&mut state, 0);
    let mut ask = |uid, kind, at| outcome(0, &mut records, &state, of_user(uid, kind, at, at)).unwrap();
    let granted = [1, 2, 3, 0]
        .map(|uid| bytes.by_ref().take_while(|at| ask(uid, Kind::Try, *at) == Outcome::Done).count());
    assert_eq!(granted, [384, 96, 24, 8]);
    assert_eq!(ask(1, Kind::Unlock, 0), Outcome::Done);
}

#[test]
fn a_user_leaves_room_for_the_others_to_wait() {
    let replies = [1, 2].map(|uid| {
        let mut bucket = Bucket { granted: vec![of_user(0, Kind::Try, 0, 0).lock], waiting: Vec::new() };
        let mut waiters = Vec::from_iter((1..=767).map(|owner| of_user(1, Kind::Wait, owner, 0)));
        waiters.push(of_user(uid, Kind::Wait, 768, 0));
        decide(&mut bucket, &waiters[767], &waiters, |lock| lock)
    });
    assert_eq!(replies, [vec![(Slot(0), Outcome::Failed(libc::ENOLCK))], vec![]]);
}
