//! The key file: the cluster key and, during a key rotation, the next or the former key.
//!
//! ```text
//!  64 hexadecimal digits              the key that this node authenticates with
//!  next 64 hexadecimal digits         also accepted, and about to become current
//!  former 64 hexadecimal digits       still accepted
//! ```
//!
//! Invariant: the file is replaced atomically, so a daemon that starts during a rotation finds a complete step.

use super::StateDir;
use crate::error::{Error, RekeyError};
use fabric::{ClusterKey, Keys};
use std::path::Path;

/// The contents of a key file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyRing {
    /// The key that this node authenticates with.
    pub current: ClusterKey,
    /// The key that the cluster is about to have.
    pub next: Option<ClusterKey>,
    /// The cluster's previous key.
    pub former: Option<ClusterKey>,
}

/// A step of a key rotation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RekeyStep {
    /// The node accepts the new key from peers.
    Take,
    /// The node authenticates with the new key, and still accepts the former one.
    Prove,
    /// The node has only the new key.
    Finish,
}

impl KeyRing {
    /// A ring with a single key.
    pub fn one(current: ClusterKey) -> KeyRing {
        KeyRing { current, next: None, former: None }
    }

    /// All keys, in the fabric's form.
    pub fn keys(&self) -> Keys {
        let also = self.next.iter().chain(&self.former).cloned().collect();
        Keys { also, ..Keys::one(self.current.clone()) }
    }

    /// The new key of the rotation in progress, if any.
    pub fn target(&self) -> Option<&ClusterKey> {
        self.next.as_ref().or(self.former.as_ref().map(|_| &self.current))
    }

    /// The ring after this step towards `key`. Repeating a completed step changes nothing.
    ///
    /// # Errors
    /// Another rotation is in progress.
    pub fn after(&self, step: RekeyStep, key: &ClusterKey) -> Result<KeyRing, Error> {
        if self.target().is_some_and(|target| target != key) {
            return Err(RekeyError::InProgress.into());
        }
        let there = self.current == *key;
        Ok(match step {
            RekeyStep::Take if there => self.clone(),
            RekeyStep::Take => KeyRing { next: Some(key.clone()), ..KeyRing::one(self.current.clone()) },
            RekeyStep::Prove if there => self.clone(),
            RekeyStep::Prove => KeyRing { former: Some(self.current.clone()), ..KeyRing::one(key.clone()) },
            RekeyStep::Finish => KeyRing::one(key.clone()),
        })
    }

    /// Parses a key file.
    ///
    /// # Errors
    /// The text is malformed. The error never quotes it.
    pub fn parse(text: &str) -> Result<KeyRing, String> {
        let mut lines = text.trim().lines();
        let key = |text: &str| ClusterKey::parse(text).map_err(|error| error.to_string());
        let mut ring = KeyRing::one(key(lines.next().unwrap_or_default())?);
        for line in lines.filter(|line| !line.trim().is_empty()) {
            match line.split_once(' ') {
                Some(("next", text)) if ring.next.is_none() => ring.next = Some(key(text)?),
                Some(("former", text)) if ring.former.is_none() => ring.former = Some(key(text)?),
                _ => return Err("invalid line: expected a key, `next KEY` or `former KEY`".into()),
            }
        }
        Ok(ring)
    }

    fn text(&self) -> String {
        let mut text = format!("{}\n", self.current.to_hex());
        for (name, key) in [("next", &self.next), ("former", &self.former)] {
            if let Some(key) = key {
                text.push_str(&format!("{name} {}\n", key.to_hex()));
            }
        }
        text
    }

    /// Reads a key file.
    ///
    /// # Errors
    /// [`Error::File`], or [`Error::Config`] if it holds no key.
    pub fn read(path: &Path) -> Result<KeyRing, Error> {
        let text = super::read_text(path)?;
        KeyRing::parse(&text).map_err(|error| Error::Config(format!("{}: {error}", path.display())))
    }

    /// Replaces the key file atomically, with mode 0600.
    ///
    /// # Errors
    /// [`Error::File`]; the file is unchanged.
    pub fn store(&self, state: &StateDir) -> Result<(), Error> {
        crate::durable::write(&state.key_file(), self.text().as_bytes(), 0o600)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(byte: u8) -> ClusterKey {
        ClusterKey::from_bytes([byte; 32])
    }

    #[test]
    fn the_steps_of_a_change_lead_from_one_key_to_the_other_and_may_be_repeated() {
        let old = KeyRing::one(key(1));
        let mut ring = old.clone();
        for step in [RekeyStep::Take, RekeyStep::Prove] {
            ring = ring.after(step, &key(2)).unwrap();
            assert_eq!(ring.target(), Some(&key(2)));
            assert_eq!(ring.after(step, &key(2)).unwrap(), ring);
            assert!(ring.keys().also.len() == 1 && ring.after(RekeyStep::Take, &key(3)).is_err());
        }
        assert_eq!(ring.after(RekeyStep::Take, &key(2)).unwrap(), ring, "no step back");
        ring = ring.after(RekeyStep::Finish, &key(2)).unwrap();
        assert_eq!((&ring, ring.target()), (&KeyRing::one(key(2)), None));
        assert_eq!(ring.after(RekeyStep::Finish, &key(2)).unwrap(), ring);
    }

    #[test]
    fn a_key_file_is_replaced_whole_and_read_as_it_was_written() {
        use std::os::unix::fs::PermissionsExt;
        let dir = tempfile::tempdir().unwrap();
        let state = StateDir(dir.path().into());
        std::fs::write(state.key_file(), format!("{}\n", key(1).to_hex())).unwrap();
        let ring = KeyRing::read(&state.key_file()).unwrap().after(RekeyStep::Prove, &key(2)).unwrap();
        ring.store(&state).unwrap();
        assert_eq!(KeyRing::read(&state.key_file()).unwrap(), ring);
        assert_eq!(std::fs::metadata(state.key_file()).unwrap().permissions().mode() & 0o777, 0o600);
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 1);
    }

    proptest::proptest! {
        #[test]
        fn any_text_is_a_key_file_or_none(text in "(next |former )?[0-9a-f]{60,66}(\n(next |former |x)[0-9a-f]{64}){0,3}|.*") {
            if let Ok(ring) = KeyRing::parse(&text) {
                proptest::prop_assert_eq!(KeyRing::parse(&ring.text()), Ok(ring));
            }
        }
    }
}
