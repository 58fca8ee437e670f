//! What a job's rename or removal of a directory needs, besides the directory's own undo record.

use crate::model::{DIRECTORY, Error, KIND_MASK};
use crate::mount::{ReplyResult, RequestTask};
use crate::rpc::EXCHANGE;
use fuse::Operation;
use std::ffi::OsStr;

impl RequestTask {
    /// Executes any change of the task's job.
    pub(super) async fn change_for_job(&self, operation: Operation) -> ReplyResult {
        let (parent, mut removed) = (self.header.nodeid, None);
        match &operation {
            Operation::RmDir { name } => removed = self.directory_at(parent, name).await?,
            Operation::Rename { name, new_parent, new_name, flags } => {
                let source = self.directory_at(parent, name).await?;
                if source.is_some() || *flags == EXCHANGE {
                    removed = self.directory_at(*new_parent, new_name).await?;
                }
                for moved in source.into_iter().chain(removed.take_if(|_| *flags == EXCHANGE)) {
                    Box::pin(self.client().mark_carried(moved)).await?;
                }
            }
            _ => {}
        }
        let answer = self.start(operation).await?;
        self.client().cache().zip(removed).inspect(|(cache, ino)| cache.state().raise_generation(*ino));
        Ok(answer)
    }

    async fn directory_at(&self, parent: u64, name: &OsStr) -> Result<Option<u64>, Error> {
        if crate::model::is_in_snapshot(parent) {
            return Ok(None);
        }
        let found = Box::pin(self.client().find(parent, name.as_encoded_bytes())).await?;
        Ok(found.filter(|attr| attr.mode & KIND_MASK == DIRECTORY).map(|attr| attr.ino))
    }
}
