//! Decides at which fork of a resume each version of one page is staged.
//!
//! A stub forks its children in the manifest's order, and gets its own pages last. It can change a staged page between
//! two forks, as the process once did. So children share a version that their parent has since replaced, and orphans
//! share one through the restorer.

use super::super::manifest::SavedProcess;
use std::collections::{BTreeMap, HashMap};

/// Ends each path, and sorts a process behind its descendants.
const ITSELF: usize = usize::MAX;

/// The content of a page, named by the index of the first process that has it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Version(pub usize);

/// For each process, the indices of its ancestors from the oldest on, its own, and `ITSELF`.
pub struct Lineage(Vec<Vec<usize>>);

#[derive(Debug, Default)]
pub struct Deal {
    /// Each version that is staged, with the process that is forked next.
    pub staged: Vec<(usize, Version)>,
    /// What each member's stub has after its last fork.
    pub held: Vec<Option<Version>>,
}

impl Lineage {
    pub fn of(processes: &[SavedProcess]) -> Lineage {
        let (mut paths, mut indices) = (Vec::<Vec<usize>>::new(), HashMap::<u32, usize>::new());
        for (index, saved) in processes.iter().enumerate() {
            let mut path =
                indices.get(&saved.parent).map(|parent| paths[*parent].clone()).unwrap_or_default();
            path.pop();
            path.extend([index, ITSELF]);
            paths.push(path);
            indices.insert(saved.pid, index);
        }
        Lineage(paths)
    }

    pub fn children_first(&self) -> Vec<usize> {
        let mut order = Vec::from_iter(0..self.0.len());
        order.sort_by_key(|index| &self.0[*index]);
        order
    }

    /// `members` are in the order of [`Lineage::children_first`], and `versions` has what each needs.
    pub fn deal(&self, members: &[usize], versions: &[Option<Version>]) -> Deal {
        let mut deal = Deal::default();
        self.descend(members, versions, 0, None, &mut deal);
        deal
    }

    /// Deals to the members at and below one stub, which has inherited `held`.
    fn descend(
        &self,
        members: &[usize],
        versions: &[Option<Version>],
        depth: usize,
        mut held: Option<Version>,
        deal: &mut Deal,
    ) {
        let last_use: BTreeMap<_, _> = versions.iter().zip(0..).collect();
        let mut end = 0;
        for branch in members.chunk_by(|one, next| self.0[*one][depth] == self.0[*next][depth]) {
            let (child, own) = (self.0[branch[0]][depth], &versions[end..][..branch.len()]);
            end += branch.len();
            // The versions that this branch shares with a later one, or with the stub itself.
            let mut common = own.iter().filter(|version| last_use[version] >= end).flatten();
            if !common.clone().any(|version| Some(*version) == held)
                && let Some(version) = common.next()
            {
                held = Some(*version);
                deal.staged.push((child, *version));
            }
            match branch {
                [_] => deal.held.push(held),
                _ => self.descend(branch, own, depth + 1, held, deal),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn any_history_of_forks_and_writes_is_restored_with_one_copy_of_each_version() {
        let mut prng = base::Prng::new(79);
        for _ in 0..500 {
            let process =
                |index: usize, parent| SavedProcess { pid: index as u32 + 2, parent, ..Default::default() };
            let (mut processes, mut needed) = (vec![process(0, 1)], vec![None]);
            for step in 0..prng.below(30) as usize {
                let actor = prng.below(processes.len() as u64) as usize;
                if prng.one_in(2) {
                    processes.push(process(processes.len(), processes[actor].pid));
                    needed.push(needed[actor]);
                } else {
                    needed[actor] = (!prng.one_in(4)).then_some(Version(step));
                }
            }
            let lineage = Lineage::of(&processes);
            // The others have executed another program.
            let members = Vec::from_iter(lineage.children_first().into_iter().filter(|_| !prng.one_in(5)));
            let versions = Vec::from_iter(members.iter().map(|index| needed[*index]));
            let deal = lineage.deal(&members, &versions);

            let mut held_by_pid = vec![None; processes.len() + 2];
            for (index, saved) in processes.iter().enumerate() {
                if let Some((_, version)) = deal.staged.iter().find(|(child, _)| *child == index) {
                    held_by_pid[saved.parent as usize] = Some(*version);
                }
                held_by_pid[saved.pid as usize] = held_by_pid[saved.parent as usize];
            }
            assert_eq!(deal.held, Vec::from_iter(members.iter().map(|index| held_by_pid[index + 2])));
            let private = versions.iter().zip(&deal.held).filter(|(own, held)| own.is_some() && own != held);
            assert_eq!(
                deal.staged.len() + private.count(),
                BTreeSet::from_iter(versions.iter().flatten()).len()
            );
        }
    }
}
