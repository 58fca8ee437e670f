//! Decides how to bring the kernel's lockspaces and the replicated state together.
//!
//! Invariants: no kernel starts a generation before all its members have stopped for it, and none starts one twice. The daemon
//! may die after any effect.

use crate::error::Error;
use crate::state::{Host, State, feature_of};
use crate::wire::Feature;
use base::NodeId;
use prost::{Enumeration, Message};
use std::collections::{BTreeMap, BTreeSet};

/// The number by which the kernels know a lockspace.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SpaceId(pub u32);

impl SpaceId {
    /// The id of a lockspace that the kernel has just created.
    pub const UNSET: SpaceId = SpaceId(0);

    pub fn of(name: &str) -> SpaceId {
        SpaceId(dlm::server::lockspace(name.as_bytes()).0)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Enumeration)]
pub enum Phase {
    /// A mount waits.
    Joining = 0,
    Joined = 1,
    /// An unmount waits.
    Leaving = 2,
    /// The kernel is about to remove the lockspace.
    Released = 3,
    /// The others have taken this machine for dead, so its locks are void.
    Expelled = 4,
}

#[derive(Clone, PartialEq, Message)]
pub struct LocalSpace {
    #[prost(enumeration = "Phase", tag = "1")]
    pub phase: i32,
    /// The last generation that may have been started.
    #[prost(uint64, tag = "2")]
    pub attempted: u64,
    /// The last generation that was.
    #[prost(uint64, tag = "3")]
    pub started: u64,
    /// The configured members' serial numbers.
    #[prost(btree_map = "uint32, uint64", tag = "4")]
    members: BTreeMap<u32, u64>,
    /// The kernel leaves because of a disk error, without having flushed its journal.
    #[prost(bool, tag = "5")]
    is_withdrawn: bool,
}

/// What the kernel has been told. It lasts until the machine reboots.
#[derive(Clone, PartialEq, Message)]
pub struct Progress {
    #[prost(btree_map = "string, message", tag = "1")]
    pub spaces: BTreeMap<String, LocalSpace>,
    /// The configured hosts' serial numbers.
    #[prost(btree_map = "uint32, uint64", tag = "2")]
    peers: BTreeMap<u32, u64>,
}

impl Progress {
    /// Notes the kernel's request to leave.
    pub fn on_offline(&mut self, name: &str, is_withdrawn: bool) {
        if let Some(space) = self.spaces.get_mut(name) {
            space.set_phase(Phase::Leaving);
            space.is_withdrawn = is_withdrawn;
        }
    }

    fn saving(&self, name: &str, space: LocalSpace) -> Effect {
        let mut progress = self.clone();
        progress.spaces.insert(name.into(), space);
        Effect::Save(progress)
    }
}

#[derive(Debug)]
pub enum Effect {
    Save(Progress),
    /// Replaces the state, unless it has changed. Always the last effect.
    Commit(State),
    SetId(String),
    Stop(String),
    Start(String),
    /// Lets a mount or an unmount go on.
    Finish(String),
    /// Fails a mount.
    Refuse(String, Error),
    /// Removes all members but `kept`, then adds those of `all`. The kernel drops the locks of one that is removed.
    SetMembers {
        space: String,
        kept: BTreeSet<u32>,
        all: BTreeSet<u32>,
        /// The kernel is told to replay the journals of these, if it has them as members.
        withdrawn: BTreeSet<u32>,
    },
    RemoveSpace(String),
    /// The same for connections. GFS2 replays the journal of a former member whose connection was removed.
    SetPeers {
        kept: BTreeSet<u32>,
        all: Vec<Host>,
    },
}

fn unchanged(old: &BTreeMap<u32, u64>, new: &BTreeMap<u32, u64>) -> BTreeSet<u32> {
    new.keys().copied().filter(|node| old.get(node) == new.get(node)).collect()
}

pub struct Controller<'a> {
    pub host: &'a Host,
    pub fencing: crate::Fencing,
    /// The waiting mounts lack `errors=panic`, which this kernel needs.
    pub lacks_panic: bool,
    /// Read after this node's last commit.
    pub state: &'a State,
    pub progress: &'a Progress,
    pub kernel: &'a BTreeMap<String, SpaceId>,
}

impl Controller<'_> {
    /// The next effects, in order; none if there is nothing to do.
    pub fn plan(&self) -> Vec<Effect> {
        let known =
            self.state.spaces_of(Feature::Gfs2).map(|(name, _)| name).chain(self.progress.spaces.keys());
        (self.kernel.keys().chain(known).find_map(|name| self.join_or_leave(name)))
            .or_else(|| self.acknowledge())
            .or_else(|| self.joined().find_map(|name| self.start(name)))
            .or_else(|| self.joined().find_map(|name| self.report_start(name)))
            .unwrap_or_default()
    }

    fn is_member(&self, name: &str) -> bool {
        feature_of(name) == Feature::Gfs2 && self.state.member(name, NodeId(self.host.node)).is_some()
    }

    fn joined(&self) -> impl Iterator<Item = &String> {
        self.progress.spaces.keys().filter(|name| self.is_member(name))
    }

    fn commit(&self, change: impl FnOnce(&mut State)) -> Effect {
        let mut state = self.state.clone();
        change(&mut state);
        Effect::Commit(state)
    }

    fn join_or_leave(&self, name: &str) -> Option<Vec<Effect>> {
        let (is_member, space) = (self.is_member(name), || name.to_owned());
        let is_withdrawn = self.progress.spaces.get(name).is_some_and(|local| local.is_withdrawn);
        let depart = if is_withdrawn { State::withdraw } else { State::leave };
        let leave = || self.commit(|state| depart(state, name, NodeId(self.host.node)));
        // A kernel ignores the mark of a member that is removed and added again between two starts.
        let awaits_replay =
            self.state.spaces.get(name).is_some_and(|space| space.withdrawn.contains_key(&self.host.node));
        let local = match self.kernel.get(name).copied() {
            None | Some(SpaceId::UNSET) if is_member => return Some(vec![leave()]),
            None => {
                let mut progress = self.progress.clone();
                progress.spaces.remove(name)?;
                return Some(vec![Effect::RemoveSpace(space()), Effect::Save(progress)]);
            }
            Some(SpaceId::UNSET) => {
                return Some(vec![self.progress.saving(name, LocalSpace::default()), Effect::SetId(space())]);
            }
            Some(_) => self.progress.spaces.get(name)?,
        };
        let enter =
            |phase: Phase| self.progress.saving(name, LocalSpace { phase: phase.into(), ..local.clone() });
        Some(match (local.phase(), is_member) {
            (Phase::Leaving | Phase::Released, true) => vec![Effect::Stop(space()), leave()],
            (Phase::Leaving, false) => vec![Effect::Finish(space()), enter(Phase::Released)],
            (Phase::Joining, false) if local.attempted == 0 && awaits_replay => return None,
            (Phase::Joining, false) if local.attempted == 0 => match self.join(name) {
                Ok(state) => vec![Effect::Commit(state)],
                Err(why) => vec![Effect::Refuse(space(), why), enter(Phase::Released)],
            },
            (Phase::Joining | Phase::Joined, false) => vec![Effect::Stop(space()), enter(Phase::Expelled)],
            _ => return None,
        })
    }

    fn join(&self, name: &str) -> Result<State, Error> {
        if let Some(problem) = self.fencing.problem() {
            return Err(Error::Missing(Feature::Gfs2.name(), vec![problem.to_string()]));
        }
        if self.lacks_panic {
            let why = "recovery from a disk error is untested on this kernel; mount with -o errors=panic";
            return Err(Error::Refused(why.into()));
        }
        let clashes = |other: &String| other != name && SpaceId::of(other) == SpaceId::of(name);
        if feature_of(name) != Feature::Gfs2 || self.state.spaces.keys().any(clashes) {
            return Err(Error::NameClash(name.into()));
        }
        let mut state = self.state.clone();
        state.join(name, self.host).map(|()| state)
    }

    /// Stops the lockspaces that have changed, updates the connections, and says so.
    fn acknowledge(&self) -> Option<Vec<Effect>> {
        let (mut state, mut effects) = (self.state.clone(), Vec::new());
        for name in self.joined() {
            let space = state.spaces.get_mut(name)?;
            let stopped = &mut space.members.get_mut(&self.host.node)?.stopped;
            if std::mem::replace(stopped, space.generation) != space.generation {
                effects.push(Effect::Stop(name.clone()));
            }
        }
        effects.first()?;
        let all = Vec::from_iter(state.hosts.values().filter(|host| host.node != self.host.node).cloned());
        let peers = all.iter().map(|host| (host.node, host.serial)).collect();
        effects.push(Effect::SetPeers { kept: unchanged(&self.progress.peers, &peers), all });
        effects.extend([Effect::Save(Progress { peers, ..self.progress.clone() }), Effect::Commit(state)]);
        Some(effects)
    }

    fn start(&self, name: &str) -> Option<Vec<Effect>> {
        let (space, local) = (&self.state.spaces[name], &self.progress.spaces[name]);
        if !space.is_acknowledged() || local.started == space.generation {
            return None;
        }
        if local.attempted == space.generation {
            return Some(vec![self.commit(|state| state.renew(name))]);
        }
        let members = space.members.iter().map(|(node, member)| (*node, member.serial)).collect();
        let kept = unchanged(&local.members, &members);
        let withdrawn = space.withdrawn.keys().copied().collect();
        let attempt = LocalSpace { attempted: space.generation, members, ..*local };
        let done = LocalSpace { started: space.generation, phase: Phase::Joined.into(), ..attempt.clone() };
        let mut effects = vec![
            Effect::SetMembers { space: name.into(), kept, all: space.users(), withdrawn },
            self.progress.saving(name, attempt),
            Effect::Start(name.into()),
        ];
        effects.extend((local.phase() == Phase::Joining).then(|| Effect::Finish(name.into())));
        effects.push(self.progress.saving(name, done));
        Some(effects)
    }

    /// While a withdrawn node waits for that, says which generation this kernel has started.
    fn report_start(&self, name: &str) -> Option<Vec<Effect>> {
        let (node, started) = (NodeId(self.host.node), self.progress.spaces[name].started);
        let is_news =
            !self.state.spaces[name].withdrawn.is_empty() && self.state.member(name, node)?.started < started;
        is_news.then(|| vec![self.commit(|state| state.note_start(name, node, started))])
    }
}

#[cfg(test)]
mod sim;
