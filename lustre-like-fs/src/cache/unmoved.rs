//! The directories that the kernel has only ever had under one name. Pure.
//!
//! Where it has any other directory cannot be known. A lookup may fail to move the directory, and the kernel acts on
//! the replies to lookups in any order and at any later time. So a directory that leaves this set returns only after
//! the kernel has forgotten it.

use crate::model::EntryName;
use std::collections::HashMap;

#[derive(Default)]
pub struct UnmovedDirectories {
    by_ino: HashMap<u64, EntryName>,
    by_place: HashMap<EntryName, u64>,
}

impl UnmovedDirectories {
    /// Records a reply that gives the kernel the directory at `place`. `is_new` is true if the kernel does not have it
    /// yet.
    pub fn found(&mut self, ino: u64, place: &EntryName, is_new: bool) {
        if self.is_at(ino, place) {
            return;
        }
        self.remove(ino);
        if is_new {
            self.vacate(place);
            self.by_ino.insert(ino, place.clone());
            self.by_place.insert(place.clone(), ino);
        }
    }

    /// Records that whatever the kernel has under this name is about to lose it.
    pub fn vacate(&mut self, place: &EntryName) {
        self.by_place.remove(place).inspect(|ino| _ = self.by_ino.remove(ino));
    }

    pub fn remove(&mut self, ino: u64) {
        self.by_ino.remove(&ino).inspect(|place| _ = self.by_place.remove(place));
    }

    /// Whether the kernel cannot have the directory anywhere but at `place`.
    pub fn is_at(&self, ino: u64, place: &EntryName) -> bool {
        self.by_place.get(place) == Some(&ino)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;
    use std::collections::HashSet;

    fn place(number: u64) -> EntryName {
        EntryName { parent: number / 2, name: vec![b'a' + (number % 2) as u8] }
    }

    #[test]
    fn a_late_reply_for_the_old_name_does_not_undo_a_rename() {
        let (mut unmoved, todo) = (UnmovedDirectories::default(), place(0));
        unmoved.found(7, &todo, true);
        unmoved.found(7, &todo, false);
        assert!(unmoved.is_at(7, &todo));
        unmoved.vacate(&todo);
        unmoved.found(7, &todo, false);
        assert!(!unmoved.is_at(7, &todo));
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        /// The model has every name that some order of the replies and renames could have left each directory with.
        #[test]
        fn an_unmoved_directory_can_have_no_other_name(
            steps in prop::collection::vec((0..5, 0..3u64, 0..4u64, 0..4u64), 0..30),
        ) {
            let mut unmoved = UnmovedDirectories::default();
            let mut possible: HashMap<u64, HashSet<u64>> = HashMap::new();
            for (kind, ino, from, to) in steps {
                match kind {
                    0 => {
                        unmoved.remove(ino);
                        possible.remove(&ino);
                    }
                    1 => {
                        unmoved.vacate(&place(from));
                        possible.values_mut()
                            .filter(|names| names.contains(&from))
                            .for_each(|names| _ = names.insert(to));
                    }
                    _ => {
                        let is_new = !possible.contains_key(&ino);
                        unmoved.found(ino, &place(from), is_new);
                        possible.entry(ino).or_default().insert(from);
                        prop_assert!(!is_new || unmoved.is_at(ino, &place(from)));
                    }
                }
                for (ino, at) in (0..3).flat_map(|ino| (0..4).map(move |at| (ino, at))) {
                    if unmoved.is_at(ino, &place(at)) {
                        prop_assert_eq!(possible.get(&ino), Some(&HashSet::from([at])));
                    }
                }
                prop_assert_eq!(unmoved.by_ino.len(), unmoved.by_place.len());
            }
        }
    }
}
