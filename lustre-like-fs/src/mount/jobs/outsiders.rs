//! Recognises the threads that run in no container, which saves their changes a long path walk in procfs.
//!
//! A thread never leaves its pid namespace, and its directory in procfs fails once it has ended, even if another thread
//! gets its id.

use parking_lot::RwLock;
use rustix::fd::OwnedFd;
use rustix::fs::{Access, AtFlags, Mode, OFlags, accessat, open, statat};
use std::collections::BTreeMap;
use std::path::Path;

const DESCRIPTORS_MAX: usize = 256;

#[derive(Default)]
pub struct Outsiders(RwLock<BTreeMap<u32, OwnedFd>>);

impl Outsiders {
    pub fn contains(&self, thread: u32) -> bool {
        self.0
            .read()
            .get(&thread)
            .is_some_and(|own| accessat(own, ".", Access::EXISTS, AtFlags::empty()).is_ok())
    }

    /// Remembers a thread if it is in the pid namespace `outside`.
    pub fn add(&self, procfs: &Path, thread: u32, outside: Option<u64>) {
        if let Ok(own) = open(procfs.join(thread.to_string()), OFlags::PATH | OFlags::CLOEXEC, Mode::empty())
            && statat(&own, "ns/pid", AtFlags::empty()).is_ok_and(|found| Some(found.st_ino) == outside)
        {
            let mut known = self.0.write();
            if known.len() == DESCRIPTORS_MAX {
                known.clear();
            }
            known.insert(thread, own);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::process::{Command, Stdio};

    #[test]
    fn a_thread_is_known_only_in_its_namespace_and_until_its_end() {
        let (outsiders, procfs) = (Outsiders::default(), Path::new("/proc"));
        let mut child = Command::new("cat").stdin(Stdio::piped()).spawn().unwrap();
        outsiders.add(procfs, child.id(), Some(1));
        assert!(!outsiders.contains(child.id()));
        outsiders.add(procfs, child.id(), super::super::namespace_of(procfs, child.id()));
        assert!(outsiders.contains(child.id()));
        child.wait().unwrap();
        assert!(!outsiders.contains(child.id()));
    }
}
