//! Tracks the directory entries (dentries) that the kernel may use from its cache without a new lookup. Pure.
//!
//! A revocation cannot drop them: that needs the directory's kernel lock, which a request may hold while it waits for the
//! server. It drops the directory's attributes instead. The kernel fetches those before it uses any name in the directory,
//! and that request is answered only when the names that have changed meanwhile are gone.

use crate::model::NamesVersion;
use crate::rpc::KERNEL_DELAY;
use std::collections::{HashMap, HashSet};
use std::time::Duration;

/// How long a directory stays contended after other nodes were last seen to change its names.
const CONTENDED_FOR: Duration = Duration::from_secs(10);

/// With more names to check, it pays to ask the server which ones were removed.
const FEW_NAMES: usize = 4;

/// A directory entry that the kernel has been allowed to cache.
#[derive(Clone, Copy)]
pub struct KernelDentry {
    /// The entry's inode; 0 for a negative entry.
    pub ino: u64,
    /// After this time the kernel looks the name up again.
    pub until: Duration,
}

#[derive(Default)]
struct DirectoryDentries {
    names: HashMap<Vec<u8>, KernelDentry>,
    /// Names whose lookup has failed once. They get no negative entry yet, because a first miss is usually followed by a create.
    missed: HashMap<Vec<u8>, Duration>,
    /// Set when the lock is lost: the latest version at which the names are known to be right.
    right_at: Option<NamesVersion>,
    /// Until this time the kernel may cache no name here, because other nodes keep changing the directory.
    contended_until: Duration,
    /// Until this time the kernel may use wrong names that only the previous daemon knew.
    unknown_until: Duration,
}

#[derive(Default)]
pub struct KernelDentries(HashMap<u64, DirectoryDentries>);

impl KernelDentries {
    /// Records a name that is valid for `valid` from `now`.
    pub fn give(&mut self, directory: u64, name: &[u8], ino: u64, now: Duration, valid: Duration) {
        let given = KernelDentry { ino, until: now + valid + KERNEL_DELAY };
        self.0.entry(directory).or_default().names.insert(name.to_vec(), given);
    }

    /// Records a miss. True if the name was missed shortly before.
    pub fn missed_again(&mut self, directory: u64, name: &[u8], until: Duration) -> bool {
        self.0.entry(directory).or_default().missed.insert(name.to_vec(), until).is_some()
    }

    /// Forgets that the name was missing, because it exists now.
    pub fn found(&mut self, directory: u64, name: &[u8]) {
        self.take_if(directory, name, |given| given.ino == 0);
    }

    fn take_if(&mut self, directory: u64, name: &[u8], ends: impl Fn(&KernelDentry) -> bool) {
        if self.0.get(&directory).and_then(|directory| directory.names.get(name)).is_some_and(ends) {
            self.take(directory, name);
        }
    }

    /// The inode for which the kernel has been allowed to cache the name.
    pub fn inode_at(&self, directory: u64, name: &[u8]) -> Option<u64> {
        Some(self.0.get(&directory)?.names.get(name)?.ino)
    }

    /// The kernel has dropped or replaced the name.
    pub fn take(&mut self, directory: u64, name: &[u8]) -> Option<KernelDentry> {
        self.0.get_mut(&directory)?.names.remove(name)
    }

    /// Forgets an invalidated entry, unless its expiry is no longer `until`, which means that the kernel has looked it up again since.
    pub fn dropped(&mut self, directory: u64, name: &[u8], until: Duration) {
        self.take_if(directory, name, |given| given.until == until);
    }

    /// Records that the kernel has moved a name here, with its validity. Unless `is_right`, the name is checked before its
    /// next use.
    pub fn put(&mut self, directory: u64, name: &[u8], given: KernelDentry, is_right: bool) {
        let directory = self.0.entry(directory).or_default();
        directory.names.insert(name.to_vec(), given);
        if !is_right {
            directory.right_at = Some(NamesVersion { added: u64::MAX, removed: u64::MAX });
        }
    }

    pub fn directories(&self) -> impl Iterator<Item = u64> {
        self.0.keys().copied()
    }

    /// True if the kernel may have names in the directory.
    pub fn lock_lost(&mut self, directory: u64, version: NamesVersion) -> bool {
        let Some(directory) = self.0.get_mut(&directory) else { return false };
        directory.right_at.get_or_insert(version);
        !directory.names.is_empty()
    }

    pub fn inherit(&mut self, directory: u64, until: Duration) {
        self.0.entry(directory).or_default().unknown_until = until;
    }

    /// How long the directory's attributes have to be withheld, so that the kernel uses none of its unknown names.
    pub fn unknown_for(&self, directory: u64, now: Duration) -> Option<Duration> {
        self.0.get(&directory)?.unknown_until.checked_sub(now)
    }

    /// The count of removals at which the kernel's names were right, if it has grown since and they are many.
    pub fn outdated_since(&self, directory: u64, version: NamesVersion) -> Option<u64> {
        let directory = self.0.get(&directory).filter(|directory| directory.names.len() > FEW_NAMES)?;
        Some(directory.right_at?.removed).filter(|removed| *removed < version.removed)
    }

    /// The names that may be wrong now that the directory has this version. `removed` are all names that it has lost since a
    /// count of removals, if they are known.
    pub fn doubtful(
        &self,
        directory: u64,
        version: NamesVersion,
        now: Duration,
        removed: Option<(u64, HashSet<Vec<u8>>)>,
    ) -> Vec<(Vec<u8>, KernelDentry)> {
        let Some(DirectoryDentries { names, right_at: Some(old), .. }) = self.0.get(&directory) else {
            return Vec::new();
        };
        let removed = removed.filter(|(since, _)| (*since..=version.removed).contains(&old.removed));
        let may_differ = |name: &Vec<u8>, given: &KernelDentry| match given.ino {
            0 => old.added != version.added,
            _ => {
                old.removed != version.removed
                    && removed.as_ref().is_none_or(|(_, names)| names.contains(name))
            }
        };
        let doubtful = names.iter().filter(|(name, given)| given.until > now && may_differ(name, given));
        doubtful.map(|(name, given)| (name.clone(), *given)).collect()
    }

    pub fn checked(&mut self, directory: u64, version: NamesVersion, now: Duration) {
        if let Some(DirectoryDentries { right_at: Some(right_at), contended_until, .. }) =
            self.0.get_mut(&directory)
        {
            if now < *contended_until && right_at.removed != version.removed {
                *contended_until = now + CONTENDED_FOR;
            }
            *right_at = version;
        }
    }

    /// Records that another node has changed a name that the kernel has. Dropping a name may take until it expires, so for
    /// a while the kernel may cache none in this directory.
    pub fn set_contended(&mut self, directory: u64, now: Duration) {
        self.0.entry(directory).or_default().contended_until = now + CONTENDED_FOR;
    }

    pub fn is_contended(&self, directory: u64, now: Duration) -> bool {
        self.0.get(&directory).is_some_and(|directory| now < directory.contended_until)
    }

    /// Records that the directory is locked at this version. True if the kernel's names agree with that version.
    pub fn confirm(&mut self, directory: u64, version: NamesVersion) -> bool {
        let Some(directory) = self.0.get_mut(&directory) else { return true };
        directory.right_at.take_if(|right_at| *right_at == version);
        directory.right_at.is_none()
    }

    /// Forgets what has expired. True if something is left.
    pub fn sweep(&mut self, now: Duration) -> bool {
        self.0.retain(|_, DirectoryDentries { names, missed, contended_until, unknown_until, .. }| {
            names.retain(|_, given| given.until > now);
            missed.retain(|_, until| *until > now);
            !(names.is_empty() && missed.is_empty()) || now < *contended_until.max(unknown_until)
        });
        !self.0.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_removed_names_are_doubtful_if_their_list_reaches_back_far_enough() {
        let (mut names, now) = (KernelDentries::default(), Duration::ZERO);
        let version = |removed| NamesVersion { added: 0, removed };
        (1..=9).for_each(|name| names.give(7, &[name], name.into(), now, CONTENDED_FOR));
        names.lock_lost(7, version(3));
        assert_eq!([3, 5].map(|removed| names.outdated_since(7, version(removed))), [None, Some(3)]);
        let count = |since| names.doubtful(7, version(5), now, Some((since, [vec![2]].into()))).len();
        assert_eq!([2, 3, 4].map(count), [1, 1, 9]);
    }

    #[test]
    fn a_directory_is_contended_for_as_long_as_other_nodes_remove_its_names() {
        let (mut names, at) = (KernelDentries::default(), Duration::from_secs);
        let version = |removed| NamesVersion { added: 0, removed };
        names.set_contended(7, at(1));
        names.lock_lost(7, version(1));
        names.checked(7, version(2), at(9));
        names.checked(7, version(2), at(15));
        assert!(names.sweep(at(18)) && names.is_contended(7, at(18)) && !names.is_contended(8, at(18)));
        assert!(!names.is_contended(7, at(19)) && !names.sweep(at(19)));
    }
}
