//! Explores every order of events for one object of one block, three stores and two leaders.
//!
//! The decisions are those of the production rule. The stores and the messages are a model: any order to remove a copy
//! can arrive at any time and any number of times, and the answer to a store's question can take any time.

use crate::model::retention::{Comparison, CopyFacts, Permit, StoreRuns, may_give_up};
use crate::model::{ObjectId, StoreNumber};
use std::collections::HashSet;

const STORES: usize = 3;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Contents {
    Nothing,
    Whole,
    Rotten,
}

/// `Granted` tells whether the block has rotted somewhere since the comparison, which nobody can know.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Removal {
    Idle,
    Asking,
    Granted { is_outdated: bool },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Store {
    contents: Contents,
    is_current: bool,
    /// Odd while it is in service.
    run: u8,
    removal: Removal,
}

/// What a leader's task for the object has in memory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Task {
    /// The stores' runs, and which copies were whole.
    compared: Option<[(u8, bool); STORES]>,
    is_outdated: bool,
    permit: Option<Permit>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct State {
    stores: [Store; STORES],
    task: Task,
    /// Once there is a second leader: the store for which the first had a permit.
    deposed: Option<Option<usize>>,
    faults_left: u8,
}

/// A part of the protocol that is left out, to show that it is needed.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Flaw {
    DeposedLeaderAnswers,
    AsksWithoutLock,
    ReinstatesUnannounced,
    TrustsUnreadCopies,
}

fn numbers(is_wanted: impl Fn(usize) -> bool) -> Vec<StoreNumber> {
    (0..STORES).filter(|at| is_wanted(*at)).map(|at| StoreNumber(at as u32)).collect()
}

fn runs_of(runs: [u8; STORES]) -> StoreRuns {
    numbers(|at| runs[at] % 2 == 1).into_iter().map(|store| (store, runs[store.0 as usize].into())).collect()
}

impl Store {
    fn is_up(&self) -> bool {
        self.run % 2 == 1
    }

    fn serves(&self) -> bool {
        self.is_up() && self.is_current
    }
}

impl State {
    fn with(mut self, change: impl FnOnce(&mut State)) -> State {
        change(&mut self);
        self
    }

    fn runs(&self) -> StoreRuns {
        runs_of(self.stores.map(|store| store.run))
    }

    /// Repairs the current copies in service from any copy in service.
    fn compare(&mut self, flaw: Option<Flaw>) {
        let is_found = self.stores.iter().any(|store| store.is_up() && store.contents == Contents::Whole);
        for store in
            self.stores.iter_mut().filter(|store| store.serves() && flaw != Some(Flaw::TrustsUnreadCopies))
        {
            store.contents = if is_found { Contents::Whole } else { Contents::Rotten };
        }
        let is_whole = is_found || flaw == Some(Flaw::TrustsUnreadCopies);
        let compared = Some(self.stores.map(|store| (store.run, store.serves() && is_whole)));
        self.task = Task { compared, ..Task::default() };
    }

    fn permit(&self, at: usize) -> Option<Permit> {
        let comparison = self.task.compared.map(|compared| Comparison {
            whole: numbers(|at| compared[at].1),
            runs: runs_of(compared.map(|(run, _)| run)).into(),
        });
        let facts = CopyFacts {
            current: Some(&numbers(|at| self.stores[at].is_current)),
            comparison: comparison.as_ref(),
            runs: &self.runs(),
            ..CopyFacts::of_unused(ObjectId { ino: 2, stripe: 0 }, StoreNumber(at as u32))
        };
        may_give_up(&facts).ok()
    }

    fn steps_of_leader(self, at: usize, flaw: Option<Flaw>, next: &mut Vec<State>) {
        let (store, has_source) = (self.stores[at], self.stores.iter().any(Store::serves));
        if let Some(permit) = self.permit(at).filter(|_| store.contents != Contents::Nothing) {
            next.push(self.with(|state| {
                (state.stores[at].is_current, state.task.permit) = (false, store.is_up().then_some(permit))
            }));
        }
        if !store.is_up() || store.is_current {
            return;
        }
        if has_source && (store.removal == Removal::Idle || flaw == Some(Flaw::AsksWithoutLock)) {
            next.push(
                self.with(|state| state.stores[at].is_current = true).with(|state| state.compare(flaw)),
            );
        }
        if !has_source && store.contents != Contents::Nothing {
            next.push(self.with(|state| {
                (0..STORES).for_each(|other| state.stores[other].is_current = other == at);
                state.task = Task::default();
                if flaw != Some(Flaw::ReinstatesUnannounced) {
                    state.stores[at].removal = Removal::Idle;
                }
            }));
        }
    }

    fn step_of_store(mut self, at: usize, flaw: Option<Flaw>) -> Result<State, String> {
        let holds =
            |permit: Permit| permit.store().0 as usize == at && permit.still_holds(&self.runs(), false);
        let is_permitted = self.task.permit.is_some_and(holds)
            || (flaw == Some(Flaw::DeposedLeaderAnswers) && self.deposed == Some(Some(at)));
        self.stores[at].removal = match self.stores[at].removal {
            Removal::Idle => Removal::Asking,
            Removal::Asking if is_permitted => Removal::Granted { is_outdated: self.task.is_outdated },
            Removal::Asking => Removal::Idle,
            Removal::Granted { is_outdated } => {
                let is_last = numbers(|other| self.stores[other].contents == Contents::Whole)
                    == [StoreNumber(at as u32)];
                if self.stores[at].is_current || (is_last && !is_outdated) {
                    return Err(format!("store {at} removes a copy that is needed: {self:?}"));
                }
                self.stores[at].contents = Contents::Nothing;
                Removal::Idle
            }
        };
        Ok(self)
    }

    fn rot(&mut self, at: usize) {
        (self.stores[at].contents, self.task.is_outdated) = (Contents::Rotten, self.task.compared.is_some());
        for store in &mut self.stores {
            if let Removal::Granted { is_outdated } = &mut store.removal {
                *is_outdated = true;
            }
        }
    }

    fn successors(self, flaw: Option<Flaw>) -> Result<Vec<State>, String> {
        let mut next =
            vec![self.with(|state| state.task = Task::default()), self.with(|state| state.compare(flaw))];
        if self.deposed.is_none() {
            let deposed = Some(self.task.permit.map(|permit| permit.store().0 as usize));
            next.push(State { task: Task::default(), deposed, ..self });
        }
        for (at, store) in self.stores.into_iter().enumerate() {
            let stop_or_start = |state: &mut State| {
                state.stores[at] = Store { run: store.run + 1, removal: Removal::Idle, ..store }
            };
            self.steps_of_leader(at, flaw, &mut next);
            next.push(if store.is_up() { self.step_of_store(at, flaw)? } else { self.with(stop_or_start) });
            if let Some(faults_left) = self.faults_left.checked_sub(1) {
                let struck = State { faults_left, ..self };
                next.extend(store.is_up().then(|| struck.with(stop_or_start)));
                next.extend((store.contents == Contents::Whole).then(|| struck.with(|state| state.rot(at))));
            }
        }
        Ok(next)
    }
}

/// Returns the number of states.
fn explore(faults: u8, flaw: Option<Flaw>) -> Result<usize, String> {
    let stores = [Contents::Whole, Contents::Whole, Contents::Nothing].map(|contents| Store {
        contents,
        is_current: contents == Contents::Whole,
        run: 1,
        removal: Removal::Idle,
    });
    let first = State { stores, task: Task::default(), deposed: None, faults_left: faults };
    let (mut seen, mut pending) = (HashSet::from([first]), std::collections::VecDeque::from([first]));
    while let Some(state) = pending.pop_front() {
        pending.extend(state.successors(flaw)?.into_iter().filter(|next| seen.insert(*next)));
    }
    Ok(seen.len())
}

#[test]
fn no_order_of_events_removes_a_copy_that_is_needed() {
    let states = explore(if std::env::var_os("SSI_TEST_LONG").is_some() { 3 } else { 1 }, None).unwrap();
    println!("{states} states");
    assert!(states > 10_000);
}

#[test]
fn each_part_of_the_protocol_is_needed() {
    use Flaw::*;
    for (flaw, faults) in
        [(DeposedLeaderAnswers, 0), (AsksWithoutLock, 0), (ReinstatesUnannounced, 1), (TrustsUnreadCopies, 1)]
    {
        assert!(explore(faults, Some(flaw)).is_err(), "{flaw:?} goes unnoticed");
    }
}
