//! Decodes integers, names and modes from the front of a slice.
//!
//! Invariant: it never reads past the end, and its results are within their limits.

use super::writer::{HAS_PATH, VALID, VALUE};
use crate::error::Error;
use crate::event::{Lockspace, VALUE_BYTES};
use crate::key::{Key, PathDigest};
use crate::mode::Mode;
use crate::name::Name;
use crate::policy::{Scope, Span};
use crate::resource::ValueBlock;

/// A cursor over the undecoded bytes.
pub struct Reader<'a> {
    bytes: &'a [u8],
}

impl<'a> Reader<'a> {
    pub fn new(bytes: &'a [u8]) -> Reader<'a> {
        Reader { bytes }
    }

    pub fn is_empty(&self) -> bool {
        self.bytes.is_empty()
    }

    pub fn left(&self) -> usize {
        self.bytes.len()
    }

    fn array<const N: usize>(&mut self) -> Result<[u8; N], Error> {
        let (front, rest) = self.bytes.split_first_chunk().ok_or(Error::Wire("truncated record"))?;
        self.bytes = rest;
        Ok(*front)
    }

    pub fn u8(&mut self) -> Result<u8, Error> {
        self.array::<1>().map(|[byte]| byte)
    }

    pub fn u16(&mut self) -> Result<u16, Error> {
        self.array().map(u16::from_le_bytes)
    }

    pub fn u32(&mut self) -> Result<u32, Error> {
        self.array().map(u32::from_le_bytes)
    }

    pub fn u64(&mut self) -> Result<u64, Error> {
        self.array().map(u64::from_le_bytes)
    }

    pub fn value_bytes(&mut self) -> Result<[u8; VALUE_BYTES], Error> {
        self.array()
    }

    /// Reads a name of `length` bytes, then a path digest if the top bit of `length` is set.
    pub fn key(&mut self, lockspace: u32, length: u8) -> Result<Key, Error> {
        let (name, rest) = self
            .bytes
            .split_at_checked(usize::from(length & !HAS_PATH))
            .ok_or(Error::Wire("truncated record"))?;
        self.bytes = rest;
        let name = Name::new(name)?;
        let branch = if length & HAS_PATH == 0 { PathDigest::ROOT } else { PathDigest(self.array()?) };
        Ok(Key { lockspace: Lockspace(lockspace), name, branch })
    }

    /// Reads a key in list form, preceded by its lockspace and length.
    pub fn listed(&mut self) -> Result<Key, Error> {
        let (lockspace, length) = (self.u32()?, self.u8()?);
        self.key(lockspace, length)
    }

    pub fn mode(&mut self) -> Result<Mode, Error> {
        mode(self.u8()?)
    }

    /// Reads a scope and rejects an empty one.
    pub fn scope(&mut self) -> Result<Scope, Error> {
        let scope = match self.u8()? {
            0 => Scope::Plain,
            1 => Scope::Bits(self.u64()?),
            2 => {
                let span = Span { first: self.u64()?, last: self.u64()? };
                Scope::Extent { span, desired: Span { first: self.u64()?, last: self.u64()? } }
            }
            _ => return Err(Error::Wire("a scope of an unknown kind")),
        };
        if scope.is_sound() { Ok(scope) } else { Err(Error::Wire("empty scope")) }
    }

    /// Reads a value block if `flags` says that one is present.
    pub fn value(&mut self, flags: u8) -> Result<ValueBlock, Error> {
        if flags & VALUE == 0 {
            return Ok(ValueBlock::NEW);
        }
        Ok(ValueBlock { serial: self.u64()?, bytes: self.value_bytes()?, is_valid: flags & VALID != 0 })
    }

    /// Reads `count` entries. Preallocates only as many as the remaining bytes could hold.
    pub fn list<T>(
        &mut self,
        count: u32,
        one: impl Fn(&mut Reader<'a>) -> Result<T, Error>,
    ) -> Result<Vec<T>, Error> {
        let mut all = Vec::with_capacity((count as usize).min(self.left() / 6));
        for _ in 0..count {
            all.push(one(self)?);
        }
        Ok(all)
    }
}

/// The mode with this number.
pub fn mode(number: u8) -> Result<Mode, Error> {
    Mode::from_number(u32::from(number)).ok_or(Error::Wire("invalid lock mode"))
}
