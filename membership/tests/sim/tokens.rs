//! Concurrent joins with one token, while the master fails between checking the token and spending it.
//!
//! Invariant: whatever fails, a single-use token admits one machine, which may retry.

use super::fixtures::row;
use super::world::World;
use crate::command::TokenJoin;
use crate::rpc::{ChangeRequest, ReplyBody, RequestBody};
use crate::token::{MachineId, Ticket, TicketId, Token};
use crate::{Command, Node, Operation};
use fabric::ClusterKey;
use prost::Message as _;

const KEY: [u8; 32] = [3; 32];
const TICKET: TicketId = TicketId([7; 16]);
const EXPIRES: u64 = 86_400;

/// A joining machine, which sends the same request in every attempt.
struct JoiningMachine {
    machine: MachineId,
    row: Node,
    enter: TokenJoin,
    session: u64,
}

impl JoiningMachine {
    fn new(number: u8, token: &Token) -> JoiningMachine {
        let machine: MachineId = [number; 16];
        // Both machines use the same name.
        let row = Node { name: "twin".into(), ..row(10 + u32::from(number)) };
        let bytes = row.encode_to_vec();
        let proof = token.proof(&machine, &bytes).to_vec();
        let enter = TokenJoin { row: bytes, ticket: TICKET.0.to_vec(), machine: machine.to_vec(), proof };
        JoiningMachine { machine, row, enter, session: 1_000 + u64::from(number) }
    }

    /// Checks the token against `member`'s view, as the seed node that a joining machine contacts would.
    fn is_checked_by(&self, world: &World, member: u32) -> bool {
        let (key, enter) = (ClusterKey::from_bytes(KEY), &self.enter);
        let tickets = &world.view(member).tickets;
        tickets.check(&key, TICKET, &self.machine, &enter.row, &enter.proof, 0).is_ok()
    }

    fn send_join(&self, world: &mut World, master: u32) {
        let command = Some(Command { at_ms: 0, act: Some(Operation::Enter(self.enter.clone())) });
        world.request(
            master,
            RequestBody::Change(ChangeRequest { command, session: self.session, forwarded: true }),
        );
    }

    /// Retries at the current master until there is a reply. Returns the node id, or the refusal.
    fn join_with_retries(&self, world: &mut World) -> Result<u32, String> {
        for _ in 0..100 {
            let Some(master) = world.master() else {
                world.run(50);
                continue;
            };
            let before = world.machines[&master].replies.len();
            self.send_join(world, master);
            let answered = |world: &World| world.machines[&master].replies.len() > before;
            world.run_until(1_000, answered);
            match world.machines[&master].replies.get(before).and_then(|reply| reply.say.clone()) {
                Some(ReplyBody::Decided(decided)) => return Ok(decided.outcome.unwrap_or_default().node),
                Some(ReplyBody::Refused(why)) => return Err(why),
                _ => world.run(50),
            }
        }
        panic!("nobody answers{}", world.describe());
    }
}

/// The master fails at a random moment: before either request arrives, before one commits, or after the ticket is spent but
/// before the reply. A new master that relied only on the seed node's check would admit both machines.
#[test]
fn two_machines_with_one_token_and_one_name_are_one_node_though_the_master_is_lost() {
    let mut first = [0, 0];
    for seed in super::seeds(0, 60) {
        let mut world = World::settled(seed, 3);
        let ticket = Ticket::new(TICKET, EXPIRES, 1);
        let master = world.master().unwrap();
        world.change(master, Operation::Ticket(ticket.clone()));
        let known = |world: &World| (1..=3).all(|node| world.view(node).tickets.ticket(TICKET).is_some());
        assert!(world.run_until(1_000, known), "seed {seed}: {}", world.describe());
        let seeds = ["10.0.0.1:7100".parse().unwrap()];
        let token = Token::new(&ClusterKey::from_bytes(KEY), &ticket, "c", &seeds).unwrap();
        let twins = [1, 2].map(|number| JoiningMachine::new(number, &token));
        // Each machine contacts a different member.
        let others: Vec<u32> = (1..=3).filter(|node| *node != master).collect();
        for (twin, member) in twins.iter().zip(&others) {
            assert!(twin.is_checked_by(&world, *member), "seed {seed}: nobody has used it");
            twin.send_join(&mut world, master);
        }
        let moment = world.prng.below(12) as u32;
        world.run(moment);
        world.kill_node(master);
        let early = usize::from(world.prng.one_in(2));
        let late = 1 - early;
        let mut said = [const { None }; 2];
        for one in [early, late] {
            said[one] = Some(twins[one].join_with_retries(&mut world));
        }
        let let_in: Vec<usize> = (0..2).filter(|one| matches!(said[*one], Some(Ok(_)))).collect();
        assert_eq!(let_in.len(), 1, "seed {seed}: {said:?}");
        let (winner, loser) = (let_in[0], 1 - let_in[0]);
        first[usize::from(winner == late)] += 1;
        assert!(
            matches!(&said[loser], Some(Err(why)) if why.contains("used already")),
            "seed {seed}: {said:?}"
        );
        let again = twins[winner].join_with_retries(&mut world);
        assert_eq!(again, said[winner].clone().unwrap(), "seed {seed}: it is the node that it is");
        world.start_node(master, 100);
        assert!(
            world.run_until(8_000, |world| (1..=3).all(|node| world.view(node).nodes.len() == 4)),
            "seed {seed}"
        );
        for node in 1..=3 {
            let twin = world.view(node).nodes.iter().find(|row| row.name == "twin").unwrap();
            assert_eq!(
                twin.control_address, twins[winner].row.control_address,
                "seed {seed}: at node {node}"
            );
        }
        super::check(&world, seed);
    }
    let [early, late] = first;
    println!("the first to ask the new master won {early} times, the other one {late} times");
    assert!(early + late < 60 || (early > 0 && late > 0), "one moment was never met");
}
