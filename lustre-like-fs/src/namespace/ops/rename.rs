//! Rename: one batch, so that every observer sees the old names or the new ones.

use crate::model::{DentryRecord, EntryName, Error, Inode, ROOT, is_snapshots_name, record};
use crate::namespace::change::named;
use crate::namespace::{MetadataTransaction, Store};
use crate::rpc::{Create, EXCHANGE, MetaReply, Rename, WHITEOUT};
use rustix::io::Errno;

/// `renameat2` flag: fail if the new name is there.
pub(crate) const NOREPLACE: u32 = 1;

/// A directory entry and the inode that it refers to.
struct ResolvedName<'a> {
    place: &'a EntryName,
    link: DentryRecord,
    inode: Inode,
}

impl<S: Store> MetadataTransaction<'_, S> {
    /// rename(2), renameat2(2).
    pub(crate) fn rename(&mut self, rename: &Rename) -> Result<MetaReply, Error> {
        let (from, to) = (named(rename.from.as_ref())?, named(rename.to.as_ref())?);
        if ![0, NOREPLACE, EXCHANGE, WHITEOUT, WHITEOUT | NOREPLACE].contains(&rename.flags) {
            return Err(Errno::INVAL.into());
        }
        // Refuse a rename between directory quota trees. mv(1) then copies instead, and the copy is charged to the target's quota.
        if self.directory(from.parent)?.tree != self.directory(to.parent)?.tree {
            return Err(Errno::XDEV.into());
        }
        let mut source = self.resolve(from)?.ok_or(Errno::NOENT)?;
        let mut target = self.resolve(to)?;
        if rename.flags & NOREPLACE != 0 && target.is_some() {
            return Err(Errno::EXIST.into());
        }
        if target.is_none() && is_snapshots_name(&to.name) && self.directory(to.parent)?.has_snapshots {
            return Err(Errno::BUSY.into());
        }
        if target.as_ref().is_some_and(|target| target.inode.ino == source.inode.ino) {
            return Ok(MetaReply::default());
        }
        self.check_no_loop(&source.inode, to.parent)?;
        self.note_names(&mut source.inode, Some(from), Some(to))?;
        self.put(&source.inode);
        if let Some(target) = &mut target {
            self.note_names(&mut target.inode, Some(to), (rename.flags == EXCHANGE).then_some(from))?;
            self.put(&target.inode);
        }
        match (rename.flags, target) {
            (EXCHANGE, None) => return Err(Errno::NOENT.into()),
            (EXCHANGE, Some(target)) => {
                self.check_no_loop(&target.inode, from.parent)?;
                self.turn(&source, &target.inode)?;
                self.turn(&target, &source.inode)?;
            }
            (_, target) => self.replace(source, to, target)?,
        }
        if rename.flags & WHITEOUT != 0 {
            let whiteout = Create { place: Some(from.clone()), mode: libc::S_IFCHR, ..Create::default() };
            self.create(&whiteout, None)?;
        }
        Ok(MetaReply::default())
    }

    fn resolve<'a>(&self, place: &'a EntryName) -> Result<Option<ResolvedName<'a>>, Error> {
        let Some(link) = self.link_at(place.parent, &place.name)? else { return Ok(None) };
        let inode = self.inode(link.ino)?;
        Ok(Some(ResolvedName { place, link, inode }))
    }

    /// A directory must not come to lie below itself.
    fn check_no_loop(&self, moved: &Inode, new_parent: u64) -> Result<(), Error> {
        let mut at = new_parent;
        while moved.is_directory() {
            if at == moved.ino {
                return Err(Errno::INVAL.into());
            }
            if at == ROOT {
                break;
            }
            at = self.directory(at)?.parent;
        }
        Ok(())
    }

    fn replace(
        &mut self,
        source: ResolvedName<'_>,
        to: &EntryName,
        mut target: Option<ResolvedName<'_>>,
    ) -> Result<(), Error> {
        let ResolvedName { place: from, link, mut inode } = source;
        if let Some(target) = &mut target {
            super::remove::check_removable(&target.inode, inode.is_directory())?;
            self.keep_in_trash(&self.directory(to.parent)?, &to.name, &mut target.inode);
        }
        let mut old_parent = self.directory(from.parent)?;
        self.remove_name(&mut old_parent, &from.name, &link);
        if inode.is_directory() {
            old_parent.nlink = old_parent.nlink.saturating_sub(1);
        }
        self.put(&old_parent);
        // A name that is replaced exists all the time, so it keeps its place in a listing.
        if let Some(target) = target {
            self.turn(&target, &inode)?;
            return self.drop_replaced(target.inode);
        }
        let mut new_parent = self.directory(to.parent)?;
        self.add_name(&mut new_parent, &to.name, inode.ino, inode.kind());
        if inode.is_directory() {
            new_parent.nlink += 1;
            inode.parent = new_parent.ino;
        }
        self.put(&new_parent);
        inode.ctime = self.now;
        inode.last_name = Some(to.clone());
        self.put(&inode);
        Ok(())
    }

    fn drop_replaced(&mut self, mut inode: Inode) -> Result<(), Error> {
        if self.keeps_replaced && !inode.is_directory() && inode.nlink == 1 {
            let handle = record::passing_handle(inode.ino, self.now);
            self.add_handle(&mut inode, &handle, false);
        }
        self.drop_link(inode)
    }

    /// Points the name of `old` at `inode`.
    fn turn(&mut self, old: &ResolvedName<'_>, inode: &Inode) -> Result<(), Error> {
        let mut parent = self.directory(old.place.parent)?;
        let link = DentryRecord { ino: inode.ino, kind: inode.kind(), ..old.link };
        self.put_name(&mut parent, &old.place.name, link);
        parent.nlink += u32::from(inode.is_directory());
        parent.nlink = parent.nlink.saturating_sub(u32::from(old.inode.is_directory()));
        self.put(&parent);
        // Read again: the other half of an exchange, or this directory's own change as a parent, may have stored the inode
        // already.
        let mut inode = self.inode(inode.ino)?;
        inode.ctime = self.now;
        inode.last_name = Some(old.place.clone());
        if inode.is_directory() {
            inode.parent = old.place.parent;
        }
        self.put(&inode);
        Ok(())
    }
}
