//! Plays Maui's side over random clusters, jobs, limits and failures. The scheduler here knows only the records' text,
//! keeps attributes as Maui does, and makes any choice that they allow.

use super::records::Owner;
use super::session::{RecordFilter, Session};
use super::tasks;
use crate::allocation::{Room, gpus_in_table, has_classes, property};
use crate::queue::Queue;
use crate::wire::{JobExit, Operation, Reply, Request, VERSION};
use crate::{Array, Job, ResourceChunk, SettingsChange, State, Submission, UserLimits};
use base::{NodeId, Prng};
use membership::{Node, NodeState, Property, View};
use prost::Message;
use replog::StateMachine;
use std::collections::BTreeMap;

type Record = BTreeMap<String, String>;
type Records = BTreeMap<String, Record>;

fn number(record: &Record, key: &str) -> u64 {
    record[key].parse().unwrap()
}

fn list<'a>(record: &'a Record, key: &str) -> Vec<&'a str> {
    record.get(key).into_iter().flat_map(|value| value.split(':')).filter(|word| !word.is_empty()).collect()
}

fn update(all: &mut Records, texts: Vec<String>, are_jobs: bool) {
    for text in texts {
        let (id, fields) = text[1..].split_once(':').unwrap();
        let record = all.entry(id.into()).or_default();
        let had_started =
            record.get("STATE").is_some_and(|state| ["Running", "Suspended"].contains(&&**state));
        let pairs = fields.split_terminator(';').map(|field| field.split_once('=').unwrap());
        record.extend(pairs.map(|(key, value)| (key.into(), value.into())));
        match &*record["STATE"] {
            "Removed" | "Completed" => drop(all.remove(id)),
            "Idle" | "Hold" if are_jobs => assert!(!had_started, "deferred as rejected: {text}"),
            _ => {}
        }
    }
}

fn shuffled<T>(items: impl Iterator<Item = T>, prng: &mut Prng) -> Vec<T> {
    let mut items = Vec::from_iter(items);
    items.sort_by_cached_key(|_| prng.next_u64());
    items
}

fn needs(job: &Record) -> [(&'static str, u64); 3] {
    [("PROC", 1), ("MEMORY", number(job, "DMEM")), ("DISK", number(job, "DDISK"))]
}

/// A node for each task, within the available (`A`) or the configured (`C`) resources.
fn choose(job: &Record, nodes: &Records, kind: char, prng: &mut Prng) -> Option<Vec<String>> {
    let room = |node: &Record| {
        let suits = ["Idle", "Running", "Busy"].contains(&&*node["STATE"])
            && list(job, "RFEATURES").iter().all(|wanted| list(node, "FEATURE").contains(wanted));
        let counts = needs(job).map(|(key, each)| number(node, &format!("{kind}{key}")).checked_div(each));
        counts.into_iter().flatten().min().filter(|_| suits).unwrap_or(0) as usize
    };
    let (hosts, count) = (list(job, "HOSTLIST"), number(job, "TASKS") as usize);
    if !hosts.is_empty() {
        let fits = |host: &&str| hosts.iter().filter(|other| *other == host).count() <= room(&nodes[*host]);
        return (hosts.len() == count && hosts.iter().all(fits))
            .then(|| hosts.iter().map(|host| host.to_string()).collect());
    }
    let step = number(job, "TASKPERNODE").max(1) as usize;
    let most = count / number(job, "NODES").max(1) as usize;
    let groups = nodes.iter().flat_map(|(name, node)| vec![name; room(node).min(most) / step]);
    let tasks = shuffled(groups, prng).into_iter().flat_map(|name| vec![name.clone(); step]);
    Some(Vec::from_iter(tasks.take(count))).filter(|tasks| tasks.len() == count)
}

struct World {
    prng: Prng,
    queue: Queue,
    view: View,
    session: Session,
    nodes: Records,
    jobs: Records,
    starts: usize,
}

impl World {
    fn new(seed: u64) -> World {
        let mut prng = Prng::new(seed);
        let variety = 1 + prng.below(3);
        let node = |id| Node {
            id,
            name: format!("n{id}"),
            cpus: 4 + prng.below(variety) as u32,
            memory_bytes: (1 + prng.below(variety)) * 1_000_000_000,
            info: [("gpus", ["0", "2", "3"]), ("class", ["", "big", "Big,ib"])]
                .map(|(key, values)| Property {
                    key: key.into(),
                    value: values[prng.below(3) as usize].into(),
                })
                .into(),
            ..Node::default()
        };
        let view = View { nodes: (1..=4).map(node).collect(), ..View::default() };
        let (queue, session, nodes, jobs) = Default::default();
        let mut world = World { prng, queue, view, session, nodes, jobs, starts: 0 };
        world.apply(0, Operation::Upgrade(VERSION));
        world.apply(0, Operation::SetExternal(true));
        world
    }

    fn apply(&mut self, job: u64, operation: Operation) -> String {
        let command = Request::new(job, operation).encode_to_vec();
        Reply::decode(self.queue.apply(replog::Index(0), &command)).unwrap().error
    }

    /// A request that passes the checks at submission.
    fn request(&mut self) -> Job {
        loop {
            let prng = &mut self.prng;
            let mut job = Job { uid: prng.below(2) as u32, exclusive: prng.one_in(4), ..Job::default() };
            (job.scatter, job.pack) = [(false, false), (true, false), (false, true)][prng.below(3) as usize];
            for _ in 0..prng.below(4).max(1) {
                let [count, cores, node] = [3, 3, 4].map(|most| 1 + prng.below(most) as u32);
                job.chunks.push(ResourceChunk {
                    count,
                    cores,
                    ranks: 1,
                    node: prng.one_in(5).then_some(node),
                });
                job.chunk_memory.push(prng.below(2) * prng.below(5) * 250_000_000);
                job.chunk_gpus.push(prng.one_in(4).into());
                job.chunk_classes.push(if prng.one_in(6) { "big" } else { "" }.into());
            }
            if Room::check_size(&self.view, &job).is_ok()
                && tasks::check(&job, &Room::whole(&self.view)).is_ok()
            {
                return job;
            }
        }
    }

    fn limit(&mut self, jobs: u64, cores: u64) {
        let limits = UserLimits { jobs: Some(jobs as u32), cores: Some(cores as u32) };
        self.apply(0, Operation::Configure(SettingsChange { limits, ..SettingsChange::default() }));
    }

    fn finish(&mut self, wanted: impl Fn(&Job) -> bool, requeues: bool) {
        for number in Vec::from_iter(self.queue.active().filter(|job| wanted(job)).map(|job| job.number)) {
            self.apply(number, Operation::Finish(JobExit { requeues, ..JobExit::default() }));
        }
    }

    fn disturb(&mut self) {
        let [kind, node, small, job] =
            [14, 4, 4, self.queue.last_number() + 1].map(|most| self.prng.below(most));
        match kind {
            0..4 => {
                let array = Array::parse(["1-3%1", "1-4%2"][small as usize / 2]).filter(|_| kind == 0);
                let job = Job { array, ..self.request() };
                self.apply(
                    0,
                    Operation::SubmitVersion2(Box::new(Submission { job, ..Submission::default() })),
                );
            }
            4..7 => self.finish(|job| job.number % 4 == small, kind == 4),
            7 => self.limit(small, 4 * node),
            8 => self.view.nodes[node as usize].drained = small == 0,
            9 if small > 0 => self.view.nodes[node as usize].set_state(NodeState::Up),
            9 => {
                self.view.nodes[node as usize].set_state(NodeState::Down);
                self.finish(|job| job.slots.iter().any(|slot| u64::from(slot.node) == node + 1), true);
            }
            10 => drop(self.apply(job, Operation::SetHeld(small == 0))),
            11 if self.queue.job(job).is_some_and(|job| !job.exclusive) => {
                drop(self.apply(job, Operation::SetSuspended(true)))
            }
            _ => {
                let wanted = self.request();
                self.apply(job, Operation::Alter(Box::new(wanted)));
            }
        }
    }

    fn poll(&mut self, starts_all: bool) {
        let (all, jobs) =
            (RecordFilter::parse("0:ALL").unwrap(), Vec::from_iter(self.queue.active().cloned()));
        update(&mut self.nodes, self.session.nodes(&all, &jobs, &self.view, 0), false);
        // A node may come back between the two halves of a poll.
        self.view.nodes.iter_mut().for_each(|node| node.drained &= !self.prng.one_in(8));
        update(
            &mut self.jobs,
            self.session.jobs(&all, &self.queue, self.view.clone(), 0, |_| Owner::default()),
            true,
        );
        let idle = self
            .jobs
            .iter()
            .filter(|(_, job)| job["STATE"] == "Idle")
            .map(|(id, job)| (id.clone(), job.clone()));
        for (id, record) in shuffled(idle, &mut self.prng) {
            assert!(
                choose(&record, &self.nodes, 'C', &mut self.prng).is_some(),
                "deferred for resources: {record:?}"
            );
            let chosen = choose(&record, &self.nodes, 'A', &mut self.prng);
            let Some(chosen) = chosen.filter(|_| starts_all || !self.prng.one_in(4)) else { continue };
            for (name, (key, each)) in chosen.iter().flat_map(|name| needs(&record).map(|need| (name, need)))
            {
                let (node, key) = (self.nodes.get_mut(name).unwrap(), format!("A{key}"));
                node.insert(key.clone(), (number(node, &key) - each).to_string());
            }
            let job = self.queue.job(id.parse().unwrap()).unwrap().clone();
            let start = self.session.start(&job, &chosen.join(":"), &self.queue.usage(), &self.view);
            let start = start.unwrap_or_else(|why| panic!("{why}: {job:?} {record:?} {chosen:?}"));
            assert_eq!(self.apply(job.number, Operation::Start(start)), "", "{job:?} {record:?} {chosen:?}");
            self.jobs.get_mut(&id).unwrap().insert("STATE".into(), "Running".into());
            self.check_started(self.queue.job(job.number).unwrap());
            self.starts += 1;
        }
    }

    fn check_started(&self, job: &Job) {
        let sum = |slots: &[&crate::NodeAllocation]| {
            slots
                .iter()
                .fold((0, 0, 0), |sum, slot| (sum.0 + slot.cores, sum.1 + slot.memory, sum.2 + slot.gpus))
        };
        assert_eq!(sum(&Vec::from_iter(&job.slots)), (job.cores(), job.memory(), job.gpus()));
        assert!(!job.scatter || job.slots.len() == job.ranks() as usize, "{job:?}");
        assert!(!job.pack || job.slots.len() == 1, "{job:?}");
        for (chunk, classes) in job.chunks.iter().zip(&job.chunk_classes) {
            let suits = |id: u32| {
                chunk.node.is_none_or(|named| named == id)
                    && has_classes(property(self.view.node(NodeId(id)).unwrap(), "class"), classes)
            };
            let sets: u32 =
                job.slots.iter().filter(|slot| suits(slot.node)).map(|slot| slot.cores / chunk.cores).sum();
            assert!(sets >= chunk.count, "{job:?}");
        }
        for node in &self.view.nodes {
            let slots =
                self.queue.active().filter(|job| job.state() == State::Running).flat_map(|job| &job.slots);
            let (cores, memory, gpus) = sum(&Vec::from_iter(slots.filter(|slot| slot.node == node.id)));
            assert!(
                cores <= node.cpus && memory <= node.memory_bytes && gpus <= gpus_in_table(node),
                "{job:?}"
            );
        }
    }

    /// Once the troubles are over, every poll of the idle cluster starts a job, until none is left.
    fn drain_queue(&mut self) {
        self.limit(1, 0);
        self.view
            .nodes
            .iter_mut()
            .for_each(|node| (node.drained, node.state) = (false, NodeState::Up.into()));
        (1..=self.queue.last_number()).for_each(|job| drop(self.apply(job, Operation::SetHeld(false))));
        while let Some(waiting) = self.queue.next_queued(0).cloned() {
            self.finish(|_| true, false);
            self.poll(true);
            assert!(self.queue.active().next().is_some(), "{waiting:?}");
        }
    }
}

fn play(seeds: std::ops::Range<u64>) {
    let mut starts = 0;
    for seed in seeds.clone() {
        println!("seed {seed}");
        let mut world = World::new(seed);
        for _ in 0..20 {
            (0..3).for_each(|_| world.disturb());
            world.poll(false);
        }
        world.drain_queue();
        starts += world.starts;
    }
    assert!(starts > 15 * seeds.count());
}

fn on_nodes(count: u32, node: Option<u32>) -> Job {
    Job { chunks: vec![ResourceChunk { count, cores: 1, ranks: 1, node }], scatter: true, ..Job::default() }
}

fn world_with(jobs: impl IntoIterator<Item = Job>) -> World {
    let mut world = World::new(0);
    world.view.nodes.iter_mut().for_each(|node| node.set_state(NodeState::Up));
    for job in jobs {
        assert_eq!(
            world.apply(0, Operation::SubmitVersion2(Box::new(Submission { job, ..Submission::default() }))),
            ""
        );
    }
    world
}

#[test]
fn a_job_that_is_altered_after_a_restart_of_wikid_loses_its_hosts() {
    let mut world = world_with([on_nodes(1, Some(2)), on_nodes(1, None)]);
    let all = RecordFilter::parse("0:ALL").unwrap();
    let mut poll_anew = |queue: &Queue| {
        let records = Session::default().jobs(&all, queue, world.view.clone(), 1, |_| Owner::default());
        assert!(!records.concat().contains("#2:STATE=Removed"));
        update(&mut world.jobs, records, true);
        list(&world.jobs["1"], "HOSTLIST").join(",")
    };
    assert_eq!(poll_anew(&world.queue), "n2");
    let alter = Request { time: 1, ..Request::new(1, Operation::Alter(on_nodes(3, None).into())) };
    world.queue.apply(replog::Index(0), &alter.encode_to_vec());
    assert_eq!(poll_anew(&world.queue), "");
}

#[test]
fn an_exclusive_job_waits_for_the_resources_of_a_suspended_one() {
    let mut world =
        world_with([on_nodes(1, None), Job { exclusive: true, user_hold: true, ..on_nodes(4, None) }]);
    world.poll(true);
    assert_eq!(
        world.apply(1, Operation::SetSuspended(true)) + &world.apply(2, Operation::SetHeld(false)),
        ""
    );
    world.poll(true);
    assert_eq!(world.session.offers[&2].as_ref().err(), Some(&crate::WaitReason::Resources));
}

#[test]
fn no_start_that_follows_from_the_records_is_refused() {
    play(0..40);
}

#[test]
#[ignore = "long"]
fn no_start_is_refused_in_2_000_clusters() {
    play(40..2_040);
}
