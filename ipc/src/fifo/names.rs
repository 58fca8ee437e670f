//! The names in the mount of other nodes' FIFOs, and how long each lasts. Pure.

use fuse::Attr;
use rustix::io::{Errno, Result};
use std::collections::HashMap;
use std::time::{Duration, Instant};

const NAMES_MAX: usize = 16_384;
/// How long a name waits to be opened.
const NAME_LIFETIME: Duration = Duration::from_secs(60);

pub struct Name<T> {
    pub target: T,
    /// The FIFO's, as last seen.
    pub attr: Attr,
    created: Instant,
    opens: usize,
    opener: Option<u32>,
}

impl<T> Name<T> {
    pub fn is_open(&self) -> bool {
        self.opens > 0
    }

    /// Once the name shows in /proc, it leads only its opener to the file. Others may lack access to the FIFO's
    /// directory.
    pub fn admits(&self, uid: u32) -> bool {
        self.opener.is_none_or(|opener| opener == uid)
    }
}

/// By node id, which is also the name. `T` is what a name leads to.
pub struct Names<T>(HashMap<u64, Name<T>>);

impl<T> Default for Names<T> {
    fn default() -> Names<T> {
        Names(HashMap::new())
    }
}

impl<T> Names<T> {
    pub fn insert(&mut self, id: u64, target: T, attr: Attr, now: Instant) -> Result<()> {
        self.0.retain(|_, name| name.is_open() || now.duration_since(name.created) < NAME_LIFETIME);
        if self.0.len() >= NAMES_MAX {
            return Err(Errno::NFILE);
        }
        self.0.insert(id, Name { target, attr, created: now, opens: 0, opener: None });
        Ok(())
    }

    pub fn get(&mut self, id: u64) -> Result<&mut Name<T>> {
        self.0.get_mut(&id).ok_or(Errno::STALE)
    }

    /// Keeps the name until [`Names::close`], because `fstat` and `/dev/stdin` reach the open file by it.
    pub fn open(&mut self, id: u64, uid: u32) -> Result<&mut Name<T>> {
        let name = self.get(id)?;
        name.opens += 1;
        name.opener.get_or_insert(uid);
        Ok(name)
    }

    /// Removes the name with its last open.
    pub fn close(&mut self, id: u64) {
        match self.0.get_mut(&id).filter(|name| name.opens > 1) {
            Some(name) => name.opens -= 1,
            None => self.remove(id),
        }
    }

    pub fn remove(&mut self, id: u64) {
        self.0.remove(&id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_lasts_while_it_is_open_and_belongs_to_its_first_opener() {
        let (mut names, now) = (Names::default(), Instant::now());
        (1..=2).for_each(|id| names.insert(id, (), Attr::default(), now).unwrap());
        assert!(names.get(1).unwrap().admits(8) && names.open(1, 7).is_ok());
        assert!(!names.open(1, 0).unwrap().admits(8) && names.get(1).unwrap().admits(7));
        names.insert(3, (), Attr::default(), now + NAME_LIFETIME).unwrap();
        names.close(1);
        assert!(names.get(1).is_ok() && names.get(2).is_err());
        names.close(1);
        assert!(names.get(1).is_err());
    }
}
