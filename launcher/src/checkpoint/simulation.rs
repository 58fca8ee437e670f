//! Runs [`SaveMachine`] against a model of the containers and the checkpoint directory, with kills, cuts and failing
//! disks.
//!
//! Each container counts, and sends its counts to the next one over a connection. Every count is an output that must
//! never repeat, and every container must receive its neighbour's counts without a gap or a repeat. A job with
//! `--every` has its output cut back to its last save instead, which must be whole at every step.

use super::machine::{Effect, Event, Outcome, SaveMachine, StoreFailure};
use crate::protocol::saving::{Obstacle, Step, StepOrder, StepReply};
use base::{Prng, Time};
use pm::migrate::checkpoint::container::Connection;
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

/// What an image holds of a container.
#[derive(Clone, Default)]
struct Memory {
    written: u32,
    /// The counts that are written and not acknowledged.
    send_queue: VecDeque<u32>,
    received: u32,
}

#[derive(Default)]
struct Container {
    memory: Memory,
    is_running: bool,
    is_dead: bool,
    /// Nothing reaches it or leaves it any more, but it may still run.
    is_cut: bool,
    frozen_queue: VecDeque<u32>,
    inspected: u32,
    orders: VecDeque<StepOrder>,
    replies: VecDeque<StepReply>,
}

struct World {
    prng: Prng,
    now: Time,
    /// One in so many operations fails.
    luck: u64,
    /// The attempt that the record names; `None` while it says that the job runs.
    record: Option<u64>,
    images: BTreeMap<(u64, usize), Memory>,
    /// The number of counts that each container has put out, in all runs.
    output: Vec<u32>,
    containers: Vec<Container>,
    outcome: Option<Outcome>,
    is_periodic: bool,
    /// The save to which a running job would go back, as the record has it, and as `ssirun` believes.
    fallback: Option<u64>,
    believed: Option<u64>,
    /// A canary: the old images go before the new ones are committed.
    discards_early: bool,
}

impl World {
    fn fails(&mut self) -> bool {
        self.prng.one_in(self.luck)
    }

    fn store(&mut self, record: Option<u64>, fallback: Option<u64>) -> Event {
        let (fails, is_undecided) = (self.fails() || self.fails(), self.prng.one_in(2));
        if !fails || is_undecided && self.prng.one_in(2) {
            (self.record, self.fallback) = (record, fallback);
        }
        if !fails {
            self.believed = fallback;
        }
        Event::Stored(if fails { Err(StoreFailure { text: "full".into(), is_undecided }) } else { Ok(()) })
    }

    /// Returns false if `ssirun` is killed meanwhile.
    fn apply(&mut self, machine: &mut SaveMachine, effects: Vec<Effect>) -> bool {
        for effect in effects {
            self.assert_save_is_whole();
            if self.prng.one_in(20 * self.luck) {
                return false;
            }
            let stored = match effect {
                Effect::Commit(attempt) => self.store(Some(attempt), None),
                Effect::Advance(attempt) => {
                    self.images.retain(|(own, _), _| *own == attempt || !self.discards_early);
                    self.store(None, Some(attempt))
                }
                Effect::Claim => self.store(None, self.believed),
                other => {
                    match other {
                        Effect::Order(index, order) => {
                            self.containers[index as usize].orders.push_back(order)
                        }
                        Effect::DiscardImages => {
                            self.images.retain(|(own, _), _| Some(*own) == self.believed)
                        }
                        Effect::Over(outcome) => self.outcome = Some(outcome),
                        _ => {}
                    }
                    continue;
                }
            };
            let effects = machine.handle(self.now, stored);
            if !self.apply(machine, effects) {
                return false;
            }
        }
        true
    }

    fn assert_save_is_whole(&self) {
        let is_whole =
            |attempt| (0..self.output.len()).all(|index| self.images.contains_key(&(attempt, index)));
        assert!(self.record.or(self.fallback).is_none_or(is_whole), "the record names half a save");
    }

    /// Recovers a lost job with `--every`. False if the job cannot go on.
    fn recover(&mut self) -> bool {
        self.assert_save_is_whole();
        if self.is_periodic && self.record.is_none() {
            self.record = self.fallback.take();
            for (index, output) in self.output.iter_mut().enumerate() {
                *output = self.record.map_or(0, |attempt| self.images[&(attempt, index)].written);
            }
        }
        self.is_periodic || self.record.is_some()
    }

    fn work(&mut self, index: usize) {
        let own = &mut self.containers[index];
        if own.is_running && !own.is_dead {
            assert_eq!(own.memory.written, self.output[index], "a count is repeated or left out");
            assert_eq!(self.record, None, "the job runs while its record says that it is saved");
            own.memory.send_queue.push_back(own.memory.written);
            own.memory.written += 1;
            self.output[index] += 1;
        }
    }

    /// The kernels go on while the processes are stopped. An acknowledgement comes later than its data.
    fn transmit(&mut self, index: usize) {
        let next = (index + 1) % self.containers.len();
        let ends = [index, next].map(|end| &self.containers[end]);
        if ends.iter().any(|end| end.is_dead || end.is_cut) {
            return;
        }
        let (expected, queue) = (ends[1].memory.received, &ends[0].memory.send_queue);
        assert!(queue.front().is_none_or(|first| *first <= expected), "a count was lost on its way");
        if queue.contains(&expected) && self.prng.one_in(2) {
            self.containers[next].memory.received += 1;
        } else if queue.front().is_some_and(|first| *first < expected) {
            self.containers[index].memory.send_queue.pop_front();
        }
    }

    fn obey(&mut self, index: usize) {
        let (fails, is_transient, count) = (self.fails(), self.prng.one_in(2), self.containers.len());
        let own = &mut self.containers[index];
        let Some(order) = own.orders.pop_front().filter(|_| !own.is_cut) else { return };
        let mut reply = order.reply();
        match order.step() {
            Step::Continue => return own.is_running = true,
            Step::End => return own.is_dead = true,
            Step::Pause => {}
            _ if fails => reply.obstacle = Some(Obstacle { text: "no".into(), is_transient }),
            Step::Freeze => (own.is_running, own.frozen_queue) = (false, own.memory.send_queue.clone()),
            Step::Inspect => {
                own.inspected = own.memory.received;
                let end = |address, peer| Connection { address, peer, ..Connection::default() };
                let (sending, receiving) = (|index| format!("{index}:out"), |index| format!("{index}:in"));
                reply.connections = vec![
                    Connection {
                        written: own.memory.written,
                        retained: own.frozen_queue.len() as u32,
                        ..end(sending(index), receiving((index + 1) % count))
                    },
                    Connection {
                        received: own.inspected,
                        ..end(receiving(index), sending((index + count - 1) % count))
                    },
                ];
            }
            Step::Write => {
                let send_queue =
                    own.frozen_queue.split_off(own.frozen_queue.len() - order.undelivered[0] as usize);
                let image = Memory { written: own.memory.written, send_queue, received: own.inspected };
                self.images.insert((order.attempt, index), image);
            }
            Step::Restore | Step::Connect => {
                let image =
                    |index| self.images.get(&(order.attempt, index)).expect("the record names half a save");
                let first = image(index).send_queue.front().copied().unwrap_or(image(index).written);
                assert_eq!(
                    first,
                    image((index + 1) % count).received,
                    "the images disagree on what is under way"
                );
                if order.step() == Step::Connect {
                    own.memory.send_queue = image(index).send_queue.clone();
                } else {
                    own.memory = Memory { send_queue: VecDeque::new(), ..image(index).clone() };
                }
            }
        }
        own.replies.push_back(reply);
    }

    /// Runs one `ssirun`. Returns true if it has resumed the job, and saved it again.
    fn launch(&mut self) -> bool {
        let (count, resumed) = (self.output.len(), self.record);
        let names = vec![String::new(); count];
        self.containers =
            (0..count).map(|_| Container { is_running: resumed.is_none(), ..Container::default() }).collect();
        let (mut machine, mut effects) = match resumed {
            Some(attempt) => SaveMachine::resume(names, attempt),
            None => (SaveMachine::new(names, self.prng.next_u64()), Vec::new()),
        };
        let mut is_lost = false;
        (self.outcome, self.believed) = (None, resumed.filter(|_| self.is_periodic));
        for _ in 0..3_000 {
            if !self.apply(&mut machine, std::mem::take(&mut effects)) || self.outcome.is_some() {
                break;
            }
            let index = self.prng.below(count as u64) as usize;
            self.now = self.now + Duration::from_millis(self.prng.below(40));
            if self.prng.one_in(50 * self.luck) {
                let lost = &mut self.containers[index];
                (lost.is_cut, lost.is_dead) = (true, self.prng.one_in(2));
            }
            is_lost |= self.containers[index].is_cut && self.prng.one_in(100);
            let event = match self.prng.below(8) {
                _ if is_lost => Event::Ending,
                0 if self.is_periodic && self.prng.one_in(8) => Event::SaveAndContinue,
                0 if self.prng.one_in(if self.is_periodic { 80 } else { 20 }) => {
                    Event::Request { is_check: self.prng.one_in(3) }
                }
                1 | 2 if !self.containers[index].is_cut => self.containers[index]
                    .replies
                    .pop_front()
                    .map_or(Event::Tick, |reply| Event::Reply(index as u32, reply)),
                choice => {
                    [World::work, World::transmit, World::transmit, World::obey][choice as usize % 4](
                        self, index,
                    );
                    Event::Tick
                }
            };
            effects = machine.handle(self.now, event);
        }
        // The containers outlive `ssirun` for a while, and get what it has sent.
        for index in (0..count).cycle().take(4 * count) {
            self.obey(index);
            self.work(index);
        }
        if matches!(self.outcome, Some(Outcome::Saved | Outcome::StillSaved)) {
            assert!(self.record.is_some(), "the job has exited with 75, and cannot be resumed");
        }
        resumed.is_some() && self.outcome == Some(Outcome::Saved)
    }
}

#[test]
fn no_job_runs_twice_or_resumes_wrongly() {
    sweep(false, false);
}

#[test]
fn a_job_that_runs_on_always_has_a_whole_save() {
    sweep(true, false);
}

#[test]
#[should_panic(expected = "half a save")]
fn discarding_a_save_before_the_next_is_committed_is_caught() {
    sweep(true, true);
}

fn sweep(is_periodic: bool, discards_early: bool) {
    let mut cycles = 0;
    let seeds = if std::env::var_os("SSI_TEST_LONG").is_some() { 10_000 } else { 1_000 };
    for seed in 0..seeds {
        let mut prng = Prng::new(seed);
        let mut world = World {
            luck: [5, 20, 1_000][prng.below(3) as usize],
            output: vec![0; 1 + prng.below(3) as usize],
            prng,
            now: Time(0),
            record: None,
            images: BTreeMap::new(),
            containers: Vec::new(),
            outcome: None,
            is_periodic,
            fallback: None,
            believed: None,
            discards_early,
        };
        let run = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
            world.launch();
            (0..3).filter(|_| world.recover() && world.launch()).count()
        }));
        cycles += run.unwrap_or_else(|panic| {
            println!("seed {seed}");
            std::panic::resume_unwind(panic)
        });
    }
    assert!(cycles as u64 > seeds / 2, "only {cycles} jobs were resumed and saved again");
}
