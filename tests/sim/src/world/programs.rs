//! The simulated programs' lock requests, and the replies to them.
//!
//! Invariant: every reply belongs to the program's pending request, or to its cancellation.

use super::event::SimEvent;
use super::{MS, World};
use crate::cycles;
use crate::users::{User, UserOutcome};
use base::NodeId;
use dlm::{Effect, Event, Refusal};

impl World {
    /// Runs a program's next step, or defers it until the program is connected to a running daemon.
    pub(super) fn step_program(&mut self, node: u32, incarnation: u64, holder: u64) {
        self.last_tag += 1;
        let (tag, now, is_over) = (self.last_tag, self.now, self.is_over);
        let World { machines, prng, .. } = self;
        let Some(machine) = machines.get_mut(&node).filter(|machine| machine.incarnation == incarnation)
        else {
            return;
        };
        let run = machine.run;
        let Some(program) = machine.programs.iter_mut().find(|one| one.user.owner.holder == holder) else {
            return;
        };
        let Some(daemon) = machine.daemon.as_ref().filter(|_| program.run == run) else {
            return self.schedule_in(MS * 20, SimEvent::ProgramStep { node, life: incarnation, holder });
        };
        let Some(event) = program.user.step(prng, now, machine.clock.local_time(now), tag, is_over) else {
            return;
        };
        let locks = daemon.locks.clone();
        let (key, owner, waits) = (program.user.key.unwrap(), program.user.owner, program.user.waits());
        self.locks.on_request(key, owner, &event, tag);
        self.note(|| format!("{node} program {event:?}"));
        if waits && self.prng.one_in(12) {
            let after = MS * self.prng.below(900) as u32;
            self.schedule_in(after, SimEvent::Cancels { node, life: incarnation, tag });
        }
        // Check before submitting, because a request that closes a cycle may be refused at once.
        self.check_cycles();
        locks.submit(event);
    }

    fn check_cycles(&mut self) {
        let alive = self.machines.values_mut().filter(|machine| machine.is_alive);
        let programs = alive.flat_map(|machine| machine.programs.iter_mut());
        let mut users: Vec<&mut User> = programs.map(|program| &mut program.user).collect();
        cycles::note(self.now, self.plan.habit, &mut users);
    }

    pub(super) fn cancel(&mut self, node: u32, incarnation: u64, tag: u64) {
        self.last_tag += 1;
        let cancel_tag = self.last_tag;
        let machine = self.machine(node);
        let run = machine.run;
        let Some(daemon) = machine.daemon.as_ref().filter(|_| machine.incarnation == incarnation) else {
            return;
        };
        let program = machine.programs.iter_mut().find(|one| one.user.tag == tag && one.run == run);
        let Some(event) = program.and_then(|program| program.user.cancel(cancel_tag)) else { return };
        let locks = daemon.locks.clone();
        self.note(|| format!("{node} program {event:?}"));
        locks.submit(event);
    }

    /// Declares a program's locks to a restarted daemon.
    pub(super) fn declare(&mut self, node: u32, holder: u64) {
        let machine = self.machine(node);
        let (run, incarnation) = (machine.run, machine.incarnation);
        let Some(daemon) = &machine.daemon else { return };
        let Some(program) = machine.programs.iter_mut().find(|one| one.user.owner.holder == holder) else {
            return;
        };
        program.run = run;
        let (locks, events) = (daemon.locks.clone(), program.user.reclaims());
        for event in events {
            self.note(|| format!("{node} program {event:?}"));
            locks.submit(event);
        }
        self.schedule_in(MS, SimEvent::ProgramStep { node, life: incarnation, holder });
    }

    pub(super) fn all_declared(&mut self, node: u32) {
        if let Some(daemon) = &self.machine(node).daemon {
            daemon.locks.submit(Event::Declared);
        }
    }

    /// Kills one program, as by SIGKILL, and starts another.
    pub fn kill_program(&mut self, node: u32, at: usize) {
        self.handle_replies();
        let World { machines, plan, reply_sender, .. } = self;
        let Some(machine) = machines.get_mut(&node).filter(|machine| at < machine.programs.len()) else {
            return;
        };
        let gone = machine.replace(at, plan, reply_sender);
        let (run, incarnation, holder) =
            (machine.run, machine.incarnation, machine.programs[at].user.owner.holder);
        let locks = machine.daemon.as_ref().filter(|_| gone.run == run).map(|daemon| daemon.locks.clone());
        let owner = gone.user.owner;
        self.note(|| format!("{node}: program {} is killed", owner.holder));
        self.locks.user_gone(owner);
        if let Some(locks) = locks {
            locks.leave(owner);
        }
        self.schedule_in(MS * 10, SimEvent::ProgramStep { node, life: incarnation, holder });
    }

    /// Handles all pending replies to programs.
    pub(super) fn handle_replies(&mut self) {
        while let Ok(told) = self.replies.try_recv() {
            if let Err(why) = self.handle_reply(told) {
                self.record_violation(why);
            }
        }
    }

    fn handle_reply(&mut self, told: Effect) -> Result<(), String> {
        let owner = match told {
            Effect::Granted(grant) => grant.owner,
            Effect::Refused { owner, .. } | Effect::Done { owner, .. } | Effect::Purged { owner, .. } => {
                owner
            }
            Effect::Queued { owner, .. } | Effect::Blocking { owner, .. } => owner,
        };
        let NodeId(node) = owner.node;
        self.note(|| format!("{node} told {told:?}"));
        let now = self.now;
        let World { machines, locks, .. } = self;
        let machine = machines.get_mut(&node).expect("it has a daemon");
        let incarnation = machine.incarnation;
        let Some(program) = machine.programs.iter_mut().find(|program| program.user.owner == owner) else {
            return Err(format!("nobody is told {told:?}"));
        };
        let user = &mut program.user;
        let heard = user.on_effect(&told)?;
        let key = match heard {
            UserOutcome::Ignored => return Ok(()),
            UserOutcome::Reclaimed => {
                self.declared += 1;
                return Ok(());
            }
            UserOutcome::Granted(_) | UserOutcome::Refused(..) | UserOutcome::Unlocked => user.key.unwrap(),
        };
        let verdict = match heard {
            UserOutcome::Granted(grant) => {
                user.granted(&grant);
                locks.granted(now, key, &grant)
            }
            UserOutcome::Refused(why, mode) => {
                let verdict = locks.refused(key, user, why, mode);
                user.finish(mode);
                if why == Refusal::Deadlock {
                    user.mark_victim();
                }
                verdict
            }
            _ => {
                user.finish(None);
                Ok(())
            }
        };
        let after = MS * (1 + self.prng.below(60) as u32);
        self.schedule_in(after, SimEvent::ProgramStep { node, life: incarnation, holder: owner.holder });
        verdict
    }
}
