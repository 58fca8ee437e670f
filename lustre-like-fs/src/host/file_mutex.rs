//! A fair asynchronous mutex for each inode number.

use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::{Arc, Weak};
use tokio::sync::OwnedMutexGuard;

#[derive(Default)]
pub struct FileMutex(Mutex<HashMap<u64, Weak<tokio::sync::Mutex<()>>>>);

impl FileMutex {
    pub async fn lock(&self, ino: u64) -> OwnedMutexGuard<()> {
        let mutex = {
            let mut files = self.0.lock();
            if files.len() == files.capacity() {
                files.retain(|_, mutex| mutex.strong_count() > 0);
            }
            let mutex = files.get(&ino).and_then(Weak::upgrade).unwrap_or_default();
            files.insert(ino, Arc::downgrade(&mutex));
            mutex
        };
        mutex.lock_owned().await
    }

    /// Whether the inode's mutex is held or waited for.
    pub fn is_locked(&self, ino: u64) -> bool {
        self.0.lock().get(&ino).is_some_and(|mutex| mutex.strong_count() > 0)
    }
}
