//! A recovery may come long after its job, so it has only the rights that open descriptors would still give its user.

use crate::client::Client;
use crate::client::access::{SEARCH, WRITE};
use crate::client::paths::User;
use crate::client::quota::QuotaCharge;
use crate::model::undo::ChangedFile;
use crate::model::{EntryName, Error, Usage};
use std::collections::hash_map::{Entry, HashMap};

/// Whose files a user may add to a directory, and remove from it.
#[derive(Clone, Copy)]
enum Right {
    All,
    Own,
    None,
}

impl Client {
    async fn right_in(&self, user: User, directory: u64) -> Result<Right, Error> {
        // An owner could change the mode, and the job itself may have.
        let other = self.describe(directory).await?.filter(|inode| inode.uid != user.uid);
        Ok(match other {
            Some(inode) if !self.allows(user, WRITE | SEARCH, &inode.attr()).await? => Right::None,
            Some(inode) if inode.mode & libc::S_ISVTX != 0 => Right::Own,
            _ => Right::All,
        })
    }

    /// The names of these files that the user may no longer change.
    pub(super) async fn denied_names(
        &self,
        user: User,
        files: &[ChangedFile],
    ) -> Result<Vec<EntryName>, Error> {
        let (mut rights, mut denied) = (HashMap::new(), Vec::new());
        if user.uid == 0 {
            return Ok(denied);
        }
        for ChangedFile { ino, record, .. } in files {
            for place in record.added.iter().chain(&record.removed) {
                let right = match rights.entry(place.parent) {
                    Entry::Occupied(known) => *known.get(),
                    Entry::Vacant(new) => *new.insert(self.right_in(user, place.parent).await?),
                };
                let is_allowed = match right {
                    Right::All => true,
                    Right::Own => {
                        record.is_new || self.describe(*ino).await?.is_none_or(|inode| inode.uid == user.uid)
                    }
                    Right::None => false,
                };
                denied.extend((!is_allowed).then(|| place.clone()));
            }
        }
        Ok(denied)
    }

    /// Charges the files that the job has removed, up to the first of another owner. Returns how far it has got.
    pub(super) async fn charge_returning(
        &self,
        files: &[ChangedFile],
    ) -> Result<(usize, Option<QuotaCharge>), Error> {
        let (mut count, mut owner, mut needed) = (0, None, Usage::default());
        for ChangedFile { ino, record, .. } in files {
            if record.removed.len() > record.added.len()
                && !self.is_unlimited()
                && let Some(inode) = self.describe(*ino).await?.filter(|inode| inode.nlink == 0)
            {
                if *owner.get_or_insert(inode.owner()) != inode.owner() {
                    break;
                }
                needed = needed.plus(Usage { bytes: inode.data_bytes(), inodes: 1 });
            }
            count += 1;
        }
        let Some(owner) = owner else { return Ok((count, None)) };
        Ok((count, self.charge(owner, needed).await?))
    }
}
