//! Keeps a directory that is renamed back from taking along what others have put into its subdirectories.
//!
//! A create cannot afford to read all directories above it. So the job's rename gives each subdirectory a record.

use crate::client::Client;
use crate::client::paths::if_present;
use crate::model::undo::{ChangedFile, Obstacle};
use crate::model::{DIRECTORY, Error, ROOT};
use crate::rpc::MetadataCall;
use crate::rpc::undo::WillWrite;
use std::collections::BTreeSet;

impl Client {
    /// To be called before the task's job renames a directory. Each directory is listed only once it has its record,
    /// so a subdirectory that another program makes meanwhile is either found or noted.
    pub(crate) async fn mark_carried(&self, top: u64) -> Result<(), Error> {
        let mut pending = vec![top];
        while let Some(ino) = pending.pop() {
            let marked = if_present(
                self.call(MetadataCall::WillWrite(WillWrite { ino, ..WillWrite::default() })).await,
            )?;
            let has_subdirectories =
                marked.and_then(|marked| marked.reply.attr).is_some_and(|attr| attr.nlink > 2);
            let mut after = 0;
            while has_subdirectories
                && let entries = self.entries_after(ino, after).await?
                && let Some(last) = entries.last()
            {
                after = last.cookie;
                pending.extend(entries.iter().filter(|entry| entry.kind == DIRECTORY).map(|entry| entry.ino));
            }
        }
        Ok(())
    }

    /// Passes the obstacles of carried directories on to the renamed ones above them, and drops the records that have
    /// nothing to undo. Those stay stored until the sweep, because a repeated recovery needs them again.
    pub(super) async fn lift_obstacles(&self, files: &mut Vec<ChangedFile>) -> Result<(), Error> {
        let mut above = BTreeSet::new();
        for ChangedFile { ino, record, .. } in files.iter_mut() {
            let mut at = *ino;
            while record.is_carried
                && record.obstacle.is_some()
                && at != ROOT
                && let Some(directory) = self.describe(at).await?.filter(|directory| directory.nlink > 0)
                && above.insert(directory.parent)
            {
                at = directory.parent;
            }
            if !record.is_renamed() && record.obstacle() == Obstacle::CarriesForeignEntry {
                record.obstacle = None;
            }
        }
        files.retain(|file| !file.record.is_only_carried());
        for file in files.iter_mut().filter(|file| file.record.is_renamed() && above.contains(&file.ino)) {
            file.record.obstacle.get_or_insert(Obstacle::CarriesForeignEntry.into());
        }
        Ok(())
    }
}
