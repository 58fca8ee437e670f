//! This node's lockspaces by name, with their permissions and creation counts. `records.rs` has the cluster-wide records.
//!
//! Invariant: no two lockspaces of a node share an id. The id is a hash of the name, so it is the same on all nodes.

use super::session::PeerCredentials;
use crate::client::status;
use crate::client::wire::SPACE_BYTES_MAX;
use crate::event::Lockspace;
use std::collections::BTreeMap;

/// The built-in lockspace, open to every user.
pub const OPEN_SPACE: &str = "ssi";
/// The built-in lockspace for locks that guard shared storage.
pub const GUARDING_SPACE: &str = "guard";
/// Maximum lockspaces per node.
const SPACES_MAX: usize = 4_096;

/// A lockspace's owner, group and mode, as for a file. Access needs both read and write permission.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct LockspacePermissions {
    #[prost(uint32, tag = "1")]
    pub uid: u32,
    #[prost(uint32, tag = "2")]
    pub gid: u32,
    #[prost(uint32, tag = "3")]
    pub mode: u32,
}

/// A lockspace that this node has joined.
#[derive(Clone, PartialEq, prost::Message)]
pub struct LockspaceEntry {
    #[prost(bytes = "vec", tag = "1")]
    pub name: Vec<u8>,
    #[prost(message, required, tag = "2")]
    attributes: LockspacePermissions,
    /// Local creations not yet released. 0 if other nodes created it and local clients only opened it.
    #[prost(uint32, tag = "3")]
    create_count: u32,
}

impl LockspaceEntry {
    pub fn number(&self) -> Lockspace {
        lockspace(&self.name)
    }
}

/// The lockspaces of this node.
#[derive(Debug)]
pub struct Lockspaces {
    by_name: BTreeMap<Vec<u8>, LockspaceEntry>,
    /// The daemon's uid.
    owner: u32,
}

/// The id of a named lockspace: 30 bits of the name's FNV-1a hash, the same on every node. It is never 0, which is reserved for the
/// lockspace records. The names `guard` and `guard.*` give lockspaces that guard shared storage ([`Lockspace::guarding`]), so all
/// clients agree on which do.
pub fn lockspace(name: &[u8]) -> Lockspace {
    let step = |hash: u32, byte: &u8| (hash ^ u32::from(*byte)).wrapping_mul(0x0100_0193);
    let space = Lockspace((name.iter().fold(0x811c_9dc5, step) & 0x3fff_ffff).max(1));
    let below = name.strip_prefix(GUARDING_SPACE.as_bytes());
    if below.is_some_and(|below| matches!(below, [] | [b'.', ..])) { space.guarding() } else { space }
}

/// True for the lockspaces that always exist.
pub fn is_builtin(name: &[u8]) -> bool {
    name == OPEN_SPACE.as_bytes() || name == GUARDING_SPACE.as_bytes()
}

/// True if a lockspace can have this name.
pub fn is_valid_name(name: &[u8]) -> bool {
    (1..=SPACE_BYTES_MAX).contains(&name.len()) && !name.iter().any(|byte| *byte == b'/' || *byte == 0)
}

impl Lockspaces {
    /// Starts with the built-in lockspaces. `owner` is the daemon's uid, which has root's privileges here.
    pub fn new(owner: u32) -> Lockspaces {
        let attributes = LockspacePermissions { uid: owner, gid: 0, mode: 0o666 };
        let open =
            |name: &str| (name.into(), LockspaceEntry { name: name.into(), attributes, create_count: 1 });
        Lockspaces { by_name: BTreeMap::from([OPEN_SPACE, GUARDING_SPACE].map(open)), owner }
    }

    /// Restores a lockspace that the previous run saved.
    pub fn restore(&mut self, space: LockspaceEntry) {
        self.by_name.insert(space.name.clone(), space);
    }

    /// Looks up a lockspace without a permission check, for clients that opened it earlier.
    pub fn find(&self, name: &[u8]) -> Option<&LockspaceEntry> {
        self.by_name.get(name)
    }

    /// True for root and the daemon's user.
    pub fn is_privileged(&self, uid: u32) -> bool {
        uid == 0 || uid == self.owner
    }

    /// Returns the lockspace if it exists and `peer` may use it.
    ///
    /// # Errors
    /// A status code.
    pub fn open(&self, name: &[u8], peer: &PeerCredentials) -> Result<LockspaceEntry, u32> {
        let space = self.by_name.get(name).ok_or(status::NOT_FOUND)?;
        let LockspacePermissions { uid, gid, mode } = space.attributes;
        let shift = if peer.uid == uid {
            6
        } else if peer.gid == gid {
            3
        } else {
            0
        };
        let may = mode >> shift & 0o6 == 0o6;
        if may || self.is_privileged(peer.uid) { Ok(space.clone()) } else { Err(status::NO_ACCESS) }
    }

    /// Creates the lockspace, or increments its creation count. `exclusive` fails only if it was already created on this node,
    /// since libdlm programs create a lockspace on every node.
    ///
    /// # Errors
    /// A status code.
    pub fn create(
        &mut self,
        name: &[u8],
        peer: &PeerCredentials,
        mode: u32,
        exclusive: bool,
    ) -> Result<LockspaceEntry, u32> {
        if !is_valid_name(name) {
            return Err(status::INVALID);
        }
        let attributes = self.attributes(peer, mode)?;
        if let Some(space) = self.by_name.get_mut(name) {
            if exclusive && space.create_count > 0 {
                return Err(status::EXISTS);
            }
            space.create_count = space.create_count.saturating_add(1);
            return Ok(space.clone());
        }
        self.add(name, attributes, 1)
    }

    /// Undoes the last `create`.
    pub fn undo_create(&mut self, name: &[u8]) {
        if let Some(space) = self.by_name.get_mut(name) {
            space.create_count = space.create_count.saturating_sub(1);
        }
    }

    /// The attributes of a lockspace that `peer` creates with `mode`.
    ///
    /// # Errors
    /// [`status::NOT_PERMITTED`].
    pub fn attributes(&self, peer: &PeerCredentials, mode: u32) -> Result<LockspacePermissions, u32> {
        if !self.is_privileged(peer.uid) {
            return Err(status::NOT_PERMITTED);
        }
        Ok(LockspacePermissions { uid: peer.uid, gid: peer.gid, mode: mode & 0o777 })
    }

    fn add(
        &mut self,
        name: &[u8],
        attributes: LockspacePermissions,
        create_count: u32,
    ) -> Result<LockspaceEntry, u32> {
        let number = lockspace(name);
        if self.by_name.len() >= SPACES_MAX {
            return Err(status::LIMIT_REACHED);
        }
        if self.by_name.values().any(|other| other.number() == number) {
            return Err(status::EXISTS);
        }
        let space = LockspaceEntry { name: name.to_vec(), attributes, create_count };
        self.by_name.insert(name.to_vec(), space.clone());
        Ok(space)
    }

    /// Adds or updates a lockspace that exists on other nodes, with the attributes from its record.
    ///
    /// # Errors
    /// A status code.
    pub fn add_remote(&mut self, name: &[u8], attributes: LockspacePermissions) -> Result<(), u32> {
        match self.by_name.get_mut(name) {
            Some(space) => space.attributes = attributes,
            None => drop(self.add(name, attributes, 0)?),
        }
        Ok(())
    }

    /// True if this node is a member of the lockspace.
    pub fn has(&self, name: &[u8]) -> bool {
        self.by_name.contains_key(name)
    }

    /// All lockspaces except the built-in ones.
    pub fn all(&self) -> Vec<(Vec<u8>, LockspacePermissions)> {
        let named = self.by_name.values().filter(|space| !is_builtin(&space.name));
        named.map(|space| (space.name.clone(), space.attributes)).collect()
    }

    /// Removes the lockspaces that were not created here and are not in use, and returns their names.
    pub fn forget_unused(&mut self, is_used: impl Fn(&[u8]) -> bool) -> Vec<Vec<u8>> {
        let mut gone = Vec::new();
        self.by_name.retain(|name, space| {
            let is_kept = space.create_count > 0 || is_used(name);
            if !is_kept {
                gone.push(name.clone());
            }
            is_kept
        });
        gone
    }

    /// Decrements the creation count. Returns true if that removed the lockspace. `is_used`: it has locks of other owners.
    ///
    /// # Errors
    /// A status code.
    pub fn release(
        &mut self,
        name: &[u8],
        peer: &PeerCredentials,
        is_used: bool,
        force: bool,
    ) -> Result<bool, u32> {
        if !self.is_privileged(peer.uid) {
            return Err(status::NOT_PERMITTED);
        }
        let space = self.by_name.get_mut(name).ok_or(status::NOT_FOUND)?;
        if space.create_count > 1 {
            space.create_count -= 1;
            return Ok(false);
        }
        if is_builtin(name) || is_used && !force {
            return Err(status::BUSY);
        }
        self.by_name.remove(name);
        Ok(true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ROOT: PeerCredentials = PeerCredentials { pid: 1, uid: 0, gid: 0 };
    const ANN: PeerCredentials = PeerCredentials { pid: 2, uid: 1000, gid: 100 };
    const BOB: PeerCredentials = PeerCredentials { pid: 3, uid: 1001, gid: 100 };

    #[test]
    fn the_mode_says_who_may_use_a_lockspace() {
        let mut spaces = Lockspaces::new(1000);
        spaces.create(b"s", &ANN, 0o660, false).unwrap();
        assert!(spaces.open(b"s", &ROOT).is_ok() && spaces.open(b"s", &BOB).is_ok());
        assert_eq!(spaces.open(b"s", &PeerCredentials { gid: 7, ..BOB }).unwrap_err(), status::NO_ACCESS);
        assert!(spaces.open(OPEN_SPACE.as_bytes(), &PeerCredentials { gid: 7, ..BOB }).is_ok());
    }

    #[test]
    fn only_root_and_who_runs_the_node_make_and_release() {
        let mut spaces = Lockspaces::new(1000);
        assert_eq!(spaces.create(b"s", &BOB, 0o666, false).unwrap_err(), status::NOT_PERMITTED);
        spaces.create(b"s", &ROOT, 0o600, false).unwrap();
        assert_eq!(spaces.release(b"s", &BOB, false, true).unwrap_err(), status::NOT_PERMITTED);
        assert!(spaces.release(b"s", &ANN, false, false).unwrap());
    }

    #[test]
    fn a_lockspace_goes_when_it_is_released_as_often_as_made() {
        let mut spaces = Lockspaces::new(0);
        spaces.create(b"s", &ROOT, 0o600, true).unwrap();
        assert_eq!(spaces.create(b"s", &ROOT, 0o600, true).unwrap_err(), status::EXISTS);
        spaces.create(b"s", &ROOT, 0o600, false).unwrap();
        assert!(!spaces.release(b"s", &ROOT, true, false).unwrap());
        assert_eq!(spaces.release(b"s", &ROOT, true, false).unwrap_err(), status::BUSY);
        assert!(spaces.release(b"s", &ROOT, true, true).unwrap());
        assert_eq!(spaces.open(b"s", &ROOT).unwrap_err(), status::NOT_FOUND);
    }

    #[test]
    fn what_other_nodes_made_is_open_to_whom_they_say_until_nobody_here_is_in_it() {
        let mut spaces = Lockspaces::new(0);
        spaces.add_remote(b"s", LockspacePermissions { uid: ANN.uid, gid: 7, mode: 0o600 }).unwrap();
        assert!(spaces.open(b"s", &ANN).is_ok());
        assert_eq!(spaces.open(b"s", &BOB).unwrap_err(), status::NO_ACCESS);
        // Creating an existing lockspace does not change its permissions.
        spaces.create(b"s", &ROOT, 0o666, true).unwrap();
        assert_eq!(spaces.create(b"s", &ROOT, 0o666, true).unwrap_err(), status::EXISTS);
        assert_eq!(spaces.open(b"s", &BOB).unwrap_err(), status::NO_ACCESS);
        spaces.forget_unused(|_| false);
        assert!(spaces.has(b"s") && spaces.has(OPEN_SPACE.as_bytes()));
        spaces.add_remote(b"t", LockspacePermissions::default()).unwrap();
        spaces.forget_unused(|name| name == b"t");
        assert!(spaces.has(b"t"));
        spaces.forget_unused(|_| false);
        assert!(!spaces.has(b"t"));
    }

    #[test]
    fn a_name_says_whether_a_lockspace_guards_storage() {
        let guards = |name: &str| lockspace(name.as_bytes()).guards();
        assert!(guards(GUARDING_SPACE) && guards("guard.disks"));
        assert!(!guards(OPEN_SPACE) && !guards("guards") && !guards("my.guard"));
        let mut spaces = Lockspaces::new(0);
        assert!(spaces.open(GUARDING_SPACE.as_bytes(), &BOB).is_ok());
        assert_eq!(spaces.release(GUARDING_SPACE.as_bytes(), &ROOT, false, true), Err(status::BUSY));
    }

    #[test]
    fn names_that_are_none_make_nothing() {
        let mut spaces = Lockspaces::new(0);
        for name in [&b""[..], &[b'a'; 65], b"a/b", b"a\0"] {
            assert_eq!(spaces.create(name, &ROOT, 0o600, false).unwrap_err(), status::INVALID);
        }
    }
}
