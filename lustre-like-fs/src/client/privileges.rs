//! Clears a file's capabilities and set-id bits when it is written.

use super::Client;
use crate::model::{Attr, EntryName, Error};
use crate::namespace::ops::acl::CAPABILITIES;
use crate::rpc::{NamespaceOp, Setattr};
use base::limits::shrinkable;
use parking_lot::Mutex;
use rustix::io::Errno;
use std::collections::HashMap;
use std::time::Duration;

/// A node announces what it sets on a shared file. An older build does not, so writes also check after this time.
const MODE_VALID: Duration = Duration::from_secs(1);
const CHECKED_MAX: usize = 4_096;

/// The files with extended attributes that were found to have no capabilities, each with its ctime at that check.
#[derive(Default)]
pub struct FilesWithoutCapabilities(Mutex<HashMap<u64, i64>>);

impl Client {
    /// Removes the file's capabilities, and clears `bits` in its mode.
    pub(crate) async fn drop_privileges(&self, ino: u64, bits: impl Fn(&Attr) -> u32) -> Result<(), Error> {
        if self.cache().is_some_and(|cache| cache.is_serving() && cache.state().is_unprivileged(ino)) {
            return Ok(());
        }
        let mut file = self.file(ino).await?;
        if bits(&file.attr) != 0 || file.fetched.elapsed() >= shrinkable(MODE_VALID, Duration::ZERO) {
            file = Box::pin(self.fetch(ino)).await?.into();
        }
        if file.may_have_xattrs && self.checked.0.lock().get(&ino) != Some(&file.attr.ctime) {
            let place = EntryName { parent: ino, name: CAPABILITIES.into() };
            match Box::pin(self.ask(NamespaceOp::Removexattr(place))).await {
                Ok(_) | Err(Error::Errno(Errno::NODATA)) => {}
                Err(error) => return Err(error),
            }
            let mut checked = self.checked.0.lock();
            if checked.len() >= shrinkable(CHECKED_MAX, 1) {
                checked.clear();
            }
            checked.insert(ino, file.attr.ctime);
        }
        let mode = file.attr.mode & !bits(&file.attr);
        if mode != file.attr.mode {
            let set = Setattr { ino, mode: Some(mode), ..Setattr::default() };
            Box::pin(self.ask(NamespaceOp::Setattr(set))).await?;
            self.cache().inspect(|cache| _ = cache.notifier().invalidate_attributes(ino));
        }
        Ok(())
    }

    /// Drops the cached file, after a change on this node that the server's reply does not show.
    pub(crate) fn forget_file(&self, ino: u64) {
        self.files.remove(ino);
    }
}
