//! Predicts the files that a client will use next: those of a listing, those that follow in their directory, or those with the
//! next numbers in their names.

use super::grants::{GrantPlan, SMALL_DIRECTORY};
use super::{Coordinator, RequestTime};
use crate::error::Error;
use crate::mds::change::ReadSet;
use crate::mds::record::{self, DentryRecord};
use crate::mds::store::Store;
use crate::rpc::{ClientId, MetadataCall};
use crate::wire::{EntryName, NamespaceOp};
use dlm::Mode;
use prost::Message;
use std::collections::HashMap;
use std::ops::RangeInclusive;

/// How many files are prefetched for a scan: at first, and at most.
const PREFETCH: [usize; 2] = [8, 128];
/// Each batch of a scan that removes files costs a commit.
const REMOVALS_MAX: usize = 512;
/// How many files a scan may skip. One that skips more than the first number uses few of them, and gets fewer.
const GAP_SMALL: usize = 8;
const GAP_MAX: u64 = 64;
/// Inodes that go with a listing.
const LISTED_INODES_MAX: usize = 256;

/// A client, a directory, and whether the client removes files there.
type DirectoryScanner = (ClientId, u64, bool);
pub type DirectoryScans = HashMap<DirectoryScanner, ScanPosition>;

pub struct ScanPosition {
    /// The cookies at which the scan would continue in the directory's order.
    cookies: RangeInclusive<u64>,
    /// The last name that it has asked for, and how many files were prefetched then.
    name: Option<NumberedName>,
    count: usize,
}

/// A name, split at its last number. The ranks of a job that number their files in one directory have them interleaved.
struct NumberedName {
    prefix: Vec<u8>,
    number: u64,
    width: usize,
    suffix: Vec<u8>,
}

impl NumberedName {
    fn parse(name: &[u8]) -> Option<NumberedName> {
        let (front, suffix) = name.split_at(name.iter().rposition(u8::is_ascii_digit)? + 1);
        let width = front.iter().rev().take_while(|byte| byte.is_ascii_digit()).count();
        let (prefix, digits) = front.split_at(front.len() - width);
        let number = str::from_utf8(digits).ok()?.parse::<u32>().ok()?.into();
        Some(NumberedName { prefix: prefix.into(), number, width, suffix: suffix.into() })
    }

    fn after(&self, steps: usize) -> Vec<u8> {
        let digits = format!("{:01$}", self.number + steps as u64, self.width);
        [&self.prefix, digits.as_bytes(), &self.suffix].concat()
    }

    fn follows(&self, scan: &ScanPosition) -> bool {
        scan.name.as_ref().is_some_and(|last| {
            (&last.prefix, &last.suffix) == (&self.prefix, &self.suffix)
                && (last.number + 1..=last.number + 1 + (scan.count + scan.count.min(GAP_SMALL)) as u64)
                    .contains(&self.number)
        })
    }
}

impl<S: Store> Coordinator<S> {
    /// The inodes of a listing, or those that follow a file if the client goes through its directory in order.
    pub(super) fn prefetch(
        &self,
        now: RequestTime,
        client: ClientId,
        plus: bool,
        call: &MetadataCall,
        reads: &ReadSet,
    ) -> Result<Prefetch, Error> {
        let mut prefetch = Prefetch::default();
        let writes = matches!(call.verb(), Some(NamespaceOp::Unlink(_)));
        let inos = match (call, call.verb()) {
            (_, Some(NamespaceOp::Readdir(readdir))) if plus => {
                // The kernel starts every listing with attributes, and goes on so only if the program uses them.
                let is_trial = readdir.after == 0
                    && self
                        .namespace
                        .inode(readdir.ino)?
                        .is_some_and(|inode| inode.entries > SMALL_DIRECTORY);
                let limit = if is_trial { PREFETCH[0] } else { LISTED_INODES_MAX };
                self.names_after(readdir.ino, readdir.after, limit)?
                    .iter()
                    .map(|(_, name)| name.ino)
                    .collect()
            }
            (MetadataCall::Acquire(_), _)
            | (_, Some(NamespaceOp::Lookup(_) | NamespaceOp::Getattr(_) | NamespaceOp::Unlink(_))) => {
                // In a contended directory every lookup comes here, also those of cached files.
                let target = reads.inos.last().copied();
                let is_held = target.is_some_and(|ino| self.table.holder(ino, client).is_some());
                if is_held && matches!(call.verb(), Some(NamespaceOp::Lookup(_))) {
                    return Ok(prefetch);
                }
                let Some((place, cookie)) = self.position(target)? else {
                    return Ok(prefetch);
                };
                let scanner = (client, place.parent, writes);
                let (inos, position) = self.continue_scan(scanner, &place.name, cookie)?;
                prefetch.sequence = Some((scanner, position));
                prefetch.with_data = !writes;
                inos
            }
            _ => Vec::new(),
        };
        for ino in inos {
            let held = self.table.holder(ino, client).map(|held| held.mode);
            // A file's inline data may be missing although the client holds its lock.
            let is_wanted = match held {
                Some(Mode::PR) => writes || matches!(call, MetadataCall::Acquire(_)),
                Some(_) => false,
                None => true,
            };
            let inode = if is_wanted { self.namespace.inode(ino)? } else { None };
            // A directory may be delegated to a client that is busy in it.
            if let Some(inode) = inode.filter(|inode| inode.writers == 0 && (plus || !inode.is_directory())) {
                prefetch.plan.extend(self.caching_mode(now, client, &inode, writes).map(|mode| (ino, mode)));
            }
        }
        Ok(prefetch)
    }

    /// The files that follow this one in a scan, if it continues one.
    fn continue_scan(
        &self,
        scanner: DirectoryScanner,
        name: &[u8],
        cookie: u64,
    ) -> Result<(Vec<u64>, ScanPosition), Error> {
        let ((_, directory, removes), name) = (scanner, NumberedName::parse(name));
        let last = self.sequences.get(&scanner);
        let numbered = name.as_ref().filter(|name| last.is_some_and(|last| name.follows(last)));
        let count =
            last.filter(|last| numbered.is_some() || last.cookies.contains(&cookie)).map_or(0, |last| {
                let is_dense =
                    numbered.is_some() || cookie + GAP_MAX <= last.cookies.end() + GAP_SMALL as u64;
                let count = if is_dense { last.count * 4 } else { last.count / 4 };
                count.clamp(PREFETCH[0], if removes { REMOVALS_MAX } else { PREFETCH[1] })
            });
        let next = |steps| self.link(directory, &numbered?.after(steps)).transpose();
        let mut files: Vec<(u64, u64)> = (1..=count)
            .map_while(next)
            .map(|link| link.map(|link| (link.cookie, link.ino)))
            .collect::<Result<_, _>>()?;
        if files.is_empty() {
            files.extend(
                self.names_after(directory, cookie, count)?.iter().map(|(cookie, name)| (*cookie, name.ino)),
            );
        }
        let cookies = cookie + 1..=files.last().map_or(cookie, |(last, _)| cookie.max(*last)) + GAP_MAX;
        Ok((files.into_iter().map(|(_, ino)| ino).collect(), ScanPosition { cookies, name, count }))
    }

    fn link(&self, directory: u64, name: &[u8]) -> Result<Option<DentryRecord>, Error> {
        let link = self.namespace.store().read(&record::name_key(directory, name))?;
        Ok(link.and_then(|link| DentryRecord::decode(&link[..]).ok()))
    }

    /// The last name of a file, and its cookie.
    fn position(&self, ino: Option<u64>) -> Result<Option<(EntryName, u64)>, Error> {
        let inode = ino.map(|ino| self.namespace.inode(ino)).transpose()?.flatten();
        let Some(place) = inode.filter(|inode| !inode.is_directory()).and_then(|inode| inode.last_name)
        else {
            return Ok(None);
        };
        Ok(self.link(place.parent, &place.name)?.map(|link| (place, link.cookie)))
    }
}

#[derive(Default)]
pub struct Prefetch {
    pub plan: GrantPlan,
    pub with_data: bool,
    pub sequence: Option<(DirectoryScanner, ScanPosition)>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_next_name_keeps_its_padding_and_its_ends() {
        let next = |name: &str| NumberedName::parse(name.as_bytes()).map(|name| name.after(1));
        for (name, expected) in [("9", "10"), ("f.3.0099.dat", "f.3.0100.dat"), ("4294967295", "4294967296")]
        {
            assert_eq!(next(name), Some(expected.into()));
        }
        assert_eq!([next("none"), next("99999999999")], [None, None]);
    }

    proptest::proptest! {
        #[test]
        fn a_numbered_name_round_trips(name in "[a0-9.é]{0,16}") {
            proptest::prop_assert!(NumberedName::parse(name.as_bytes()).is_none_or(|parsed| parsed.after(0) == name.as_bytes()));
        }
    }
}
