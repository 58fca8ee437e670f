//! Restores a file or a tree from the trash. It replaces nothing, so an interrupted run can simply be repeated.

use crate::client::Client;
use crate::client::access::{READ, SEARCH, WRITE};
use crate::client::paths::{User, components, if_present, joined};
use crate::model::{Attr, DIRECTORY, EntryName, Error, KIND_MASK, ROOT, Usage, is_snapshots_name};
use crate::rpc::local::{RestoreOrder, RestoreReport};
use crate::rpc::{
    self, MetadataCall, NamespaceOp, QuotaOwner, SetTime, Setattr, TrashCall, TrashEntries, TrashEntry,
};
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use rustix::io::Errno;
use std::collections::HashSet;

/// How many of the paths that were left out a report names.
const NAMED_MAX: usize = 20;

struct Restoration<'a> {
    client: &'a Client,
    user: User,
    order: &'a RestoreOrder,
    report: &'a Mutex<RestoreReport>,
}

/// The entries that lead to a removed path.
struct Route {
    /// The last directory on the way that still exists, and how many names lead to it.
    start: Attr,
    depth: usize,
    entries: Vec<TrashEntry>,
}

/// Whose entry a route may end at.
#[derive(Clone, Copy, PartialEq)]
enum Destination {
    Own,
    /// Also another user's directory, which may have files of this one.
    AnyDirectory,
}

fn is_directory(attr: &Attr) -> bool {
    attr.mode & KIND_MASK == DIRECTORY
}

fn path_of(names: &[&[u8]]) -> Vec<u8> {
    names.iter().fold(Vec::new(), |path, name| joined(&path, name))
}

impl Client {
    /// ENOENT if the trash has nothing of the user's at that path. The `report` tells what was left out.
    pub(crate) async fn restore(
        &self,
        user: User,
        order: &RestoreOrder,
        report: &Mutex<RestoreReport>,
    ) -> Result<(), Error> {
        self.call(MetadataCall::FlushClients(())).await?;
        Restoration { client: self, user, order, report }.run().await?;
        report.lock().refusal.map_or(Ok(()), |errno| Err(rpc::errno_of(errno).into()))
    }
}

impl Restoration<'_> {
    async fn run(&self) -> Result<(), Error> {
        let (client, names) = (self.client, components(&self.order.path));
        if names.contains(&&b".."[..]) {
            return Err(Errno::INVAL.into());
        }
        let mut route = self.route(&names, Destination::Own).await?;
        if let Some(to) = self.order.to.as_deref().map(components) {
            (!to.iter().any(|name| is_snapshots_name(name))).then_some(()).ok_or(Errno::ROFS)?;
            let entry = route.and_then(|mut route| route.entries.pop()).ok_or(Errno::NOENT)?;
            let (name, above) = to.split_last().ok_or(Errno::EXIST)?;
            let directory = client.resolve_for(self.user, above).await?;
            return self.restore_all(vec![(entry, name.to_vec())], &directory, &path_of(above)).await;
        }
        let present = if_present(client.resolve_for(self.user, &names).await)?.filter(is_directory);
        if route.is_none() {
            route = self.route(&names, Destination::AnyDirectory).await?;
        }
        match route {
            Some(route) => self.follow(route, &names).await?,
            None if present.is_some() && self.order.removed.is_none() => {}
            None => return Err(Errno::NOENT.into()),
        }
        match present {
            Some(directory) => self.complete(directory, path_of(&names)).await,
            None => Ok(()),
        }
    }

    /// Finds the latest entry for a path, whose directories may have been removed too, or removed and made again.
    async fn route(&self, names: &[&[u8]], end: Destination) -> Result<Option<Route>, Error> {
        let (mut start, mut latest) = (self.client.getattr(ROOT).await?, None::<Route>);
        for (depth, name) in names.iter().enumerate() {
            self.client.check_access(SEARCH, &start, self.user.uid, self.user.gid).await?;
            let time = |entries: &[TrashEntry]| entries.last().map(|entry| entry.removed);
            if let Some(entries) = self.entries_to(start.ino, &names[depth..], end).await?
                && latest.as_ref().is_none_or(|latest| time(&latest.entries) < time(&entries))
            {
                latest = Some(Route { start: start.clone(), depth, entries });
            }
            let Some(next) = self.client.find(start.ino, name).await?.filter(is_directory) else { break };
            start = next;
        }
        Ok(latest)
    }

    fn entries_to<'a>(
        &'a self,
        parent: u64,
        names: &'a [&'a [u8]],
        end: Destination,
    ) -> BoxFuture<'a, Result<Option<Vec<TrashEntry>>, Error>> {
        Box::pin(async move {
            let Some((name, rest)) = names.split_first() else { return Ok(Some(Vec::new())) };
            let (place, mut next) = (Some(EntryName { parent, name: name.to_vec() }), Some(Vec::new()));
            while let Some(from) = next {
                let page = self.client.trash_page(place.clone(), from).await?;
                for entry in page.entries {
                    let is_chosen =
                        !rest.is_empty() || self.order.removed.is_none_or(|time| time == entry.removed);
                    let may_pass = !rest.is_empty() || end == Destination::AnyDirectory;
                    if is_chosen
                        && entry.removed >= self.order.since
                        && (self.user.is_root_or(entry.uid) || (may_pass && self.may_enter(&entry).await?))
                        && let Some(below) = self.entries_to(entry.ino, rest, end).await?
                    {
                        return Ok(Some([vec![entry], below].concat()));
                    }
                }
                next = page.next;
            }
            Ok(None)
        })
    }

    /// Whether the entry is of a directory that the user could enter.
    async fn may_enter(&self, entry: &TrashEntry) -> Result<bool, Error> {
        let directory = if entry.is_directory() { self.client.describe(entry.ino).await? } else { None };
        let Some(directory) = directory else { return Ok(false) };
        self.client.allows(self.user, SEARCH, &directory.attr()).await
    }

    /// Restores the directories on the way, without their other contents, and then all of the last entry.
    async fn follow(
        &self,
        Route { start: mut directory, depth, mut entries }: Route,
        names: &[&[u8]],
    ) -> Result<(), Error> {
        let Some(last) = entries.pop() else { return Ok(()) };
        for (at, entry) in (depth..).zip(entries) {
            let name = entry.place.name.clone();
            let mut made = self.put_back(&[(entry, name)], &directory, &path_of(&names[..at])).await?;
            let Some((_, next, _)) = made.pop() else { return Ok(()) };
            directory = next;
        }
        let name = last.place.name.clone();
        self.restore_all(vec![(last, name)], &directory, &path_of(&names[..names.len() - 1])).await
    }

    /// Restores what is missing from a directory that still exists, and from those below it.
    async fn complete(&self, top: Attr, path: Vec<u8>) -> Result<(), Error> {
        let mut directories = vec![(top, path)];
        while let Some((directory, path)) = directories.pop() {
            if !self.client.allows(self.user, READ | SEARCH, &directory).await? {
                continue;
            }
            let mut after = 0;
            while let entries = self.client.entries_after(directory.ino, after).await?
                && let Some(last) = entries.last()
            {
                after = last.cookie;
                for entry in entries.iter().filter(|entry| entry.kind == DIRECTORY) {
                    let below = self.client.find(directory.ino, &entry.name).await?.filter(is_directory);
                    directories.extend(below.map(|below| (below, joined(&path, &entry.name))));
                }
            }
            self.fill(directory.ino, &directory, &path).await?;
        }
        Ok(())
    }

    /// Restores the latest entry of each name that the directory `source` has lost. Returns the mtime that it had
    /// before the first of these removals.
    async fn fill(&self, source: u64, directory: &Attr, path: &[u8]) -> Result<Option<i64>, Error> {
        let (place, mut next) = (Some(EntryName { parent: source, name: Vec::new() }), Some(Vec::new()));
        let (mut last_name, mut first) = (Vec::new(), None::<(i64, i64)>);
        while let Some(from) = next {
            let (page, mut latest) = (self.client.trash_page(place.clone(), from).await?, Vec::new());
            for entry in page.entries.into_iter().filter(|entry| entry.removed >= self.order.since) {
                if entry.place.name != last_name {
                    last_name = entry.place.name.clone();
                    first = first.into_iter().chain([(entry.removed, entry.parent_mtime)]).min();
                    latest.push((entry, last_name.clone()));
                }
            }
            self.restore_all(latest, directory, path).await?;
            next = page.next;
        }
        Ok(first.map(|(_, mtime)| mtime))
    }

    /// Restores entries into a directory under these names, with all that was below them.
    fn restore_all<'a>(
        &'a self,
        entries: Vec<(TrashEntry, Vec<u8>)>,
        directory: &'a Attr,
        path: &'a [u8],
    ) -> BoxFuture<'a, Result<(), Error>> {
        Box::pin(async move {
            for (entry, below, path) in self.put_back(&entries, directory, path).await? {
                // A directory that has other contents is not the old one, and its time must not go back.
                let was_empty = self.user.is_root_or(below.uid)
                    && self.client.entries_after(below.ino, 0).await?.is_empty();
                if let Some(at) = self.fill(entry.ino, &below, &path).await?.filter(|_| was_empty) {
                    let set = Setattr {
                        ino: below.ino,
                        mtime: Some(SetTime { now: false, at }),
                        ..Setattr::default()
                    };
                    if_present(self.client.ask(NamespaceOp::Setattr(set)).await)?;
                }
                if self.user.is_root_or(entry.uid) {
                    self.client.discard_if_empty(&entry).await?;
                }
            }
            Ok(())
        })
    }

    /// Gives entries their names. Returns those of directories, each with the directory that is to get its contents,
    /// and that one's path.
    async fn put_back(
        &self,
        all: &[(TrashEntry, Vec<u8>)],
        directory: &Attr,
        path: &[u8],
    ) -> Result<Vec<(TrashEntry, Attr, Vec<u8>)>, Error> {
        let (client, user) = (self.client, self.user);
        let may_write =
            user.is_root_or(directory.uid) || client.allows(user, WRITE | SEARCH, directory).await?;
        let (mut list, mut directories) = (TrashEntries::default(), Vec::new());
        for (entry, name) in all {
            if may_write && user.is_root_or(entry.uid) {
                list.entries.push(entry.clone());
                list.targets.push(EntryName { parent: directory.ino, name: name.clone() });
                continue;
            }
            // A directory that another user has restored may get this user's files.
            let found =
                if self.may_enter(entry).await? { client.find(directory.ino, name).await? } else { None };
            match found {
                Some(found)
                    if self.stands_for(&found, entry).await?
                        && client.allows(user, SEARCH, &found).await? =>
                {
                    directories.push((entry.clone(), found, joined(path, name)))
                }
                _ => self.report.lock().denied += 1,
            }
        }
        let errnos = self.within_quota(&list, directory.ino).await?;
        for ((entry, to), errno) in list.entries.into_iter().zip(list.targets).zip(errnos) {
            let (path, is_new) = (joined(path, &to.name), errno == 0);
            match rpc::errno_of(errno) {
                Errno::EXIST => {}
                _ if is_new => {
                    let mut report = self.report.lock();
                    report.restored += 1;
                    report.first_removed = report.first_removed.into_iter().chain([entry.removed]).min();
                    report.last_removed = report.last_removed.max(Some(entry.removed));
                }
                // It has expired, or another command has restored it.
                Errno::NOENT => continue,
                Errno::DQUOT | Errno::XDEV => {
                    let mut report = self.report.lock();
                    report.refusal.get_or_insert(errno);
                    let is_named = report.refused_paths.len() < NAMED_MAX;
                    report.refused_paths.extend(is_named.then_some(path));
                    continue;
                }
                errno => return Err(errno.into()),
            }
            let found = if entry.is_directory() { client.find(to.parent, &to.name).await? } else { None };
            match found {
                Some(found) if self.stands_for(&found, &entry).await? => {
                    directories.push((entry, found, path))
                }
                None if is_new => {}
                _ => {
                    let mut report = self.report.lock();
                    report.taken += 1;
                    let is_named = report.taken_paths.len() < NAMED_MAX;
                    report.taken_paths.extend(is_named.then_some(path));
                }
            }
        }
        Ok(directories)
    }

    /// Whether a directory may get the contents of a removed one: nobody must gain access to them by that.
    async fn stands_for(&self, found: &Attr, entry: &TrashEntry) -> Result<bool, Error> {
        let acl = async |parent| match self.client.stored_acl(parent).await {
            Err(Error::Errno(Errno::NODATA | Errno::NOENT)) => Ok(Vec::new()),
            value => value,
        };
        let is_like = is_directory(found)
            && (found.uid, found.gid) == (entry.uid, entry.gid)
            && found.mode & !entry.mode & 0o077 == 0;
        Ok(is_like && acl(found.ino).await? == acl(entry.ino).await?)
    }

    /// Includes what the file's writers have not reported to the leader yet.
    async fn present_bytes(&self, entry: &TrashEntry) -> Result<u64, Error> {
        if !entry.is_written {
            return Ok(entry.bytes);
        }
        let attr = if_present(self.client.entry(rpc::idempotent(NamespaceOp::Getattr(entry.ino))).await)?;
        Ok(attr.map_or(0, |attr| attr.blocks * 512).max(entry.bytes))
    }

    /// Restores the entries, and charges them to their quotas. Returns the errno of each.
    async fn within_quota(&self, list: &TrashEntries, directory: u64) -> Result<Vec<u32>, Error> {
        let (client, mut errnos) = (self.client, Vec::new());
        let tree = client.describe(directory).await?.ok_or(Errno::NOENT)?.tree;
        let kind = |entry: &TrashEntry| (entry.uid, entry.gid, entry.mode & KIND_MASK == DIRECTORY);
        for entries in list.entries.chunk_by(|one, other| kind(one) == kind(other)) {
            let (mut needed, targets) =
                (Usage::default(), list.targets[errnos.len()..][..entries.len()].to_vec());
            let mut charged = HashSet::new();
            for (entry, to) in
                entries.iter().zip(&targets).filter(|(entry, _)| !entry.has_name && !client.is_unlimited())
            {
                if client.find(to.parent, &to.name).await?.is_none() && charged.insert(entry.ino) {
                    needed = needed.plus(Usage { bytes: self.present_bytes(entry).await?, inodes: 1 });
                }
            }
            let owner = QuotaOwner { uid: entries[0].uid, gid: entries[0].gid, tree };
            let _charge = match client.charge(owner, needed).await {
                Err(error @ Error::Errno(Errno::DQUOT)) => {
                    errnos.extend(std::iter::repeat_n(rpc::code(&error), entries.len()));
                    continue;
                }
                // A directory may bring its quota back, and the settlement for that would wait for this charge.
                charged => charged?.filter(|_| entries[0].mode & KIND_MASK != DIRECTORY),
            };
            errnos.extend(
                client
                    .call_trash(TrashCall::Restore(TrashEntries { entries: entries.to_vec(), targets }))
                    .await?
                    .errnos,
            );
        }
        Ok(errnos)
    }
}
