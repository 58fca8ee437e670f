//! Runs five nodes' elections with drifting clocks, lost and late messages, partitions, pauses and restarts.

use super::{Ballot, Election, LEASE};
use base::{NodeId, Prng, Time};
use std::time::Duration;

const NODES: [NodeId; 5] = [NodeId(1), NodeId(2), NodeId(3), NodeId(4), NodeId(5)];
const TICK_MS: u64 = 20;
const FAULTY_UNTIL: u64 = 3_000;
const END: u64 = 4_000;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Canary {
    /// A restarted daemon does not remember its promise.
    ForgetsPromise,
    /// The lease counts from the reply instead of from the claim.
    CountsFromReply,
}

struct Machine {
    election: Election,
    /// The clock's speed in percent.
    speed: u64,
    /// When the kernel withdraws the address.
    expiry: Time,
    cut_until: u64,
    paused_until: u64,
}

impl Machine {
    fn now(&self, tick: u64) -> Time {
        Time(0) + LEASE + Duration::from_micros(tick * TICK_MS * self.speed * 10)
    }
}

#[derive(Clone, Copy)]
struct Packet {
    due: u64,
    from: usize,
    to: usize,
    ballot: Ballot,
    sent: Time,
    is_grant: bool,
}

/// Returns the directors in turn, or what went wrong.
fn run(seed: u64, canary: Option<Canary>) -> Result<Vec<usize>, String> {
    let (mut random, voters) = (Prng::new(seed), &NODES[..3]);
    let mut machines = NODES.map(|node| Machine {
        election: Election::new(node, Time(0), None),
        speed: 90 + random.below(21),
        expiry: Time(0),
        cut_until: 0,
        paused_until: 0,
    });
    let (mut packets, mut directors) = (Vec::<Packet>::new(), Vec::new());
    for tick in 0..END {
        let is_faulty = tick < FAULTY_UNTIL;
        let (index, until) = (random.below(5) as usize, tick + random.below(300));
        let machine = &mut machines[index];
        match if is_faulty { random.below(200) } else { u64::MAX } {
            0 | 1 => machine.cut_until = until,
            2 => machine.paused_until = until,
            3..=8 => {
                let promised = machine.election.promised().filter(|_| canary != Some(Canary::ForgetsPromise));
                machine.election = Election::new(NODES[index], machine.now(tick), promised);
            }
            _ => {}
        }
        let mut outgoing = Vec::new();
        for packet in packets
            .extract_if(.., |packet| tick >= packet.due.max(machines[packet.to].paused_until))
            .collect::<Vec<_>>()
        {
            let (from, now) = (NODES[packet.from], machines[packet.to].now(tick));
            let election = &mut machines[packet.to].election;
            if packet.is_grant {
                let sent = if canary == Some(Canary::CountsFromReply) { now } else { packet.sent };
                election.on_granted(from, packet.ballot, sent);
            } else if election.answer(now, from, packet.ballot) {
                outgoing.push(Packet { from: packet.to, to: packet.from, is_grant: true, ..packet });
            }
        }
        for (from, machine) in machines.iter_mut().enumerate().filter(|(_, each)| tick >= each.paused_until) {
            let sent = machine.now(tick);
            machine.expiry = machine.expiry.max(machine.election.lease_end(voters));
            if let (Some(ballot), _) = machine.election.poll(sent, voters, &NODES) {
                outgoing.extend((0..5).map(|to| Packet { due: 0, from, to, ballot, sent, is_grant: false }));
            }
        }
        for packet in outgoing {
            let is_cut = tick < machines[packet.from].cut_until.max(machines[packet.to].cut_until);
            if packet.from == packet.to || !(is_cut || is_faulty && random.one_in(10)) {
                let delay = if is_faulty && random.one_in(10) { random.below(150) } else { random.below(3) };
                packets.push(Packet { due: tick + delay, ..packet });
            }
        }
        let holders: Vec<usize> =
            (0..5).filter(|each| machines[*each].now(tick) < machines[*each].expiry).collect();
        if holders.len() > 1 {
            return Err(format!("two directors at {tick}: {holders:?}"));
        }
        if tick > END - 200 && (holders.is_empty() || holders.last() != directors.last()) {
            return Err(format!("no steady director at {tick}"));
        }
        directors.extend(holders);
        directors.dedup();
    }
    Ok(directors)
}

#[test]
fn there_is_never_a_second_director_and_in_the_end_one() {
    let mut changes = 0;
    for seed in simkit::seeds::sweep("ADDRESS", 0, 100) {
        changes += run(seed, None).unwrap().len() - 1;
    }
    assert!(changes > 0 && run(7, None) == run(7, None));
}

#[test]
fn each_canary_is_caught() {
    for canary in [Canary::ForgetsPromise, Canary::CountsFromReply] {
        let is_caught = |seed| run(seed, Some(canary)).is_err_and(|why| why.contains("two directors"));
        assert!((0..500).any(is_caught), "{canary:?}");
    }
}
