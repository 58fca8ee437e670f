//! Explores every interleaving of a small scenario: three real nodes, one resource, converting users, and one node that may die
//! at any step.
//!
//! A state consists of the three nodes, the messages in flight (FIFO per pair) and each user's progress. Every enabled event is
//! tried from each state, and states are deduplicated by fingerprint. The stateright crate would need `Hash` and `Eq` states,
//! which the core does not otherwise need.
//!
//! A dead node's messages may or may not arrive: a survivor loses those that it has not received before the view with the death.
//!
//! Invariant: a state is skipped only on a collision of 128-bit fingerprints.

mod scenarios;

use crate::node::fingerprint::fingerprint_of;
use crate::node::{Config, Effect, Event, Member, MemberState, RemasterPolicy};
use crate::{
    Convert, Effect as UserEffect, Envelope, Event as UserEvent, Flags, Key, LockId, Lockspace, Mode, Name,
    Node, Owner, Request, Scope, Transaction, Unlock,
};
use base::{Epoch, Incarnation, NodeId, Time};
use scenarios::{LONG_SCENARIOS, SCENARIOS};
use std::collections::{BTreeSet, HashSet, VecDeque};
use std::rc::Rc;
use std::time::Duration;

/// A user's operations in order: the next mode to request, or `None` to unlock.
type Script = &'static [Option<Mode>];

/// The roles of the three nodes, and their users' scripts.
#[derive(Clone, Copy)]
struct Scenario {
    name: &'static str,
    master: usize,
    directory: usize,
    /// Each node's user runs `before` as setup; the `then` scripts are interleaved.
    before: [Script; 3],
    then: [Script; 3],
    dies: usize,
}

#[derive(Clone)]
struct NodeAndUser {
    node: Rc<Node>,
    fingerprint: u128,
    script: Script,
    waits: bool,
    lock: Option<LockId>,
    mode: Option<Mode>,
    /// The mode that the user may rely on: during a conversion, the meet of the held and the requested mode.
    relies_on: Option<Mode>,
    wanted: Option<Mode>,
    tag: u64,
    /// The last view that the node applied.
    view: u64,
}

/// Messages in flight, each with its fingerprint.
type Channel = VecDeque<(Rc<Envelope>, u128)>;

#[derive(Clone)]
struct World {
    actors: [NodeAndUser; 3],
    /// Indexed by sender, then receiver.
    channels: [[Channel; 3]; 3],
    dead: Option<usize>,
    tokens: [u64; 6],
}

/// One transition of the explored state graph.
#[derive(Clone, Copy, Debug)]
enum Step {
    Acts(usize),
    Arrives(usize, usize),
    View(usize),
    Dies,
}

fn id(node: usize) -> NodeId {
    NodeId(node as u32 + 1)
}

impl World {
    fn new(scene: &Scenario) -> (World, Key) {
        let actor = |node: usize| {
            let config = Config {
                node: id(node),
                life: Incarnation(1),
                table: crate::Config::default(),
                tokens_idle_max: 4,
                trees_idle_max: 4,
                guarded: BTreeSet::new(),
                lease: Duration::from_secs(1),
                remaster: RemasterPolicy::default(),
            };
            let node = Rc::new(Node::new(config).unwrap());
            let (script, relies_on, wanted): (Script, _, _) = (&[], None, None);
            NodeAndUser {
                node,
                fingerprint: 0,
                script,
                waits: false,
                lock: None,
                mode: None,
                relies_on,
                wanted,
                tag: 0,
                view: 0,
            }
        };
        let actors = [actor(0), actor(1), actor(2)];
        let mut world = World { actors, channels: Default::default(), dead: None, tokens: [0; 6] };
        (0..3).for_each(|node| world.view(node).unwrap());
        let key = world.key(scene.directory);
        world.settle(&key);
        // The first node to lock a resource becomes its master, so the scenario's master goes first.
        for node in [scene.master, 0, 1, 2] {
            if world.actors[node].tag > 0 {
                continue;
            }
            for requested in scene.before[node] {
                world.act(node, *requested, &key).unwrap();
                world.settle(&key);
            }
        }
        assert!(world.actors[scene.master].node.mastered().any(|tree| tree == key), "{}", scene.name);
        (0..3).for_each(|node| world.actors[node].script = scene.then[node]);
        (world, key)
    }

    fn key(&self, directory: usize) -> Key {
        let name = |number: u64| Name::new(format!("r{number}").as_bytes()).unwrap();
        let keys = (0..).map(|number| Key::new(Lockspace(1), name(number)));
        keys.into_iter().find(|key| self.actors[0].node.directory_of(key) == Some(id(directory))).unwrap()
    }

    fn settle(&mut self, key: &Key) {
        while let Some(step) =
            self.steps(usize::MAX).into_iter().find(|step| matches!(step, Step::Arrives(..)))
        {
            self.apply(step, key, usize::MAX).unwrap();
        }
    }

    /// All enabled steps. `dies` is the node that may die.
    fn steps(&self, dies: usize) -> Vec<Step> {
        let mut steps = Vec::new();
        for node in (0..3).filter(|node| self.dead != Some(*node)) {
            if !self.actors[node].script.is_empty() && !self.actors[node].waits {
                steps.push(Step::Acts(node));
            }
            if self.dead.is_some() && self.actors[node].view == 1 {
                steps.push(Step::View(node));
            }
            for (from, channels) in self.channels.iter().enumerate() {
                if !channels[node].is_empty() {
                    steps.push(Step::Arrives(from, node));
                }
            }
        }
        if self.dead.is_none() && dies < 3 {
            steps.push(Step::Dies);
        }
        steps
    }

    fn apply(&mut self, step: Step, key: &Key, dies: usize) -> Result<(), String> {
        match step {
            Step::Acts(node) => {
                let requested = self.actors[node].script[0];
                self.actors[node].script = &self.actors[node].script[1..];
                self.act(node, requested, key)
            }
            Step::Arrives(from, to) => {
                let Some((envelope, _)) = self.channels[from][to].pop_front() else { return Ok(()) };
                self.apply_event(to, Event::Message(Rc::unwrap_or_clone(envelope)))
            }
            Step::View(node) => self.view(node),
            Step::Dies => {
                self.dead = Some(dies);
                (0..3).for_each(|from| self.channels[from][dies].clear());
                Ok(())
            }
        }
    }

    fn view(&mut self, node: usize) -> Result<(), String> {
        let member = |other: usize| {
            let is_dead = self.dead == Some(other);
            let state = if is_dead { MemberState::Fenced } else { MemberState::Alive };
            Member { node: id(other), life: Incarnation(1), state, speaks: 0 }
        };
        let members = (0..3).map(member).collect();
        self.actors[node].view += 1;
        if let Some(dead) = self.dead {
            self.channels[dead][node].clear();
        }
        let epoch = Epoch(self.actors[node].view);
        self.apply_event(node, Event::View { epoch, members })
    }

    fn act(&mut self, node: usize, requested: Option<Mode>, key: &Key) -> Result<(), String> {
        let actor = &mut self.actors[node];
        actor.tag += 1;
        (actor.waits, actor.wanted) = (true, requested);
        let (tag, owner) = (actor.tag, Owner { node: id(node), holder: 1 });
        let (scope, flags, deadline) = (Scope::Plain, Flags::NONE, None);
        let event = match (actor.lock, requested) {
            (None, Some(mode)) => UserEvent::Request(Request {
                tag,
                owner,
                transaction: Transaction(0),
                lockspace: key.lockspace,
                parent: None,
                name: key.name,
                mode,
                scope,
                flags,
                deadline,
            }),
            (Some(lock), Some(mode)) => {
                actor.relies_on = actor.mode.map(|held| held.meet(mode));
                UserEvent::Convert(Convert {
                    tag,
                    owner,
                    lock,
                    mode,
                    scope: None,
                    flags,
                    value: None,
                    deadline,
                })
            }
            (Some(lock), None) => {
                (actor.lock, actor.mode, actor.relies_on) = (None, None, None);
                UserEvent::Unlock(Unlock { tag, owner, lock, flags, value: None })
            }
            (None, None) => return Err("a script unlocks what is not locked".to_owned()),
        };
        self.apply_event(node, Event::User(event))
    }

    fn apply_event(&mut self, node: usize, event: Event) -> Result<(), String> {
        let mut effects = Vec::new();
        Rc::make_mut(&mut self.actors[node].node).handle(Time(1), event, &mut effects);
        self.actors[node].fingerprint = self.actors[node].node.fingerprint();
        for effect in effects {
            match effect {
                Effect::Send { to, envelope } => {
                    let to = to.0 as usize - 1;
                    let number = fingerprint_of(format_args!("{envelope:?}"));
                    if self.dead != Some(to) {
                        self.channels[node][to].push_back((Rc::new(envelope), number));
                    }
                }
                Effect::User(output) => self.on_effect(node, output)?,
            }
        }
        self.masters()
    }

    fn on_effect(&mut self, node: usize, output: UserEffect) -> Result<(), String> {
        let Some(tag) = output.ended() else { return Ok(()) };
        let actor = &mut self.actors[node];
        if tag != actor.tag || !actor.waits {
            return Err(format!("{} is told {output:?}", id(node)));
        }
        actor.waits = false;
        match output {
            UserEffect::Granted(grant) => {
                (actor.lock, actor.mode, actor.relies_on) =
                    (Some(grant.lock), Some(grant.mode), Some(grant.mode));
                self.granted(node, grant.mode, grant.token)
            }
            UserEffect::Done { .. } => Ok(()),
            other => Err(format!("{} is told {other:?}", id(node))),
        }
    }

    /// Checks a grant: no live user relies on a conflicting mode, and its fencing token exceeds those of all conflicting grants.
    fn granted(&mut self, node: usize, mode: Mode, token: u64) -> Result<(), String> {
        let others = (0..3).filter(|other| *other != node && self.is_there(*other));
        for other in others {
            if self.actors[other].relies_on.is_some_and(|held| !held.goes_with(mode)) {
                let held = self.actors[other].relies_on;
                return Err(format!("{} is granted {mode:?} beside {held:?} of {}", id(node), id(other)));
            }
        }
        for other in Mode::ALL.into_iter().filter(|other| !other.goes_with(mode)) {
            if self.tokens[other as usize] >= token {
                return Err(format!(
                    "token {token} in {mode:?} after {} in {other:?}",
                    self.tokens[other as usize]
                ));
            }
        }
        let last = &mut self.tokens[mode as usize];
        *last = token.max(*last);
        Ok(())
    }

    /// A dead node's user counts as a holder until a survivor learns of the death.
    fn is_there(&self, node: usize) -> bool {
        self.dead != Some(node) || self.actors.iter().all(|actor| actor.view < 2)
    }

    fn masters(&self) -> Result<(), String> {
        let living = self.actors.iter().enumerate().filter(|(node, _)| self.dead != Some(*node));
        let masters = living.flat_map(|(_, actor)| actor.node.mastered().map(|key| (key, actor.node.era())));
        let masters: Vec<_> = masters.collect();
        let all: BTreeSet<_> = masters.iter().collect();
        if all.len() == masters.len() { Ok(()) } else { Err(format!("two masters in one era: {masters:?}")) }
    }

    /// Checks a final state: every live user has finished its script.
    fn at_rest(&self) -> Result<(), String> {
        let mut living = self.actors.iter().enumerate().filter(|(node, _)| self.dead != Some(*node));
        match living.find(|(_, actor)| actor.waits || !actor.script.is_empty()) {
            Some((node, actor)) => Err(format!("{} waits for ever for {:?}", id(node), actor.wanted)),
            None => Ok(()),
        }
    }

    fn fingerprint(&self) -> u128 {
        let actor = |actor: &NodeAndUser| {
            (actor.fingerprint, actor.script.len(), actor.waits, actor.relies_on, actor.tag, actor.view)
        };
        let ways = self
            .channels
            .iter()
            .flatten()
            .map(|path| path.iter().map(|(_, number)| *number).collect::<Vec<_>>());
        fingerprint_of(format_args!(
            "{:?} {:?} {:?} {:?}",
            self.actors.iter().map(actor).collect::<Vec<_>>(),
            ways.collect::<Vec<_>>(),
            self.dead,
            self.tokens
        ))
    }
}

/// Explores all states of a scenario and returns their number.
fn explore(scene: &Scenario) -> Result<usize, String> {
    let (first, key) = World::new(scene);
    let mut seen: HashSet<u128> = HashSet::from([first.fingerprint()]);
    let mut to_do = vec![(first, Vec::new())];
    while let Some((world, path)) = to_do.pop() {
        let steps = world.steps(scene.dies);
        if steps.is_empty() || (steps.len() == 1 && matches!(steps[0], Step::Dies)) {
            world.at_rest().map_err(|why| format!("{}: {why} after {path:?}", scene.name))?;
        }
        for step in steps {
            let mut next = world.clone();
            let outcome = next.apply(step, &key, scene.dies);
            outcome.map_err(|why| format!("{}: {why} after {path:?}, {step:?}", scene.name))?;
            if seen.insert(next.fingerprint()) {
                let mut path: Vec<Step> = path.clone();
                path.push(step);
                to_do.push((next, path));
            }
        }
    }
    Ok(seen.len())
}

#[test]
fn every_interleaving_of_a_conversion_and_a_death_is_safe_and_ends() {
    let long = if std::env::var_os("SSI_TEST_LONG").is_some() { LONG_SCENARIOS } else { &[] };
    for scene in SCENARIOS.iter().chain(long) {
        let begin = std::time::Instant::now();
        match explore(scene) {
            Ok(states) => {
                println!("{states} states: {} ({:.1} s)", scene.name, begin.elapsed().as_secs_f32())
            }
            Err(why) => panic!("{why}"),
        }
    }
}
