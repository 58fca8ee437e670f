//! Finds the paths that differ between a snapshot and a later one, or the present.
//!
//! The leader names the records that have changed, so the cost follows the changes. Only a changed file whose names are
//! not all known, which is one with hard links, needs a walk of the tree.

use super::Client;
use super::access::{READ, SEARCH};
use super::paths::{PathFinder, User, if_present, joined};
use super::snapshots::named;
use crate::model::{Attr, DIRECTORY, Error, Inode, KIND_MASK, SnapshotId, record};
use crate::namespace::saved;
use crate::rpc::local::{ChangedPath, ChangesOrder};
use crate::rpc::{ChangesCursor, Entry, MetadataCall, SnapshotCall};
use futures_util::future::try_join_all;
use rustix::io::Errno;
use std::collections::{BTreeMap, BTreeSet};

const REQUESTS_AT_ONCE: usize = 32;

const OLD: usize = 0;
const NEW: usize = 1;

struct Comparison<'a> {
    client: &'a Client,
    user: User,
    root: u64,
    /// The two states; `None` is the present.
    states: [Option<SnapshotId>; 2],
    paths: [PathFinder<'a>; 2],
    /// Which of the states have each path that differs.
    found: BTreeMap<Vec<u8>, [bool; 2]>,
    /// Those of them that are directories in the later state.
    directories: BTreeSet<Vec<u8>>,
    /// The directories in which a name stands for another file than before.
    relinked: BTreeSet<u64>,
    /// Changed files that may have other names than the one that they record.
    unplaced: BTreeSet<u64>,
}

fn number_in(state: Option<SnapshotId>, ino: u64) -> Result<u64, Errno> {
    state.map_or(Ok(ino), |id| id.number_of(ino))
}

fn present_number(number: u64) -> u64 {
    SnapshotId::split(number).map_or(number, |(_, ino)| ino)
}

/// A directory's time is left out if it `has_listed_entries`, because a copy of those sets it.
fn differ(old: &Attr, new: &Attr, has_listed_entries: bool) -> bool {
    let times = |attr: &Attr| {
        let is_file = attr.mode & KIND_MASK != DIRECTORY;
        ((!has_listed_entries).then_some(attr.mtime), is_file.then_some((attr.size, attr.ctime)))
    };
    (old.mode, old.uid, old.gid, times(old)) != (new.mode, new.uid, new.gid, times(new))
}

impl Client {
    /// The paths in order, as far as the user may list their directories. ESTALE if a snapshot does not exist, and
    /// EINVAL if the two are in the wrong order.
    pub(crate) async fn changed_paths(
        &self,
        user: User,
        order: &ChangesOrder,
    ) -> Result<impl Iterator<Item = ChangedPath> + use<>, Error> {
        let (root, listed) = self.snapshots_of(user, &order.path).await?;
        let id = |name: &String| named(&listed.snapshots, name).map(|snapshot| SnapshotId(snapshot.id));
        let (since, to) = (id(&order.since)?, order.to.as_ref().map(id).transpose()?);
        match to {
            Some(to) => (since <= to).then_some(()).ok_or(Errno::INVAL)?,
            None => _ = self.call(MetadataCall::FlushClients(())).await?,
        }
        let finder =
            |state| Ok::<_, Errno>(PathFinder::new(self, user, READ | SEARCH, number_in(state, root.ino)?));
        let (states, paths) = ([Some(since), to], [finder(Some(since))?, finder(to)?]);
        let mut comparison = Comparison {
            client: self,
            user,
            root: root.ino,
            states,
            paths,
            found: BTreeMap::new(),
            directories: BTreeSet::new(),
            relinked: BTreeSet::new(),
            unplaced: BTreeSet::new(),
        };
        comparison.run(ChangesCursor { since: since.0, to: to.map(|to| to.0), from: Vec::new() }).await?;
        let Comparison { found, directories, .. } = comparison;
        let changed = |(path, &[existed, exists]): (&Vec<u8>, &[bool; 2])| {
            let above = path.iter().rposition(|byte| *byte == b'/').map(|slash| &path[..slash]);
            let is_below_removed = !exists
                && above.is_some_and(|above| found.contains_key(above) && !directories.contains(above));
            ChangedPath { path: path.clone(), existed, exists, is_below_removed }
        };
        Ok(Vec::from_iter(found.iter().map(changed)).into_iter())
    }
}

impl Comparison<'_> {
    async fn run(&mut self, mut cursor: ChangesCursor) -> Result<(), Error> {
        // Each inode, and whether its data or extended attributes have changed.
        let (mut inodes, mut names) = (BTreeMap::<u64, bool>::new(), BTreeSet::new());
        loop {
            let page = self.client.call_snapshots(SnapshotCall::Changes(cursor.clone())).await?;
            for key in page.keys {
                let ino = saved::owner_of(&key);
                match &key[..1] {
                    record::NAMES => {
                        _ = names.insert((ino, key[record::name_key(ino, &[]).len()..].to_vec()))
                    }
                    record::INODES => _ = inodes.entry(ino).or_default(),
                    record::XATTRS | record::INLINE | saved::CHUNKS | saved::CUTS => {
                        _ = inodes.insert(ino, true)
                    }
                    _ => {}
                }
            }
            let Some(next) = page.next else { break };
            cursor.from = next;
        }
        for names in Vec::from_iter(names).chunks(REQUESTS_AT_ONCE) {
            let links =
                try_join_all(names.iter().map(|(directory, name)| self.links(*directory, name))).await?;
            for ((directory, name), links) in names.iter().zip(links) {
                self.add_name(*directory, name, links).await?;
            }
        }
        for inodes in Vec::from_iter(inodes).chunks(REQUESTS_AT_ONCE) {
            let changed =
                try_join_all(inodes.iter().map(|(ino, is_written)| self.if_changed(*ino, *is_written)))
                    .await?;
            for (inode, is_named) in changed.into_iter().flatten() {
                self.add_inode(&inode, is_named).await?;
            }
        }
        if !self.unplaced.is_empty() {
            let (top, unplaced) = (
                self.client.getattr(number_in(self.states[NEW], self.root)?).await?,
                std::mem::take(&mut self.unplaced),
            );
            self.walk(top, Vec::new(), |ino| unplaced.contains(&ino).then_some([true; 2]), true).await?;
        }
        Ok(())
    }

    /// What a name stands for in each state.
    async fn links(&self, directory: u64, name: &[u8]) -> Result<[Option<Attr>; 2], Error> {
        let [old, new] = self.states.map(|state| number_in(state, directory));
        Ok([self.client.find(old?, name).await?, self.client.find(new?, name).await?])
    }

    async fn add_name(&mut self, directory: u64, name: &[u8], links: [Option<Attr>; 2]) -> Result<(), Error> {
        let [old, new] = links.each_ref().map(|link| link.as_ref().map(|attr| present_number(attr.ino)));
        self.relinked.extend((old != new).then_some(directory));
        for (side, link) in links.into_iter().enumerate().filter(|_| old != new) {
            let Some(attr) = link else { continue };
            let Some(above) = self.paths[side].path_of(number_in(self.states[side], directory)?).await?
            else {
                continue;
            };
            let (path, sides) = (joined(&above, name), [side == OLD, side == NEW]);
            self.add(path.clone(), attr.mode, sides);
            if attr.mode & KIND_MASK == DIRECTORY {
                self.walk(attr, path, |_| Some(sides), false).await?;
            }
        }
        Ok(())
    }

    fn add(&mut self, path: Vec<u8>, mode: u32, [old, new]: [bool; 2]) {
        self.directories.extend((new && mode & KIND_MASK == DIRECTORY).then(|| path.clone()));
        let sides = self.found.entry(path).or_default();
        *sides = [sides[OLD] || old, sides[NEW] || new];
    }

    /// The later inode, if both states have it and they differ. Also tells whether it has just the name that it
    /// records.
    async fn if_changed(&self, ino: u64, is_written: bool) -> Result<Option<(Inode, bool)>, Error> {
        let (client, [old, new]) = (self.client, self.states.map(|state| number_in(state, ino)));
        let Some(new) = client.describe(new?).await?.filter(|new| new.nlink > 0) else { return Ok(None) };
        let Some(old) = client.describe(old?).await? else { return Ok(None) };
        let is_open = new.objects.as_ref().is_some_and(|map| map.stale) && self.states[NEW].is_none();
        let attr = if is_open { if_present(client.getattr(new.ino).await)? } else { Some(new.attr()) };
        if !is_written && attr.is_none_or(|attr| !differ(&old.attr(), &attr, self.relinked.contains(&ino))) {
            return Ok(None);
        }
        let is_named = match new.last_name.as_ref().filter(|_| new.nlink == 1) {
            Some(place) => {
                client.find(place.parent, &place.name).await?.is_some_and(|found| found.ino == new.ino)
            }
            None => false,
        };
        Ok(Some((new, is_named)))
    }

    /// The names come first: a path that they have listed keeps what they say of it.
    async fn add_inode(&mut self, inode: &Inode, is_named: bool) -> Result<(), Error> {
        let path = match &inode.last_name {
            _ if inode.is_directory() => self.paths[NEW].path_of(inode.ino).await?,
            Some(place) if is_named => {
                self.paths[NEW].path_of(place.parent).await?.map(|above| joined(&above, &place.name))
            }
            _ => {
                self.unplaced.insert(present_number(inode.ino));
                None
            }
        };
        if let Some(path) = path.filter(|path| !self.found.contains_key(path)) {
            self.add(path, inode.mode, [true; 2]);
        }
        Ok(())
    }

    /// A copy keeps a hard link only if it is given all its names, also those outside a directory that has moved.
    async fn note_hard_links(&mut self, entries: &[Entry]) -> Result<(), Error> {
        let client = self.client;
        for entries in entries.chunks(REQUESTS_AT_ONCE) {
            let files = entries.iter().filter(|entry| entry.kind != DIRECTORY);
            let inodes = try_join_all(files.map(|entry| client.describe(entry.ino))).await?;
            let linked = inodes.into_iter().flatten().filter(|inode| inode.nlink > 1);
            self.unplaced.extend(linked.map(|inode| present_number(inode.ino)));
        }
        Ok(())
    }

    /// Adds the paths below a directory for which `sides` has something; `if_absent`: unless they are listed.
    async fn walk(
        &mut self,
        top: Attr,
        path: Vec<u8>,
        sides: impl Fn(u64) -> Option<[bool; 2]>,
        if_absent: bool,
    ) -> Result<(), Error> {
        let (client, mut directories) = (self.client, vec![(top, path)]);
        while let Some((directory, path)) = directories.pop() {
            let (may_list, mut after) = (client.allows(self.user, READ | SEARCH, &directory).await?, 0);
            while may_list
                && let entries = client.entries_after(directory.ino, after).await?
                && let Some(last) = entries.last()
            {
                after = last.cookie;
                if !if_absent && sides(directory.ino).is_some_and(|sides| sides[NEW]) {
                    self.note_hard_links(&entries).await?;
                }
                for entry in entries {
                    let path = joined(&path, &entry.name);
                    if entry.kind == DIRECTORY {
                        directories.extend(
                            if_present(client.getattr(entry.ino).await)?.map(|below| (below, path.clone())),
                        );
                    }
                    if let Some(sides) = sides(present_number(entry.ino))
                        .filter(|_| !(if_absent && self.found.contains_key(&path)))
                    {
                        self.add(path, entry.kind, sides);
                    }
                }
            }
        }
        Ok(())
    }
}
