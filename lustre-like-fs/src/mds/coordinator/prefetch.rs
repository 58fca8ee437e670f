//! Predicts the files that a client will use next: those of a listing, those that follow in their directory, those with
//! the next numbers in their names, also at a stride, those further on in a tree that it walks, or the rest of a small
//! directory that it empties.

use super::grants::{GrantPlan, SMALL_DIRECTORY};
use super::walks::{LISTED_INODES_MAX, MEDIUM_DIRECTORY};
use super::{Coordinator, Requester};
use crate::host::RequestTime;
use crate::model::{DentryRecord, EntryName, Error, Inode, record};
use crate::namespace::change::ReadSet;
use crate::namespace::{Store, read_all};
use crate::rpc::{ClientId, MetadataCall, NamespaceOp, Readdir};
use dlm::Mode;
use prost::Message;
use std::collections::{BTreeSet, HashMap};
use std::ops::RangeInclusive;
use std::time::Duration;

/// How many files are prefetched for a scan: at first, and at most.
const PREFETCH: [usize; 2] = [8, 128];
/// The most for a scan that needs no data.
const WITHOUT_DATA_MAX: usize = 512;
/// How many files a scan may skip. One that skips more than the first number uses few of them, and gets fewer.
const GAP_SMALL: usize = 8;
const GAP_MAX: u64 = 64;
/// A client that removes two names of a small directory within this time is taken to empty it.
const REMOVAL_GAP_MAX: Duration = Duration::from_millis(100);
/// A client that lists this many small directories, each within the time after the last, is taken to walk a tree.
const WALK_MIN: usize = 3;
const WALK_GAP_MAX: Duration = Duration::from_secs(1);
/// In the place of a directory, the key under which a client's listings are counted.
const ANY_DIRECTORY: u64 = 0;

/// A client, a directory, and whether the client removes files there.
type DirectoryScanner = (ClientId, u64, bool);
pub type DirectoryScans = HashMap<DirectoryScanner, ScanPosition>;

#[derive(Clone)]
pub struct ScanPosition {
    /// The cookies at which the scan would continue in the directory's order; none if it keeps a stride.
    cookies: RangeInclusive<u64>,
    /// The last name that it has asked for, and how many files were prefetched then.
    name: Option<NumberedName>,
    count: usize,
    /// The distance between the numbers in its names.
    stride: usize,
    time: Duration,
    /// The scan has begun with a listing of the directory, and has not paused since.
    follows_listing: bool,
    /// A scan at a stride that other names have interrupted, as the further matches of a pattern do.
    interrupted: Option<Box<ScanPosition>>,
}

impl ScanPosition {
    fn is_in_walk(&self, now: RequestTime) -> bool {
        self.follows_listing && now.steady <= self.time + WALK_GAP_MAX
    }
}

/// A name, split at its last number. The ranks of a job that number their files in one directory have them interleaved.
#[derive(Clone)]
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

    /// How far the number is beyond that of the scan's last name; `None` if the names differ otherwise.
    fn distance(&self, scan: &ScanPosition) -> Option<usize> {
        let last =
            scan.name.as_ref().filter(|last| (&last.prefix, &last.suffix) == (&self.prefix, &self.suffix))?;
        self.number.checked_sub(last.number)?.try_into().ok()
    }

    fn follows(&self, scan: &ScanPosition) -> bool {
        self.distance(scan)
            .is_some_and(|distance| (1..=1 + scan.count + scan.count.min(GAP_SMALL)).contains(&distance))
    }

    /// Whether this is the first name at the scan's stride that was not prefetched, as for a rank that takes every
    /// hundredth file.
    fn keeps_stride(&self, scan: &ScanPosition) -> bool {
        scan.stride > 1 && self.distance(scan) == scan.stride.checked_mul(scan.count + 1)
    }
}

impl<S: Store> Coordinator<S> {
    /// The inodes of a listing, or those that follow a file if the client goes through its directory in order.
    pub(super) fn prefetch(
        &self,
        now: RequestTime,
        Requester { client, request }: Requester<'_>,
        call: &MetadataCall,
        reads: &ReadSet,
    ) -> Result<Prefetch, Error> {
        let (mut prefetch, plus) = (Prefetch::default(), request.plus);
        let removed = match call.verb() {
            Some(NamespaceOp::Unlink(place) | NamespaceOp::Rmdir(place)) => Some(place),
            Some(NamespaceOp::Lookup(place)) if request.removes => Some(place),
            _ => None,
        };
        if let Some(plan) = removed.map(|place| self.plan_emptying(now, client, place)).transpose()?.flatten()
        {
            return Ok(Prefetch { plan, ..prefetch });
        }
        let writes = removed.is_some() || (request.removes && !plus);
        let mut walks = request.walks
            && !writes
            && matches!(call.verb(), Some(NamespaceOp::Lookup(_)))
            && self.sequences.get(&(client, call.subject(), false)).is_some_and(|scan| scan.is_in_walk(now));
        let inos = match (call, call.verb()) {
            (_, Some(NamespaceOp::Readdir(readdir))) if plus => {
                self.listed_inodes(now, Requester { client, request }, readdir, &mut prefetch)?
            }
            (MetadataCall::Acquire(_), _)
            | (
                _,
                Some(
                    NamespaceOp::Lookup(_)
                    | NamespaceOp::Getattr(_)
                    | NamespaceOp::Unlink(_)
                    | NamespaceOp::Rmdir(_),
                ),
            ) => {
                // In a contended directory every lookup comes here, also those of cached files.
                let target = reads.inos.last().copied();
                let is_held = target.is_some_and(|ino| self.table.holder(ino, client).is_some());
                if is_held && !writes && matches!(call.verb(), Some(NamespaceOp::Lookup(_))) {
                    return Ok(prefetch);
                }
                let Some((place, cookie)) = self.position(target, writes || walks)? else {
                    return Ok(prefetch);
                };
                let scanner = (client, place.parent, writes);
                let (inos, position) = self.continue_scan(now, scanner, &place.name, cookie, walks)?;
                prefetch.sequences.push((scanner, position));
                let may_walk = request.only_stats && !writes && !is_held && call.verb().is_some();
                match target
                    .filter(|_| may_walk)
                    .map(|ino| self.walked_by_name(now, scanner, ino, cookie))
                    .transpose()?
                {
                    Some(Some(directory)) => {
                        walks = true;
                        self.continue_walk(Requester { client, request }, &directory)?
                    }
                    _ => inos,
                }
            }
            _ => Vec::new(),
        };
        let mut wanted = Vec::new();
        for ino in inos {
            let held = self.table.holder(ino, client).map(|held| held.mode);
            // The listing may be that of another program, so it takes no lock from other readers.
            let writes = writes
                || (request.removes
                    && self.table.other_holders(ino, client).all(|other| other.mode == Mode::EX));
            // A file's inline data may be missing although the client holds its lock.
            let is_wanted = match held {
                Some(Mode::PR) => writes || matches!(call, MetadataCall::Acquire(_)),
                Some(_) => false,
                None => true,
            };
            wanted.extend(is_wanted.then(|| self.namespace.shared_inode(ino).map(|inode| (inode, writes))));
        }
        for (inode, writes) in read_all(wanted)? {
            // A directory may be delegated to a client that is busy in it.
            let is_idle =
                |inode: &Inode| plus || walks || !inode.is_directory() || (writes && inode.entries == 0);
            if let Some(inode) = inode.filter(|inode| inode.writers == 0 && is_idle(inode)) {
                // A file without inline data gets its voucher instead, which is small.
                let with_data = !writes && (!(plus || walks) || inode.inline().length == 0);
                prefetch.with_data.extend(with_data.then_some(inode.ino));
                prefetch
                    .plan
                    .extend(self.caching_mode(now, client, &inode, writes).map(|mode| (inode.ino, mode)));
            }
        }
        Ok(prefetch)
    }

    /// The scanner's directory, if it is small, and the client has just asked for another of its files. A program
    /// that watches files while they are written is not taken to walk.
    fn walked_by_name(
        &self,
        now: RequestTime,
        scanner: DirectoryScanner,
        ino: u64,
        cookie: u64,
    ) -> Result<Option<Inode>, Error> {
        let last = self.sequences.get(&scanner).filter(|last| now.steady <= last.time + WALK_GAP_MAX);
        if last.is_none_or(|last| *last.cookies.start() == cookie + 1)
            || self.namespace.shared_inode(ino)?.is_none_or(|file| file.writers > 0)
        {
            return Ok(None);
        }
        Ok(self.namespace.inode(scanner.1)?.filter(|directory| directory.entries <= SMALL_DIRECTORY))
    }

    /// The inodes that go with a listing.
    fn listed_inodes(
        &self,
        now: RequestTime,
        requester: Requester<'_>,
        readdir: &Readdir,
        prefetch: &mut Prefetch,
    ) -> Result<Vec<u64>, Error> {
        let position = |cookies, count| ScanPosition {
            cookies,
            name: None,
            count,
            stride: 0,
            time: now.steady,
            follows_listing: true,
            interrupted: None,
        };
        let directory = self.namespace.inode(readdir.ino)?.unwrap_or_default();
        let scanner = (requester.client, ANY_DIRECTORY, false);
        let last = self.sequences.get(&scanner).filter(|last| last.is_in_walk(now));
        // The kernel starts every listing with attributes, and goes on so only if the program uses them.
        let is_trial =
            readdir.after == 0 && directory.entries > last.map_or(SMALL_DIRECTORY, |_| MEDIUM_DIRECTORY);
        if readdir.after == 0 && !is_trial {
            let count = last.map_or(1, |last| last.count + 1);
            prefetch.sequences.push((scanner, position(0..=0, count)));
            if count >= WALK_MIN && directory.entries <= SMALL_DIRECTORY {
                return self.continue_walk(requester, &directory);
            }
        }
        let limit = if is_trial { PREFETCH[0] } else { LISTED_INODES_MAX };
        let names = self.names_after(readdir.ino, readdir.after, limit)?;
        // A program that reads all names first, as du does, goes on with lookups.
        if let Some((last, _)) = names.get(limit - 1) {
            let scanner = (requester.client, readdir.ino, false);
            prefetch.sequences.push((scanner, position(last + 1..=last + GAP_MAX, limit)));
        }
        Ok(names.iter().map(|(_, name)| name.ino).collect())
    }

    /// Exclusive locks on the entries of a small directory, if the removal of `place` looks like the start of emptying
    /// it. A recursive removal begins with the first name. In any other order, the second removal tells.
    fn plan_emptying(
        &self,
        now: RequestTime,
        client: ClientId,
        place: &EntryName,
    ) -> Result<Option<GrantPlan>, Error> {
        let is_small =
            self.namespace.inode(place.parent)?.is_some_and(|inode| inode.entries <= SMALL_DIRECTORY);
        if !is_small || self.table.takes_turns(now.steady, place.parent, client) {
            return Ok(None);
        }
        let is_first =
            self.names_after(place.parent, 0, 1)?.iter().any(|(_, first)| first.name == place.name);
        let last = self.sequences.get(&(client, place.parent, true));
        if !is_first && last.is_none_or(|last| now.steady > last.time + REMOVAL_GAP_MAX) {
            return Ok(None);
        }
        let mut plan = GrantPlan::new();
        let names = self.names_after(place.parent, 0, SMALL_DIRECTORY as usize)?;
        let is_wanted = |ino: &u64| self.table.holder(*ino, client).is_none_or(|held| held.mode == Mode::PR);
        for inode in self
            .namespace
            .inodes(&Vec::from_iter(names.iter().map(|(_, name)| name.ino).filter(is_wanted)))?
        {
            // Another client may be busy in a subdirectory that has names, and that has its own first removal.
            let is_idle = inode.entries == 0 || self.table.other_holders(inode.ino, client).next().is_none();
            if inode.writers == 0 && is_idle {
                plan.extend(self.caching_mode(now, client, &inode, true).map(|mode| (inode.ino, mode)));
            }
        }
        Ok(Some(plan))
    }

    /// The files that follow this one in a scan, if it continues one.
    fn continue_scan(
        &self,
        now: RequestTime,
        scanner: DirectoryScanner,
        name: &[u8],
        cookie: u64,
        walks: bool,
    ) -> Result<(Vec<u64>, ScanPosition), Error> {
        let ((_, directory, removes), name) = (scanner, NumberedName::parse(name));
        let last = self.sequences.get(&scanner);
        let strided = last
            .and_then(|last| if last.cookies.is_empty() { Some(last) } else { last.interrupted.as_deref() });
        let last = strided.filter(|scan| name.as_ref().is_some_and(|name| name.keeps_stride(scan))).or(last);
        let (numbered, stride) = match name.as_ref().zip(last) {
            Some((name, last)) if name.follows(last) && !last.cookies.is_empty() => (Some(name), 1),
            Some((name, last)) if name.keeps_stride(last) => (Some(name), last.stride),
            other => (None, other.and_then(|(name, last)| name.distance(last)).unwrap_or(0)),
        };
        let count =
            last.filter(|last| numbered.is_some() || last.cookies.contains(&cookie)).map_or(0, |last| {
                let is_dense =
                    numbered.is_some() || cookie + GAP_MAX <= last.cookies.end() + GAP_SMALL as u64;
                let count = if is_dense { last.count * 4 } else { last.count / 4 };
                count.clamp(PREFETCH[0], if removes || walks { WITHOUT_DATA_MAX } else { PREFETCH[1] })
            });
        let next = |steps| self.link(directory, &numbered?.after(steps * stride)).transpose();
        let mut files =
            read_all((1..=count).map_while(next).map(|link| link.map(|link| (link.cookie, link.ino))))?;
        if files.is_empty() {
            files.extend(
                self.names_after(directory, cookie, count)?.iter().map(|(cookie, name)| (*cookie, name.ino)),
            );
        }
        let is_strided = numbered.is_some() && stride > 1;
        let end = files.last().map_or(cookie, |(last, _)| cookie.max(*last)) + GAP_MAX;
        let cookies = cookie + 1..=if is_strided { cookie } else { end };
        let interrupted = strided.filter(|_| !is_strided).cloned().map(Box::new);
        Ok((
            files.into_iter().map(|(_, ino)| ino).collect(),
            ScanPosition {
                cookies,
                name,
                count,
                stride,
                time: now.steady,
                follows_listing: walks,
                interrupted,
            },
        ))
    }

    pub(super) fn link(&self, directory: u64, name: &[u8]) -> Result<Option<DentryRecord>, Error> {
        let link = self.namespace.store().read(&record::name_key(directory, name))?;
        Ok(link.and_then(|link| DentryRecord::decode(&link[..]).ok()))
    }

    /// The last name of a file, and its cookie. A directory has one only for a scan `of_tree`.
    fn position(&self, ino: Option<u64>, of_tree: bool) -> Result<Option<(EntryName, u64)>, Error> {
        let inode = ino.map(|ino| self.namespace.inode(ino)).transpose()?.flatten();
        let Some(place) =
            inode.filter(|inode| of_tree || !inode.is_directory()).and_then(|inode| inode.last_name)
        else {
            return Ok(None);
        };
        Ok(self.link(place.parent, &place.name)?.map(|link| (place, link.cookie)))
    }
}

#[derive(Default)]
pub struct Prefetch {
    pub plan: GrantPlan,
    pub with_data: BTreeSet<u64>,
    pub sequences: Vec<(DirectoryScanner, ScanPosition)>,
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

    #[test]
    fn a_stride_goes_on_after_the_files_that_were_prefetched() {
        let name = NumberedName::parse(b"f.100");
        let scan = ScanPosition {
            cookies: 0..=0,
            name,
            count: 8,
            stride: 100,
            time: Duration::ZERO,
            follows_listing: false,
            interrupted: None,
        };
        let keeps = |name: &str| NumberedName::parse(name.as_bytes()).unwrap().keeps_stride(&scan);
        assert_eq!(
            ["f.1000", "f.1001", "f.200", "g.1000", "f.0"].map(keeps),
            [true, false, false, false, false]
        );
    }

    proptest::proptest! {
        #[test]
        fn a_numbered_name_round_trips(name in "[a0-9.é]{0,16}") {
            proptest::prop_assert!(NumberedName::parse(name.as_bytes()).is_none_or(|parsed| parsed.after(0) == name.as_bytes()));
        }
    }
}
