//! Scripted scenarios in direct mode: one fault or request each, and its required outcome.

use super::fixtures::row;
use super::world::World;
use crate::command::{Drain, NodeIncarnation, Rename};
use crate::rpc::{ReplaceVoter, ReplyBody, RequestBody};
use crate::{Event, NodeState, Operation};
use base::NodeId;
use simkit::network::NetworkFaults;

/// True if all other nodes see `dead` in `state`.
pub fn all_see(world: &World, dead: u32, state: NodeState) -> bool {
    world.machines.keys().filter(|&&id| id != dead).all(|&id| world.state(id, dead) == Some(state))
}

#[test]
fn a_single_node_is_up_at_once() {
    let mut world = World::new(1, 1);
    assert!(world.run_until(100, World::has_converged), "{}", world.describe());
    assert_eq!(world.master(), Some(1));
    super::check(&world, 1);
}

#[test]
fn nodes_that_start_together_agree_and_nobody_is_lost() {
    for seed in super::seeds(0, 30) {
        let size = 1 + (seed % 9) as u32;
        let mut world = World::settled(seed, size);
        world.run(2_000);
        assert!(world.has_converged() && world.oracle.ends.is_empty(), "seed {seed}: {}", world.describe());
        super::check(&world, seed);
    }
}

#[test]
fn without_faults_nobody_is_declared_down_however_slow_the_network() {
    for seed in super::seeds(0, 15) {
        let mut world = World::settled(seed, 3);
        world.network_faults =
            NetworkFaults { delay_us_max: 40_000, lost_per_mille: 20, duplicated_per_mille: 20 };
        let epoch = world.view(1).epoch;
        world.run(20_000);
        assert!(world.oracle.ends.is_empty(), "seed {seed}: {:?}", world.oracle.ends);
        assert!(
            world.view(1).epoch <= epoch + 2,
            "seed {seed}: views change without need{}",
            world.describe()
        );
        super::check(&world, seed);
    }
}

#[test]
fn a_killed_node_is_down_within_a_second_also_the_master() {
    for seed in super::seeds(0, 60) {
        let size = 3 + (seed % 4) as u32;
        let mut world = World::settled(seed, size);
        let victim = 1 + world.prng.below(u64::from(size)) as u32;
        let offset = world.prng.below(100) as u32;
        world.run(offset);
        world.kill_node(victim);
        let done = world.run_until(1_000, |world| all_see(world, victim, NodeState::Down));
        assert!(done, "seed {seed}: {victim} was killed{}", world.describe());
        super::check(&world, seed);
    }
}

/// A node receives the others' heartbeats only once it is UP. It must not become a voter, and so a possible master, before they
/// arrive.
#[test]
fn a_master_that_is_killed_as_soon_as_others_vote_is_down_within_a_second() {
    for seed in super::seeds(0, 60) {
        let mut world = World::new(seed, 3 + (seed % 4) as u32);
        world.retarget_ms = 100;
        assert!(world.run_until(10_000, |world| world.has_voters(3)), "seed {seed}");
        let victim = world.master().unwrap();
        world.kill_node(victim);
        let done = world.run_until(1_000, |world| all_see(world, victim, NodeState::Down));
        assert!(done, "seed {seed}: {victim} was killed{}", world.describe());
        super::check(&world, seed);
    }
}

#[test]
fn the_history_of_a_node_that_rejoins_goes_on() {
    for seed in super::seeds(0, 20) {
        let mut world = World::settled(seed, 3);
        let victim = 1 + (seed % 3) as u32;
        let (oldest, epoch) = (world.machines[&victim].table().oldest(), world.view(victim).epoch);
        world.kill_node(victim);
        assert!(world.run_until(1_000, |world| all_see(world, victim, NodeState::Down)), "seed {seed}");
        world.start_node(victim, 100);
        assert!(world.run_until(5_000, World::has_converged), "seed {seed}: {}", world.describe());
        let table = world.machines[&victim].table();
        assert!(table.view().epoch > epoch && table.oldest() == oldest, "seed {seed}: {}", table.oldest());
        super::check(&world, seed);
    }
}

#[test]
fn a_cut_off_node_is_down_within_a_second_and_comes_back_in_a_new_life() {
    for seed in super::seeds(0, 60) {
        let size = 3 + (seed % 3) as u32;
        let mut world = World::settled(seed, size);
        let victim = 1 + world.prng.below(u64::from(size)) as u32;
        let incarnation = world.machines[&victim].incarnation;
        let (offset, cut_off) = (world.prng.below(100) as u32, world.prng.below(3_000) as u32);
        world.run(offset);
        world.isolate(victim, true);
        let done = world.run_until(1_000, |world| all_see(world, victim, NodeState::Down));
        assert!(done, "seed {seed}: {victim} was cut off{}", world.describe());
        world.run(cut_off);
        assert_eq!(world.machines[&victim].evictions, 0);
        assert!(!world.is_leased(victim), "seed {seed}: a node alone serves");
        world.heal();
        assert!(world.run_until(5_000, World::has_converged), "seed {seed}: {}", world.describe());
        assert!(world.machines[&victim].incarnation > incarnation);
        super::check(&world, seed);
    }
}

#[test]
fn a_lost_daemon_is_stalled_soon_and_up_again_when_it_is_back() {
    for seed in super::seeds(0, 60) {
        let mut world = World::settled(seed, 3);
        let victim = 1 + (seed % 3) as u32;
        let limit = if world.master() == Some(victim) { 150 } else { 100 };
        world.kill_daemon(victim);
        let done = world.run_until(limit, |world| all_see(world, victim, NodeState::Stalled));
        assert!(done, "seed {seed}: ssid of {victim} was killed{}", world.describe());
        for _ in 0..15 {
            world.run(100);
            assert!(
                world.has_init_lease(victim),
                "seed {seed}: its processes stand still{}",
                world.describe()
            );
        }
        assert!(all_see(&world, victim, NodeState::Stalled), "seed {seed}: {}", world.describe());
        world.start_daemon(victim, 0);
        assert!(world.run_until(1_000, World::has_converged), "seed {seed}: {}", world.describe());
        assert!(world.oracle.ends.is_empty(), "seed {seed}");
        super::check(&world, seed);
    }
}

#[test]
fn a_node_without_its_data_daemon_is_stalled() {
    let mut world = World::settled(5, 3);
    for victim in 1..=3 {
        world.send_event(victim, Event::DataUp(false));
        assert!(
            world.run_until(200, |world| all_see(world, victim, NodeState::Stalled)),
            "{}",
            world.describe()
        );
        world.send_event(victim, Event::DataUp(true));
        assert!(world.run_until(200, World::has_converged), "{}", world.describe());
    }
    super::check(&world, 5);
}

#[test]
fn without_a_majority_nothing_changes_and_it_says_so() {
    let mut world = World::settled(9, 3);
    world.kill_node(2);
    world.kill_node(3);
    world.run(3_000);
    assert!(!world.is_leased(1) && world.master().is_none(), "{}", world.describe());
    let before = world.view(1).clone();
    world.run(3_000);
    assert_eq!(*world.view(1), before);
    world.start_node(3, 0);
    world.start_node(2, 700);
    assert!(world.run_until(5_000, World::has_converged), "{}", world.describe());
    super::check(&world, 9);
}

#[test]
fn a_whole_cluster_that_was_switched_off_comes_back_with_its_ids() {
    for seed in super::seeds(0, 20) {
        let size = 2 + (seed % 4) as u32;
        let mut world = World::settled(seed, size);
        (1..=size).for_each(|id| world.kill_node(id));
        world.run(5_000);
        for id in 1..=size {
            let after = world.prng.below(2_000) as u32;
            world.start_node(id, after);
        }
        assert!(world.run_until(8_000, World::has_converged), "seed {seed}: {}", world.describe());
        super::check(&world, seed);
    }
}

fn replies(world: &World, node: u32) -> Vec<ReplyBody> {
    world.machines[&node].replies.iter().filter_map(|reply| reply.say.clone()).collect()
}

#[test]
fn join_leave_and_remove_are_decided_by_the_master() {
    let mut world = World::settled(3, 3);
    let master = world.master().unwrap();
    let other = 1 + master % 3;
    let join = |name: &str| Operation::Join(crate::Node { name: name.into(), ..row(4) });
    world.change(other, join("node4"));
    assert_eq!(replies(&world, other).pop(), Some(ReplyBody::NotMaster(master)));
    world.change(master, join("node2"));
    world.change(master, join("node4"));
    world.run(100);
    let said = replies(&world, master);
    let refused =
        |body: &ReplyBody| matches!(body, ReplyBody::Refused(why) if why.contains("in use by node 2"));
    assert!(said.iter().any(refused), "{said:?}");
    let joined =
        said.iter().find_map(|body| if let ReplyBody::Decided(d) = body { d.view.clone() } else { None });
    let joined = joined.unwrap();
    assert_eq!(joined.nodes.last().unwrap().id, 4);
    world.run(3_000);
    assert!(world.is_leased(master), "a machine that joined and never started is not waited for");
    world.add_machine(4, &joined);
    assert!(world.run_until(2_000, World::has_converged), "{}", world.describe());
    // A node that leaves is DOWN at once and keeps its row, until it is removed.
    let incarnation = world.machines[&4].incarnation;
    world.change(master, Operation::Remove(4));
    world.machines.get_mut(&4).unwrap().left = true;
    world.change(master, Operation::Leave(NodeIncarnation { node: 4, life: incarnation }));
    world.kill_node(4);
    assert!(world.run_until(200, |world| world.state(1, 4) == Some(NodeState::Down)), "{}", world.describe());
    world.change(master, Operation::Remove(4));
    assert!(world.run_until(200, |world| world.state(1, 4).is_none()), "{}", world.describe());
    world.change(master, join("node5"));
    world.run(100);
    assert_eq!(world.view(master).nodes.last().unwrap().node_id(), NodeId(5), "ids are not used twice");
    super::check(&world, 3);
}

#[test]
fn what_is_sent_again_is_carried_out_once() {
    let mut world = World::settled(4, 3);
    let master = world.master().unwrap();
    let command = Some(crate::Command { at_ms: 0, act: Some(Operation::Join(row(9))) });
    let change = crate::rpc::ChangeRequest { command, session: 77, forwarded: false };
    for _ in 0..3 {
        world.request(master, RequestBody::Change(change.clone()));
        world.run(100);
    }
    let given: Vec<u32> = replies(&world, master)
        .iter()
        .filter_map(
            |body| if let ReplyBody::Decided(d) = body { Some(d.outcome.clone()?.node) } else { None },
        )
        .collect();
    assert_eq!(given, [4, 4, 4]);
    super::check(&world, 4);
}

#[test]
fn several_nodes_that_are_cut_off_together_are_one_transition() {
    for seed in super::seeds(0, 20) {
        let mut world = World::settled(seed, 7);
        let master = world.master().unwrap();
        let voters = world.view(master).voters.clone();
        let lost: Vec<u32> = (1..=7).filter(|id| !voters.contains(id)).take(3).collect();
        let offset = world.prng.below(100) as u32;
        world.run(offset);
        world.isolate_all(&lost, true);
        let gone = |world: &World| lost.iter().all(|&id| world.state(master, id) == Some(NodeState::Down));
        assert!(world.run_until(800, gone), "seed {seed}: {}", world.describe());
        assert_eq!(world.oracle.steps_that_end(&lost), 1, "seed {seed}");
        world.heal();
        assert!(world.run_until(5_000, World::has_converged), "seed {seed}: {}", world.describe());
        super::check(&world, seed);
    }
}

#[test]
fn a_lost_voter_is_replaced_and_so_is_one_whose_disk_was_wiped() {
    for seed in super::seeds(0, 10) {
        let mut world = World::settled(seed, 5);
        let before = world.view(1).voters.clone();
        let victim = before[(seed % 3) as usize];
        world.kill_node(victim);
        let healed = |world: &World| {
            let voters = &world.view(if victim == 1 { 2 } else { 1 }).voters;
            voters.len() == 3 && !voters.contains(&victim)
        };
        assert!(world.run_until(8_000, healed), "seed {seed}: {}", world.describe());
        world.start_node(victim, 0);
        assert!(world.run_until(3_000, World::has_converged), "seed {seed}: {}", world.describe());
        // Another voter loses its disk, and is replaced under a new disk id.
        let wiped = *world.view(1).voters.iter().find(|&&id| Some(id) != world.master()).unwrap();
        let disk = world.machines[&wiped].disk_id;
        world.kill_node(wiped);
        world.wipe(wiped);
        world.start_node(wiped, 100);
        let votes_again = |world: &World| {
            let master = world.master().and_then(|id| world.machines[&id].daemon.as_ref());
            let voters = master.map(|daemon| daemon.core.log().voters().voters.clone()).unwrap_or_default();
            world.has_converged() && voters.len() == 3 && voters.iter().all(|member| member.disk != disk)
        };
        assert!(world.run_until(10_000, votes_again), "seed {seed}: {}", world.describe());
        super::check(&world, seed);
    }
}

#[test]
fn names_drains_and_voters_are_changed_while_all_go_on() {
    let mut world = World::settled(6, 5);
    let master = world.master().unwrap();
    world.change(master, Operation::Rename(Rename { node: 5, name: "five".into() }));
    world.change(master, Operation::Drain(Drain { node: 4, drained: true }));
    world.change(master, Operation::WantVoters(2));
    let spare = (1..=5).rev().find(|id| !world.view(1).voters.contains(id)).unwrap();
    let old = *world.view(1).voters.iter().find(|&&id| id != master).unwrap();
    world.request(master, RequestBody::Replace(ReplaceVoter { old, new: spare }));
    let done = |world: &World| {
        let view = world.view(1);
        view.voters.contains(&spare) && !view.voters.contains(&old) && view.nodes[4].name == "five"
    };
    assert!(world.run_until(3_000, done), "{}", world.describe());
    assert!(world.view(1).nodes[3].drained);
    let said = replies(&world, master);
    assert!(said.iter().any(|body| matches!(body, ReplyBody::Refused(why) if why.contains("1, 3, 5 or 7"))));
    world.change(master, Operation::Drain(Drain { node: 4, drained: false }));
    world.change(master, Operation::WantVoters(5));
    assert!(world.run_until(5_000, |world| world.view(1).voters.len() == 5), "{}", world.describe());
    assert!(world.oracle.ends.is_empty());
    super::check(&world, 6);
}

#[test]
fn a_voter_can_be_removed_when_it_is_down() {
    let mut world = World::settled(7, 3);
    world.kill_node(3);
    assert!(world.run_until(1_500, |world| world.state(1, 3) == Some(NodeState::Down)));
    let master = world.master().unwrap();
    world.change(master, Operation::Remove(3));
    assert!(world.run_until(3_000, |world| world.state(1, 3).is_none()), "{}", world.describe());
    assert_eq!(world.view(1).voters.len(), 1);
    super::check(&world, 7);
}

#[test]
fn a_master_that_leaves_gives_the_mastership_to_another_first() {
    for seed in super::seeds(0, 20) {
        let mut world = World::settled(seed, 3);
        let master = world.master().unwrap();
        let incarnation = world.machines[&master].incarnation;
        let left = world.now;
        world.machines.get_mut(&master).unwrap().left = true;
        for _ in 0..10 {
            let asked = world.master().unwrap_or(master);
            world.change(asked, Operation::Leave(NodeIncarnation { node: master, life: incarnation }));
            world.run(20);
            if world.master().is_some_and(|now| world.state(now, master) == Some(NodeState::Down)) {
                break;
            }
        }
        assert!(world.now.since(left) < super::world::MS * 200, "seed {seed}: {}", world.describe());
        assert!(world.master().is_some_and(|now| now != master), "seed {seed}: {}", world.describe());
        // Nobody contacts the node that left. After the master timeout it sends a hello, and so learns that it is DOWN.
        assert!(world.run_until(1_500, |world| world.machines[&master].evictions > 0), "seed {seed}");
        assert!(world.run_until(3_000, World::has_converged), "seed {seed}: {}", world.describe());
        super::check(&world, seed);
    }
}
