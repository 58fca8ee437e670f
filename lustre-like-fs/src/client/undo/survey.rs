//! Decides which of a job's changes are undone, which are left, and which refuse the recovery. It changes nothing.

use crate::client::Client;
use crate::client::paths::{PathFinder, User, components, if_present, joined};
use crate::model::undo::{ChangedFile, Obstacle};
use crate::model::{DIRECTORY, EntryName, Error, KIND_MASK, ROOT};
use std::collections::{BTreeMap, BTreeSet};

/// By path from the filesystem's root.
pub type Conflicts = BTreeMap<Vec<u8>, Obstacle>;

/// A file or tree whose changes are not undone. It need not exist.
pub struct KeptPath {
    pub directory: u64,
    /// The path from there on, which is empty or begins with a slash.
    pub rest: Vec<u8>,
}

pub fn key_of(place: &EntryName) -> (u64, &[u8]) {
    (place.parent, &place.name)
}

pub struct Survey<'a> {
    client: &'a Client,
    paths: PathFinder<'a>,
    kept_links: Option<BTreeMap<u64, u32>>,
    pub undone: Vec<ChangedFile>,
    pub left: Vec<ChangedFile>,
    /// The files with an obstacle of their own.
    refused: Vec<ChangedFile>,
    pub conflicts: Conflicts,
    pub has_left_stream: bool,
}

impl<'a> Survey<'a> {
    /// An inode may be among the `files` twice, with its record and with a conflict.
    pub async fn of(
        client: &'a Client,
        kept: &[KeptPath],
        mut files: Vec<ChangedFile>,
    ) -> Result<Survey<'a>, Error> {
        let (mut paths, mut trees) = (PathFinder::new(client, User { uid: 0, gid: 0 }, 0, ROOT), Vec::new());
        for KeptPath { directory, rest } in kept {
            trees.extend(paths.path_of(*directory).await?.map(|path| [&path, rest, &b"/"[..]].concat()));
        }
        let (undone, left, refused, conflicts) = Default::default();
        let mut survey = Survey {
            client,
            paths,
            undone,
            left,
            refused,
            conflicts,
            has_left_stream: false,
            kept_links: None,
        };
        client.lift_obstacles(&mut files).await?;
        files.sort_by_key(|file| file.ino);
        for records in Vec::from_iter(files.chunk_by(|one, next| one.ino == next.ino)) {
            survey.add(records, &trees).await?;
        }
        Ok(survey)
    }

    /// A directory that no longer exists gets a path that no other has, so that the user can still name it.
    async fn path_of(&mut self, place: &EntryName) -> Result<Vec<u8>, Error> {
        let gone = || format!("/(removed directory {})", place.parent).into();
        Ok(joined(&self.paths.path_of(place.parent).await?.unwrap_or_else(gone), &place.name))
    }

    async fn add(&mut self, records: &[ChangedFile], kept_trees: &[Vec<u8>]) -> Result<(), Error> {
        let mut names = Vec::from_iter(
            records.iter().flat_map(|file| file.record.added.iter().chain(&file.record.removed)),
        );
        if names.is_empty() {
            names.extend(&records[0].last_name);
        }
        let mut paths = Vec::new();
        for place in names {
            paths.push(self.path_of(place).await?);
        }
        let mut unkept = paths.clone();
        unkept.retain(|path| !kept_trees.iter().any(|tree| joined(path, b"").starts_with(tree)));
        let (file @ ChangedFile { record, .. }, mut is_partly_kept) = (&records[0], false);
        let obstacle = records.iter().find_map(|file| file.record.obstacle.map(|_| file.record.obstacle()));
        // The paths that a refusal lists always settle the matter.
        let is_named = paths.iter().all(|path| kept_trees.contains(&joined(path, b"")));
        if obstacle.is_none() && !is_named && !kept_trees.is_empty() && self.has_unknown_names(file).await? {
            let kept = self.kept_links(file.ino, kept_trees).await?;
            if record.added.is_empty() && record.removed.is_empty() {
                unkept = if kept > 0 { Vec::new() } else { paths.clone() };
            } else if (unkept.is_empty() && kept < file.links) || (!unkept.is_empty() && kept > 0) {
                (unkept, is_partly_kept) = (paths.clone(), true);
            }
        }
        // A renamed directory has taken the kept files below it to other paths.
        let is_above_kept =
            |path: &Vec<u8>| kept_trees.iter().any(|tree| tree.starts_with(&joined(path, b"")));
        is_partly_kept |= paths.len() > 1 && unkept.iter().any(is_above_kept);
        let is_stream = records.iter().all(|file| file.record.is_stream);
        let is_half_restored = !is_stream
            && records.iter().any(|file| file.record.restorer.is_some())
            && self.client.describe(file.ino).await?.is_some_and(|inode| inode.nlink > 0);
        match obstacle.or((is_partly_kept || unkept.len() < paths.len()).then_some(Obstacle::PartlyKept)) {
            None => self.undone.push(records[0].clone()),
            Some(_) if is_half_restored => {
                self.conflicts.extend(paths.into_iter().map(|path| (path, Obstacle::HalfRestored)));
                self.refused.extend_from_slice(records);
            }
            Some(_) if is_stream || unkept.is_empty() => {
                self.has_left_stream |= !unkept.is_empty();
                self.left.push(records[0].clone());
            }
            Some(obstacle) => {
                self.conflicts.extend(unkept.into_iter().map(|path| (path, obstacle)));
                self.refused.extend_from_slice(records);
            }
        }
        Ok(())
    }

    /// Whether the job has changed the file itself, and its record does not tell all of its names.
    async fn has_unknown_names(
        &self,
        ChangedFile { ino, record, last_name, links, .. }: &ChangedFile,
    ) -> Result<bool, Error> {
        if (record.contents.is_none() && record.attributes.is_none()) || *links as usize <= record.added.len()
        {
            return Ok(false);
        }
        let Some(place) = last_name.as_ref().filter(|_| *links == 1 && record.removed.is_empty()) else {
            return Ok(true);
        };
        Ok(self.client.find(place.parent, &place.name).await?.is_none_or(|found| found.ino != *ino))
    }

    /// How many names of a file are kept. The first call walks the kept trees.
    async fn kept_links(&mut self, ino: u64, trees: &[Vec<u8>]) -> Result<u32, Error> {
        if self.kept_links.is_none() {
            let (mut links, mut pending) = (BTreeMap::new(), Vec::new());
            let outermost = BTreeSet::from_iter(
                trees
                    .iter()
                    .filter(|tree| !trees.iter().any(|other| other != *tree && tree.starts_with(other))),
            );
            for tree in outermost {
                let top =
                    if_present(self.client.resolve_for(User { uid: 0, gid: 0 }, &components(tree)).await)?;
                pending.extend(top.map(|top| (top.ino, top.mode & KIND_MASK)));
            }
            while let Some((ino, kind)) = pending.pop() {
                *links.entry(ino).or_default() += 1;
                let mut after = 0;
                while kind == DIRECTORY
                    && let entries = self.client.entries_after(ino, after).await?
                    && let Some(last) = entries.last()
                {
                    after = last.cookie;
                    pending.extend(entries.iter().map(|entry| (entry.ino, entry.kind)));
                }
            }
            self.kept_links = Some(links);
        }
        Ok(self.kept_links.as_ref().and_then(|links| links.get(&ino).copied()).unwrap_or(0))
    }

    /// Finds the old names that cannot return, and the job's directories that would not be empty.
    pub async fn check_names(&mut self, user: User) -> Result<(), Error> {
        let records = BTreeMap::from_iter(self.undone.iter().map(|file| (file.ino, &file.record)));
        let added = BTreeSet::from_iter(
            self.undone.iter().chain(&self.refused).flat_map(|file| &file.record.added).map(key_of),
        );
        let (mut wanted, mut found) = (BTreeSet::new(), Vec::new());
        for ChangedFile { ino, record, entries, .. } in &self.undone {
            if record.is_new && *entries > added.range((*ino, &[][..])..(ino + 1, &[][..])).count() as u64 {
                found.extend(record.added.iter().map(|place| (place.clone(), Obstacle::ForeignEntry)));
            }
            for place in &record.removed {
                // The lookup comes first, because it has the directory's changes flushed.
                let is_taken = !added.contains(&key_of(place))
                    && self.client.find(place.parent, &place.name).await?.is_some();
                let has_parent = match records.get(&place.parent) {
                    Some(parent) => !parent.is_new,
                    None => self.client.describe(place.parent).await?.is_some_and(|parent| parent.nlink > 0),
                };
                if !has_parent {
                    found.push((place.clone(), Obstacle::ParentGone));
                } else if is_taken || !wanted.insert(key_of(place)) {
                    found.push((place.clone(), Obstacle::NameTaken));
                }
            }
        }
        let denied = self.client.denied_names(user, &self.undone).await?;
        found.extend(denied.into_iter().map(|place| (place, Obstacle::Denied)));
        for (place, obstacle) in found {
            let path = self.path_of(&place).await?;
            self.conflicts.entry(path).or_insert(obstacle);
        }
        Ok(())
    }
}
