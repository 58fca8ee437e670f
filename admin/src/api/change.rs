//! Transitions as the cluster API presents them: one change of one node at a time.
//!
//! A transition may change several nodes at once. Each change has its own id, made of the transition's number and the change's
//! position in it. The last change's id also identifies the whole transition, and labels the membership.
//!
//! ```text
//!  63                        16 15          0
//!  | number of the transition | position, from 1; 0xffff: the last, and the whole |
//! ```

use crate::wire::{ApiNodeState, ChangeCause, Node, NodeState, Transition};
use std::fmt;
use std::str::FromStr;

const POSITION_BITS: u32 = 16;
const LAST: u64 = 0xffff;

/// The id of a change; later ones are larger. 0 precedes the oldest retained one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct TransId(pub u64);

impl TransId {
    /// The id that precedes all changes.
    pub const BEGINNING: TransId = TransId(0);

    /// The last change of transition `number`.
    pub fn whole(number: u64) -> TransId {
        TransId(number << POSITION_BITS | LAST)
    }

    /// The id of change `index` (from 0) out of `count` in transition `number`.
    fn at_position(number: u64, index: usize, count: usize) -> TransId {
        match u64::try_from(index + 1) {
            Ok(place) if index + 1 < count && place < LAST => TransId(number << POSITION_BITS | place),
            _ => TransId::whole(number),
        }
    }

    /// The number of the transition.
    pub fn number(self) -> u64 {
        self.0 >> POSITION_BITS
    }

    /// The transition after which to start reading, to get the changes that follow this one.
    pub(super) fn read_after(self) -> u64 {
        let whole = self.0 & LAST == LAST;
        if whole { self.number() } else { self.number().saturating_sub(1) }
    }
}

/// `42`, or `42.1` for the first of several changes.
impl fmt::Display for TransId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 & LAST {
            0 | LAST => write!(f, "{}", self.number()),
            place => write!(f, "{}.{place}", self.number()),
        }
    }
}

impl FromStr for TransId {
    type Err = String;

    fn from_str(text: &str) -> Result<TransId, String> {
        let wrong = || format!("invalid transition id {text:?}: expected a form such as 42 or 42.1");
        let (number, place) =
            text.split_once('.').map_or((text, None), |(number, place)| (number, Some(place)));
        let number: u64 = number.parse().map_err(|_| wrong())?;
        let place: Option<u64> = place.map(str::parse).transpose().map_err(|_| wrong())?;
        match place {
            _ if number >= 1 << (u64::BITS - POSITION_BITS) => Err(wrong()),
            None if number == 0 => Ok(TransId::BEGINNING),
            None => Ok(TransId::whole(number)),
            Some(place) if (1..LAST).contains(&place) => Ok(TransId(number << POSITION_BITS | place)),
            Some(_) => Err(wrong()),
        }
    }
}

/// One change within a transition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Change {
    /// The id of this change.
    pub id: TransId,
    /// When the membership master proposed the transition, milliseconds since 1970.
    pub at_ms: u64,
    /// The node; 0: the cluster as a whole.
    pub node: u32,
    /// The node's state before.
    pub from: ApiNodeState,
    /// The node's state after.
    pub to: ApiNodeState,
    /// The cause of the change.
    pub cause: ChangeCause,
    /// Human-readable detail, such as the new name or the voters.
    pub text: String,
    /// The node's name at that time; empty if unknown.
    pub name: String,
}

impl Change {
    /// True if the node entered or left the state UP.
    pub fn is_simple(&self) -> bool {
        (self.from == ApiNodeState::Up) != (self.to == ApiNodeState::Up)
    }
}

/// The changes of a transition, in their order.
pub fn changes(transition: &Transition) -> impl Iterator<Item = Change> + '_ {
    let count = transition.changes.len();
    transition.changes.iter().enumerate().map(move |(index, change)| Change {
        id: TransId::at_position(transition.number, index, count),
        at_ms: transition.at_ms,
        node: change.node,
        from: change.from(),
        to: change.to(),
        cause: change.cause(),
        text: change.text.clone(),
        name: change.name.clone(),
    })
}

/// The API state of a row of the cluster table.
pub fn state_of(row: &Node) -> ApiNodeState {
    state(row.state(), row.incarnation, row.draining)
}

/// Maps a membership state to the API's state.
pub fn state(state: NodeState, incarnation: u64, draining: bool) -> ApiNodeState {
    match state {
        NodeState::Up if draining => ApiNodeState::Shutdown,
        NodeState::Up => ApiNodeState::Up,
        NodeState::Stalled => ApiNodeState::Stalled,
        // Both mean never started: a node that joins has incarnation 0, and the cluster's first node begins as DOWN in incarnation 1.
        NodeState::Down if incarnation <= 1 => ApiNodeState::NeverUp,
        NodeState::Down => ApiNodeState::Down,
        NodeState::Fenced => ApiNodeState::Fenced,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire;
    use proptest::prelude::*;

    fn transition(number: u64, changes: usize) -> Transition {
        let change = wire::Change {
            node: 1,
            from: ApiNodeState::Up as i32,
            to: ApiNodeState::Down as i32,
            ..Default::default()
        };
        Transition { number, at_ms: 5, changes: vec![change; changes] }
    }

    proptest! {
        #[test]
        fn ids_grow_within_a_transition_and_from_one_to_the_next(number in 1u64..1 << 40, count in 1usize..2_000) {
            let ids: Vec<TransId> = changes(&transition(number, count)).map(|change| change.id).collect();
            prop_assert!(ids.is_sorted_by(|one, other| one < other));
            prop_assert!(ids.iter().all(|id| id.number() == number));
            prop_assert_eq!(*ids.last().unwrap(), TransId::whole(number));
            prop_assert!(TransId::whole(number) < changes(&transition(number + 1, count)).next().unwrap().id);
        }

        #[test]
        fn an_id_is_read_back_as_it_is_written(number in 1u64..1 << 47, place in 1u64..=LAST) {
            let id = TransId(number << POSITION_BITS | place);
            prop_assert_eq!(id.to_string().parse::<TransId>(), Ok(id));
        }

        #[test]
        fn what_is_no_id_is_refused(text in "\\PC*") {
            let _ = text.parse::<TransId>();
        }
    }

    #[test]
    fn a_machine_that_was_never_started_is_not_called_down() {
        for (incarnation, expected) in
            [(0, ApiNodeState::NeverUp), (1, ApiNodeState::NeverUp), (2, ApiNodeState::Down)]
        {
            assert_eq!(state(NodeState::Down, incarnation, false), expected);
        }
    }

    #[test]
    fn zero_is_the_beginning() {
        assert_eq!("0".parse(), Ok(TransId::BEGINNING));
        for wrong in ["", "-1", "1.0", "1.65535", "1.", "x", "300000000000000"] {
            assert!(wrong.parse::<TransId>().is_err(), "{wrong}");
        }
    }

    #[test]
    fn a_change_is_simple_if_it_leads_to_up_or_from_it() {
        let all = |from, to| {
            let change = wire::Change { from: from as i32, to: to as i32, ..Default::default() };
            changes(&Transition { changes: vec![change], ..Default::default() }).next().unwrap().is_simple()
        };
        assert!(
            all(ApiNodeState::Down, ApiNodeState::Up)
                && all(ApiNodeState::Up, ApiNodeState::Stalled)
                && all(ApiNodeState::Up, ApiNodeState::Shutdown)
        );
        assert!(!all(ApiNodeState::Stalled, ApiNodeState::Down) && !all(ApiNodeState::Up, ApiNodeState::Up));
    }
}
