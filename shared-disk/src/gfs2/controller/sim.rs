//! Runs four machines' controllers against a model of the kernel, one effect at a time.

use super::{Controller, Effect, LocalSpace, Progress, SpaceId};
use crate::Fencing;
use crate::state::{Host, State};
use base::Prng;
use membership::wire::FenceResult;
use membership::{Node, View};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

const NAMES: [&str; 2] = ["a", "b"];
const FAULTY_STEPS: u64 = 4_000;
const CALM_STEPS: u64 = 1_500;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Canary {
    SkipsBarrier,
    TrustsWatchdog,
    KeepsConnection,
    RepeatsStart,
    IgnoresWithdrawal,
}

/// A lockspace in a kernel.
#[derive(Default)]
struct Mount {
    id: SpaceId,
    is_running: bool,
    is_mounted: bool,
    is_leaving: bool,
    /// `event_done` was written, and not yet consumed.
    is_finished: bool,
    generation: u64,
    serial: u64,
    /// The configured members, and whether each is new.
    configured: BTreeMap<u32, bool>,
    /// The removed members whose `release_recover` was set, until the next start.
    marked: BTreeSet<u32>,
    /// The members at the last start: their serial numbers and connections.
    members: BTreeMap<u32, (u64, Option<u64>)>,
}

#[derive(Default)]
struct Machine {
    host: Host,
    is_off: bool,
    mounts: BTreeMap<String, Mount>,
    connections: BTreeMap<u32, u64>,
    uevents: Vec<(String, bool)>,
    progress: Progress,
    effects: VecDeque<Effect>,
    /// What the effects were planned from.
    seen: (u64, State),
}

#[derive(Default)]
struct World {
    canary: Option<Canary>,
    now: u64,
    machines: [Machine; 4],
    view: View,
    table: (u64, State),
    late_commits: Vec<(u64, State)>,
    /// The members that lost power while mounted, or withdrew.
    crashed: BTreeSet<u64>,
    replays: u32,
}

fn require(holds: bool, fault: &'static str) -> Result<(), &'static str> {
    if holds { Ok(()) } else { Err(fault) }
}

impl World {
    fn commit(&mut self, (version, state): (u64, State)) {
        if version == self.table.0 {
            self.table = (version + 1, state);
        }
    }

    fn boot(&mut self, at: usize) {
        let host = Host {
            node: at as u32 + 1,
            boot_id: self.now.to_string(),
            incarnation: self.now,
            ..Host::default()
        };
        self.machines[at] = Machine { host, ..Machine::default() };
    }

    fn power_off(&mut self, at: usize) {
        let mounts = std::mem::take(&mut self.machines[at].mounts).into_values();
        self.crashed.extend(mounts.filter(|mount| mount.is_mounted).map(|mount| mount.serial));
        self.machines[at].is_off = true;
    }

    fn report_fenced(&mut self, at: usize, by: &str, done: bool) {
        let life = std::mem::replace(&mut self.machines[at].host.incarnation, self.now);
        self.view.nodes[at].fencing =
            Some(FenceResult { life, done, by: by.into(), ..FenceResult::default() });
    }

    fn disturb(&mut self, at: usize, random: &mut Prng) {
        let (machine, name) = (&mut self.machines[at], NAMES[random.below(2) as usize]);
        match random.below(1_000) {
            0..30 if machine.is_off => self.boot(at),
            0..30 => drop(machine.mounts.entry(name.into()).or_default()),
            roll @ 30..40 => {
                if let Some(mount) = machine.mounts.get_mut(name).filter(|mount| mount.is_mounted) {
                    (mount.is_mounted, mount.is_leaving) = (false, true);
                    let is_withdrawn = roll < 33;
                    self.crashed.extend(is_withdrawn.then_some(mount.serial));
                    machine
                        .uevents
                        .push((name.into(), is_withdrawn && self.canary != Some(Canary::IgnoresWithdrawal)));
                }
            }
            40..90 => {
                if let Some(Effect::Commit(state)) = std::mem::take(&mut machine.effects).pop_front() {
                    self.late_commits.push((machine.seen.0, state));
                }
            }
            90..200 => self.late_commits.pop().into_iter().for_each(|commit| self.commit(commit)),
            200 => self.power_off(at),
            201 => {
                self.power_off(at);
                self.report_fenced(at, "agent", true);
            }
            202 if self.canary == Some(Canary::TrustsWatchdog) => self.report_fenced(at, "agent", true),
            202 => self.report_fenced(at, "watchdog", true),
            203 => self.report_fenced(at, "agent", false),
            _ => {}
        }
    }

    fn plan(&mut self, at: usize) {
        let (machine, mut state) = (&mut self.machines[at], self.table.1.clone());
        machine.seen = self.table.clone();
        state.expel_dead(&machine.host, &self.view);
        if state != self.table.1 {
            return machine.effects.push_back(Effect::Commit(state));
        }
        machine
            .uevents
            .drain(..)
            .for_each(|(name, is_withdrawn)| machine.progress.on_offline(&name, is_withdrawn));
        if self.canary == Some(Canary::RepeatsStart) {
            machine.progress.spaces.values_mut().for_each(|space| space.attempted = space.started);
        }
        for space in state.spaces.values_mut().filter(|_| self.canary == Some(Canary::SkipsBarrier)) {
            let others = space.members.iter_mut().filter(|(node, _)| **node != machine.host.node);
            others.for_each(|(_, member)| member.stopped = space.generation);
        }
        let kernel = &machine.mounts.iter().map(|(name, mount)| (name.clone(), mount.id)).collect();
        let (host, progress) = (&machine.host, &machine.progress);
        machine.effects =
            Controller { host, fencing: Fencing::Power, lacks_panic: false, state: &state, progress, kernel }
                .plan()
                .into();
    }

    fn start(&mut self, at: usize, name: &str) -> Result<(), &'static str> {
        let machine = &self.machines[at];
        let (space, mount) = (machine.seen.1.spaces[name].clone(), &machine.mounts[name]);
        require(!mount.is_running, "started twice")?;
        for peer in &self.machines {
            let is_earlier = |other: &&Mount| other.is_mounted && other.generation < space.generation;
            let Some(other) = peer.mounts.get(name).filter(is_earlier) else { continue };
            require(mount.configured.contains_key(&peer.host.node), "a mounted member is dropped")?;
            require(!other.is_running, "a member has not stopped")?;
        }
        for (node, (serial, connection)) in &mount.members {
            let stays = space.members.get(node).is_some_and(|member| member.serial == *serial);
            let is_connected = machine.connections.get(node) == connection.as_ref();
            require(stays == (mount.configured.get(node) == Some(&false)), "the wrong locks are dropped")?;
            if !stays && self.crashed.contains(serial) {
                let is_marked = mount.marked.contains(node) && !mount.configured.contains_key(node);
                require(!is_connected || is_marked, "a journal is not replayed")?;
                self.replays += 1;
            }
        }
        let Machine { mounts, connections, host, .. } = &mut self.machines[at];
        let mount = mounts.get_mut(name).unwrap();
        mount.marked.clear();
        mount.members.retain(|node, _| mount.configured.get(node) == Some(&false));
        for (node, is_new) in &mut mount.configured {
            require(*node == host.node || connections.contains_key(node), "a member has no address")?;
            mount
                .members
                .entry(*node)
                .or_insert((space.members[node].serial, connections.get(node).copied()));
            *is_new = false;
        }
        (mount.is_running, mount.generation, mount.serial) =
            (true, space.generation, space.members[&host.node].serial);
        Ok(())
    }

    fn step(&mut self, at: usize) -> Result<(), &'static str> {
        let machine = &mut self.machines[at];
        machine.mounts.retain(|_, mount| !(mount.is_leaving && mount.is_finished));
        for mount in machine.mounts.values_mut().filter(|mount| !mount.is_mounted) {
            mount.is_mounted = std::mem::take(&mut mount.is_finished);
        }
        let mounts = &mut machine.mounts;
        match machine.effects.pop_front() {
            None => self.plan(at),
            Some(
                Effect::Stop(name)
                | Effect::Start(name)
                | Effect::Finish(name)
                | Effect::SetMembers { space: name, .. },
            ) if mounts.get(&name).is_none_or(|mount| mount.id == SpaceId::UNSET) => machine.effects.clear(),
            Some(Effect::Save(progress)) => machine.progress = progress,
            Some(Effect::Commit(state)) => self.commit((self.machines[at].seen.0, state)),
            Some(Effect::SetId(name)) => mounts.get_mut(&name).unwrap().id = SpaceId::of(&name),
            Some(Effect::Stop(name)) => mounts.get_mut(&name).unwrap().is_running = false,
            Some(Effect::Start(name)) => self.start(at, &name)?,
            Some(Effect::Finish(name)) => mounts.get_mut(&name).unwrap().is_finished = true,
            Some(Effect::Refuse(..)) => return Err("a mount is refused"),
            Some(Effect::RemoveSpace(_)) => {}
            Some(Effect::SetMembers { space, kept, all, withdrawn }) => {
                let Mount { configured, marked, .. } = mounts.get_mut(&space).unwrap();
                marked.extend(
                    withdrawn.iter().filter(|node| configured.contains_key(node) && !kept.contains(node)),
                );
                configured.retain(|node, _| kept.contains(node));
                configured.extend(all.difference(&kept).map(|node| (*node, true)));
            }
            Some(Effect::SetPeers { kept, all }) => {
                machine
                    .connections
                    .retain(|node, _| kept.contains(node) || self.canary == Some(Canary::KeepsConnection));
                for host in all.iter().filter(|host| !kept.contains(&host.node)) {
                    machine.connections.entry(host.node).or_insert(self.now);
                }
            }
        }
        Ok(())
    }
}

/// Returns the numbers of journal replays and of commits.
fn run(seed: u64, canary: Option<Canary>) -> Result<(u32, u64), &'static str> {
    let (mut random, mut world) = (Prng::new(seed), World { canary, ..World::default() });
    world.view.nodes = (1..=4).map(|id| Node { id, ..Node::default() }).collect();
    (0..4).for_each(|at| world.boot(at));
    for now in 1..FAULTY_STEPS + CALM_STEPS {
        let at = random.below(4) as usize;
        world.now = now;
        if now < FAULTY_STEPS {
            world.disturb(at, &mut random);
        } else if world.machines[at].is_off {
            world.report_fenced(at, "agent", true);
        }
        if !world.machines[at].is_off {
            world.step(at)?;
        }
    }
    for name in NAMES {
        let mounts = BTreeMap::from_iter(
            world.machines.iter().filter_map(|each| Some((each.host.node, each.mounts.get(name)?))),
        );
        let is_settled =
            |mount: &&Mount| mount.is_mounted && mount.is_running && mount.members.keys().eq(mounts.keys());
        require(mounts.values().all(is_settled), "a lockspace does not settle")?;
    }
    Ok((world.replays, world.table.0))
}

#[test]
fn lockspaces_recover_safely_and_settle() {
    for seed in simkit::seeds::sweep("SHARED_DISK", 0, 20) {
        run(seed, None).unwrap();
    }
    assert!(run(7, None).unwrap().0 > 0 && run(7, None) == run(7, None));
}

#[test]
fn each_canary_is_caught() {
    for (canary, fault) in [
        (Canary::SkipsBarrier, "a member has not stopped"),
        (Canary::TrustsWatchdog, "a mounted member is dropped"),
        (Canary::KeepsConnection, "a journal is not replayed"),
        (Canary::IgnoresWithdrawal, "a journal is not replayed"),
        (Canary::RepeatsStart, "started twice"),
    ] {
        assert!((0..50).any(|seed| run(seed, Some(canary)) == Err(fault)), "{canary:?}");
    }
}

#[test]
fn a_mount_without_errors_panic_is_refused_with_the_remedy() {
    let (host, state, mut progress) =
        (Host { node: 1, ..Host::default() }, State::default(), Progress::default());
    progress.spaces.insert("data".into(), LocalSpace::default());
    let (state, progress, kernel) = (&state, &progress, &[("data".to_owned(), SpaceId::of("data"))].into());
    let plan = |lacks_panic| {
        Controller { host: &host, fencing: Fencing::Power, lacks_panic, state, progress, kernel }.plan()
    };
    assert!(matches!(plan(false)[..], [Effect::Commit(_)]));
    let [Effect::Refuse(_, why), Effect::Save(_)] = &plan(true)[..] else { panic!("it is admitted") };
    assert!(why.to_string().contains("-o errors=panic"), "{why}");
}
