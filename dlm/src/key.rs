//! Fixed-size keys that identify a resource by its whole path.
//!
//! ```text
//!  root    lockspace | name | 0
//!  child   lockspace | name of the root | SHA-256 over the path: each step hashes its parent's digest and its own name
//! ```
//!
//! Invariant: two resources share a key only on a SHA-256 collision. A full path of up to 8 names of 64 bytes would be too large
//! for every message and map.

use crate::event::Lockspace;
use crate::name::Name;
use sha2::{Digest, Sha256};
use std::fmt;
use std::hash::{Hash, Hasher};

/// A reserved bit of the lockspace id. The master table stores child resources under it, named by their digest.
const CHILD_BIT: u32 = 1 << 31;

/// The SHA-256 digest of a resource's path below its root.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct PathDigest(pub [u8; 32]);

impl PathDigest {
    /// The root itself.
    pub const ROOT: PathDigest = PathDigest([0; 32]);

    /// The digest of the child `name` of the resource that has this digest in the tree `root`.
    pub fn step(&self, root: Name, name: Name) -> PathDigest {
        let mut hash = Sha256::new();
        if *self == PathDigest::ROOT {
            hash.update([0, root.as_bytes().len() as u8]);
            hash.update(root.as_bytes());
        } else {
            hash.update([1]);
            hash.update(self.0);
        }
        hash.update(name.as_bytes());
        PathDigest(hash.finalize().into())
    }
}

impl fmt::Debug for PathDigest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self == PathDigest::ROOT {
            true => f.write_str("root"),
            false => self.0[..4].iter().try_for_each(|byte| write!(f, "{byte:02x}")),
        }
    }
}

/// Identifies a resource across the cluster. A root's key also identifies its tree.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Key {
    /// The tree's lockspace.
    pub lockspace: Lockspace,
    /// The root's name.
    pub name: Name,
    /// The path below the root.
    pub branch: PathDigest,
}

impl Hash for Key {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.name.hash(state);
        // Most keys are roots, so skip hashing their all-zero digest.
        if self.branch != PathDigest::ROOT {
            state.write(&self.branch.0);
        }
        state.write_u32(self.lockspace.0);
    }
}

impl Key {
    /// The key of a root.
    pub fn new(lockspace: Lockspace, name: Name) -> Key {
        Key { lockspace, name, branch: PathDigest::ROOT }
    }

    /// The key of this resource's root.
    pub fn root(&self) -> Key {
        Key { branch: PathDigest::ROOT, ..*self }
    }

    /// The key of the child resource `name`.
    pub fn child(&self, name: Name) -> Key {
        Key { branch: self.branch.step(self.name, name), ..*self }
    }

    /// The resource's name in the master table, which stores every resource as a root.
    pub(crate) fn flat(&self) -> (Lockspace, Name) {
        match self.branch {
            PathDigest::ROOT => (self.lockspace, self.name),
            PathDigest(digest) => {
                (Lockspace(self.lockspace.0 | CHILD_BIT), Name::new(&digest).unwrap_or(self.name))
            }
        }
    }

    /// True unless the id uses the reserved bit.
    pub(crate) fn is_valid_lockspace(lockspace: Lockspace) -> bool {
        lockspace.0 & CHILD_BIT == 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_path_has_a_key_of_its_own() {
        let name = |text: &str| Name::new(text.as_bytes()).unwrap();
        let root = |text| Key::new(Lockspace(1), name(text));
        let keys = [
            root("a"),
            root("ab"),
            root("a").child(name("b")),
            root("a").child(name("bc")),
            root("ab").child(name("c")),
            root("a").child(name("b")).child(name("c")),
            Key::new(Lockspace(2), name("a")).child(name("b")),
        ];
        let distinct: std::collections::BTreeSet<_> = keys.iter().map(Key::flat).collect();
        assert_eq!(distinct.len(), keys.len());
        assert!(keys.iter().all(|key| key.root().branch == PathDigest::ROOT));
    }
}
