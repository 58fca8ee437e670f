//! Tickets: the cluster table's records of join tokens. They hold no secret.
//!
//! Invariant: operations on tickets depend only on the table and the master's timestamp, so all nodes that apply the same
//! transitions have the same tickets.

use super::{MachineId, TicketId, TokenError, joining_key, prove};
use fabric::ClusterKey;
use hmac::Mac;
use std::collections::{BTreeMap, BTreeSet};

/// The maximum number of open tickets.
pub const TICKETS_MAX: usize = 256;
/// The maximum number of machines that one ticket admits.
pub const USES_MAX: u32 = 64;
/// The maximum lifetime of a ticket, in seconds: a week.
pub const LIFETIME_SECONDS_MAX: u64 = 7 * 86_400;
/// The allowed clock skew between a ticket's creator and the master.
const SKEW_SECONDS_MAX: u64 = 3_600;

/// One use of a ticket.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct TicketUse {
    /// The random id that the machine chose.
    #[prost(bytes = "vec", tag = "1")]
    pub machine: Vec<u8>,
    /// The node id that the machine got.
    #[prost(uint32, tag = "2")]
    pub node: u32,
}

/// The table's record of one join token.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Ticket {
    /// The ticket id, 16 bytes.
    #[prost(bytes = "vec", tag = "1")]
    pub id: Vec<u8>,
    /// The expiry, in seconds since 1970.
    #[prost(uint64, tag = "2")]
    pub expires: u64,
    /// The total number of machines that the ticket admits.
    #[prost(uint32, tag = "3")]
    pub uses: u32,
    /// The machines admitted so far.
    #[prost(message, repeated, tag = "4")]
    pub used: Vec<TicketUse>,
}

impl Ticket {
    /// Creates an unused ticket.
    pub fn new(id: TicketId, expires: u64, uses: u32) -> Ticket {
        Ticket { id: id.0.to_vec(), expires, uses, used: Vec::new() }
    }

    /// The ticket id; `None` if the stored one is malformed.
    pub fn ticket_id(&self) -> Option<TicketId> {
        TicketId::read(&self.id)
    }

    /// True if the ticket can admit another machine.
    pub fn is_open(&self, now: u64) -> bool {
        now < self.expires && self.used.len() < self.uses as usize
    }
}

/// The change of one ticket in a transition.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct TicketChange {
    /// The old ticket; `None` if it is new.
    #[prost(message, optional, tag = "1")]
    pub before: Option<Ticket>,
    /// The new ticket; `None` if it was removed.
    #[prost(message, optional, tag = "2")]
    pub after: Option<Ticket>,
}

/// All tickets of the cluster.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Tickets {
    /// Sorted by id.
    #[prost(message, repeated, tag = "1")]
    pub tickets: Vec<Ticket>,
}

impl Tickets {
    /// Adds a ticket, and removes those that have expired by `now` (seconds since 1970).
    ///
    /// # Errors
    /// [`TokenError::TooMany`], or [`TokenError::Field`] if the ticket is invalid.
    pub fn add(&mut self, ticket: Ticket, now: u64) -> Result<(), TokenError> {
        self.forget_expired(now);
        let id = ticket.ticket_id().ok_or(TokenError::Field("ticket"))?;
        if !(1..=USES_MAX).contains(&ticket.uses) {
            return Err(TokenError::Field("number of uses"));
        }
        if now >= ticket.expires {
            return Err(TokenError::Expired(id));
        }
        if ticket.expires - now > LIFETIME_SECONDS_MAX + SKEW_SECONDS_MAX {
            return Err(TokenError::Field("expiry time (at most a week)"));
        }
        if self.ticket(id).is_some() {
            return Err(TokenError::Field("new ticket"));
        }
        if self.tickets.len() >= TICKETS_MAX {
            return Err(TokenError::TooMany);
        }
        self.set(None, Some(&ticket));
        Ok(())
    }

    /// Removes the tickets that have expired by `now`.
    pub fn forget_expired(&mut self, now: u64) {
        self.tickets.retain(|known| now < known.expires);
    }

    /// The earliest expiry after `now`.
    pub fn next_expiry(&self, now: u64) -> Option<u64> {
        self.tickets.iter().map(|ticket| ticket.expires).filter(|at| now < *at).min()
    }

    /// The differences between these tickets and `after`.
    pub fn changes_to(&self, after: &Tickets) -> Vec<TicketChange> {
        let (old, new) = (self.by_name(), after.by_name());
        let names: BTreeSet<&[u8]> = old.keys().chain(new.keys()).copied().collect();
        let change = |name: &[u8]| {
            let (before, after) = (old.get(name).copied(), new.get(name).copied());
            (before != after).then(|| TicketChange { before: before.cloned(), after: after.cloned() })
        };
        names.into_iter().filter_map(change).collect()
    }

    fn by_name(&self) -> BTreeMap<&[u8], &Ticket> {
        self.tickets.iter().map(|ticket| (ticket.id.as_slice(), ticket)).collect()
    }

    /// Replaces `old` by `new`.
    pub fn set(&mut self, old: Option<&Ticket>, new: Option<&Ticket>) {
        let Some(id) = old.or(new).map(|ticket| ticket.id.as_slice()) else { return };
        match (self.tickets.binary_search_by(|known| known.id.as_slice().cmp(id)), new) {
            (Ok(at), Some(ticket)) => self.tickets[at] = ticket.clone(),
            (Err(at), Some(ticket)) => self.tickets.insert(at, ticket.clone()),
            (Ok(at), None) => drop(self.tickets.remove(at)),
            (Err(_), None) => {}
        }
    }

    /// The node id that this machine already got with this ticket, or `None` if it may join now.
    ///
    /// # Errors
    /// [`TokenError::Unknown`], [`TokenError::Expired`], [`TokenError::Used`].
    pub fn admits(&self, id: TicketId, machine: &MachineId, now: u64) -> Result<Option<u32>, TokenError> {
        let ticket = self.ticket(id).ok_or(TokenError::Unknown(id))?;
        if now >= ticket.expires {
            return Err(TokenError::Expired(id));
        }
        if let Some(used) = ticket.used.iter().find(|used| used.machine == machine) {
            return Ok(Some(used.node));
        }
        if ticket.is_open(now) { Ok(None) } else { Err(TokenError::Used(id)) }
    }

    /// The ticket with this id.
    pub fn ticket(&self, id: TicketId) -> Option<&Ticket> {
        self.tickets.iter().find(|ticket| ticket.id == id.0)
    }

    /// Removes a ticket. Returns false if there was none.
    pub fn revoke(&mut self, id: TicketId) -> bool {
        let before = self.tickets.len();
        self.tickets.retain(|ticket| ticket.id != id.0);
        self.tickets.len() < before
    }

    /// The joining keys that members accept besides the cluster key: those of all unexpired tickets, including used ones, whose
    /// machines may retry.
    pub fn keys(&self, key: &ClusterKey, now: u64) -> Vec<ClusterKey> {
        let valid = self.tickets.iter().filter(|ticket| now < ticket.expires);
        valid.filter_map(|ticket| Some(joining_key(key, ticket.ticket_id()?, ticket.expires))).collect()
    }

    /// Verifies a machine's proof, and checks that the ticket admits it. `Some(node)` means that it already joined as that node,
    /// and may have lost the reply.
    ///
    /// # Errors
    /// The reason for the refusal.
    pub fn check(
        &self,
        key: &ClusterKey,
        id: TicketId,
        machine: &MachineId,
        row: &[u8],
        proof: &[u8],
        now: u64,
    ) -> Result<Option<u32>, TokenError> {
        let ticket = self.ticket(id).ok_or(TokenError::Unknown(id))?;
        let joining = joining_key(key, id, ticket.expires);
        prove(&joining, id, machine, row).verify_slice(proof).map_err(|_| TokenError::Proof(id))?;
        self.admits(id, machine, now)
    }

    /// Records that the machine became `node`, in the same transition that adds its row. An exhausted ticket is not changed.
    ///
    /// # Errors
    /// [`TokenError::Unknown`]; [`TokenError::Used`] if a concurrent join took the last use.
    pub fn spend(&mut self, id: TicketId, machine: &MachineId, node: u32) -> Result<(), TokenError> {
        let ticket =
            self.tickets.iter_mut().find(|ticket| ticket.id == id.0).ok_or(TokenError::Unknown(id))?;
        if ticket.used.iter().any(|used| used.machine == machine && used.node == node) {
            return Ok(());
        }
        if ticket.used.len() >= ticket.uses as usize {
            return Err(TokenError::Used(id));
        }
        ticket.used.push(TicketUse { machine: machine.to_vec(), node });
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::super::{Token, wrap_for};
    use super::*;
    use proptest::prelude::*;
    use prost::Message as _;

    const ID: TicketId = TicketId([3; 16]);
    const NOW: u64 = 1_800_000_000;

    fn key() -> ClusterKey {
        ClusterKey::from_bytes([9; 32])
    }

    fn cluster(uses: u32) -> (Tickets, Token) {
        let mut tickets = Tickets::default();
        let ticket = Ticket::new(ID, NOW + 3_600, uses);
        tickets.add(ticket.clone(), NOW).unwrap();
        let token = Token::new(&key(), &ticket, "blue", &["10.0.0.1:7100".parse().unwrap()]).unwrap();
        (tickets, token)
    }

    fn ask(tickets: &Tickets, token: &Token, machine: u8, now: u64) -> Result<Option<u32>, TokenError> {
        let machine = [machine; 16];
        let proof = token.proof(&machine, b"row");
        tickets.check(&key(), token.id, &machine, b"row", &proof, now)
    }

    #[test]
    fn a_token_lets_one_machine_in_and_that_one_may_ask_again() {
        let (mut tickets, token) = cluster(1);
        assert_eq!(ask(&tickets, &token, 1, NOW), Ok(None));
        tickets.spend(ID, &[1; 16], 7).unwrap();
        assert_eq!(ask(&tickets, &token, 1, NOW), Ok(Some(7)), "its answer was lost");
        assert_eq!(ask(&tickets, &token, 2, NOW), Err(TokenError::Used(ID)));
        assert_eq!(tickets.spend(ID, &[2; 16], 8), Err(TokenError::Used(ID)));
        assert_eq!(tickets.spend(ID, &[1; 16], 7), Ok(()));
        assert_eq!(
            tickets.spend(ID, &[1; 16], 8),
            Err(TokenError::Used(ID)),
            "nor twice under other numbers"
        );
    }

    #[test]
    fn the_cluster_key_comes_with_the_answer_for_this_token_only() {
        let (tickets, token) = cluster(1);
        let wrapped = wrap_for(&key(), tickets.ticket(ID).unwrap()).unwrap();
        assert_eq!(token.open(&wrapped), Ok(key()));
        let other = Ticket::new(TicketId([4; 16]), NOW + 3_600, 1);
        let other = Token::new(&key(), &other, "blue", &token.seeds).unwrap();
        assert!(other.open(&wrapped).is_err());
        assert_ne!(token.key, key(), "the token does not hold the cluster key");
        assert_eq!(tickets.keys(&key(), NOW), vec![token.key]);
    }

    #[test]
    fn an_expired_a_revoked_and_a_foreign_token_are_refused() {
        let (mut tickets, token) = cluster(1);
        assert_eq!(ask(&tickets, &token, 1, NOW + 3_600), Err(TokenError::Expired(ID)));
        assert!(tickets.keys(&key(), NOW + 3_600).is_empty());
        let other_key = ClusterKey::from_bytes([8; 32]);
        let foreign = Token::new(&other_key, tickets.ticket(ID).unwrap(), "blue", &token.seeds).unwrap();
        assert_eq!(ask(&tickets, &foreign, 1, NOW), Err(TokenError::Proof(ID)));
        let proof = token.proof(&[1; 16], b"row");
        let changed = tickets.check(&key(), ID, &[1; 16], b"row of another", &proof, NOW);
        assert_eq!(changed, Err(TokenError::Proof(ID)));
        assert!(tickets.revoke(ID) && !tickets.revoke(ID));
        assert_eq!(ask(&tickets, &token, 1, NOW), Err(TokenError::Unknown(ID)));
    }

    #[test]
    fn a_longer_life_cannot_be_written_into_a_token() {
        let (tickets, mut token) = cluster(1);
        token.expires += 1_000;
        assert_eq!(ask(&tickets, &token, 1, NOW + 3_600), Err(TokenError::Expired(ID)));
    }

    #[test]
    fn tickets_are_bounded_and_the_expired_make_room() {
        let mut tickets = Tickets::default();
        for number in 0..TICKETS_MAX {
            let id = TicketId((number as u128).to_le_bytes());
            tickets.add(Ticket::new(id, NOW + 10, 1), NOW).unwrap();
        }
        let one_more = Ticket::new(TicketId([255; 16]), NOW + 100, 1);
        assert_eq!(tickets.add(one_more.clone(), NOW), Err(TokenError::TooMany));
        assert_eq!(tickets.add(one_more.clone(), NOW + 10), Ok(()));
        assert_eq!(tickets.tickets.len(), 1);
        assert!(tickets.add(one_more, NOW + 10).is_err(), "one name, one ticket");
        assert!(tickets.add(Ticket::new(ID, NOW + 100, 0), NOW).is_err());
        assert!(tickets.add(Ticket::new(ID, NOW, 1), NOW).is_err());
    }

    proptest! {
        #[test]
        fn never_more_machines_than_uses(uses in 1u32..6, machines in prop::collection::vec(0u8..10, 0..60)) {
            let (mut tickets, token) = cluster(uses);
            let mut inside = std::collections::BTreeMap::new();
            for machine in machines {
                match ask(&tickets, &token, machine, NOW) {
                    Ok(Some(node)) => prop_assert_eq!(inside.get(&machine), Some(&node)),
                    Ok(None) => {
                        let node = inside.len() as u32 + 1;
                        tickets.spend(ID, &[machine; 16], node).unwrap();
                        prop_assert_eq!(inside.insert(machine, node), None);
                    }
                    Err(error) => prop_assert_eq!(error, TokenError::Used(ID)),
                }
            }
            prop_assert!(inside.len() <= uses as usize);
        }

        #[test]
        fn any_bytes_are_tickets_or_an_error(bytes in prop::collection::vec(any::<u8>(), 0..300)) {
            if let Ok(tickets) = Tickets::decode(bytes.as_slice()) {
                tickets.keys(&key(), NOW);
                let _ = tickets.check(&key(), ID, &[1; 16], b"row", b"proof", NOW);
            }
        }
    }
}
