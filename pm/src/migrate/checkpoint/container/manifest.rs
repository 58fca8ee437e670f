//! All of a container's image but its pages. These messages are stored: their tags never change.
//!
//! The image is one file in the format of a checkpoint. The address of a page in it is a *key*: the number of a
//! *space*, and an address in that. Space 0 has the content of the stored files, and space n + 1 the memory of process
//! n. The records of [`StagedPages`] come last, and have plain addresses.

use super::super::format::Version;
use super::super::manifest::version_of;
use super::FileMark;
use crate::wire::process_image::{FileDescription, Image, Lock, MachineFeatures, Mapping, Pipe, SocketPair};
use crate::wire::ranges::Range;
use prost::{Enumeration, Message, Oneof};
use std::collections::BTreeMap;

const SPACE_SHIFT: u32 = 47;
/// Keys have 63 bits.
pub const PROCESSES_MAX: usize = (1 << (63 - SPACE_SHIFT)) - 1;

pub fn memory_key(process: usize, address: u64) -> u64 {
    (process as u64 + 1) << SPACE_SHIFT | address
}

/// The process whose memory has this key, if any, and the address in its space.
pub fn split_key(key: u64) -> (Option<usize>, u64) {
    (((key >> SPACE_SHIFT) as usize).checked_sub(1), key & ((1 << SPACE_SHIFT) - 1))
}

#[derive(Clone, PartialEq, Message)]
pub struct ContainerManifest {
    #[prost(message, required, tag = "1")]
    pub machine: MachineFeatures,
    /// Parents come before their children, and the first process of the container before all.
    #[prost(message, repeated, tag = "2")]
    pub processes: Vec<SavedProcess>,
    /// Directories come before their entries.
    #[prost(message, repeated, tag = "3")]
    pub files: Vec<StoredFile>,
    /// The open file descriptions of all processes.
    #[prost(message, repeated, tag = "4")]
    pub open: Vec<OpenFile>,
    #[prost(message, repeated, tag = "5")]
    pub pipes: Vec<Pipe>,
    #[prost(message, repeated, tag = "6")]
    pub socket_pairs: Vec<SocketPair>,
    #[prost(message, repeated, tag = "7")]
    pub endpoints: Vec<Endpoint>,
    /// The connection between the keeper, which has the first end, and the first process.
    #[prost(message, required, tag = "8")]
    pub link: SocketPair,
    #[prost(uint32, tag = "9")]
    pub last_pid: u32,
    /// The files on the cluster filesystem that are open only for appending.
    #[prost(message, repeated, tag = "10")]
    pub appended: Vec<FileMark>,
    /// Each region spans the overlapping mappings in which some processes share pages.
    #[prost(message, repeated, tag = "11")]
    pub regions: Vec<Mapping>,
}

impl ContainerManifest {
    pub fn version(&self) -> Version {
        let is_second = !self.regions.is_empty()
            || self.files.iter().any(|file| file.kind() == StoredKind::Socket)
            || self.processes.iter().any(|saved| !saved.mapped_locks.is_empty());
        let is_third =
            self.endpoints.iter().any(|end| end.ending() != Ending::Open || end.has_stopped_reading);
        let own = match () {
            () if is_third => Version::Third,
            () if is_second => Version::Second,
            () => Version::First,
        };
        self.processes.iter().flat_map(|saved| &saved.image).map(version_of).fold(own, Version::max)
    }
}

#[derive(Clone, PartialEq, Message)]
pub struct SavedProcess {
    #[prost(uint32, tag = "1")]
    pub pid: u32,
    #[prost(uint32, tag = "2")]
    pub parent: u32,
    /// Otherwise it is in its parent's group. The same holds for the session.
    #[prost(bool, tag = "3")]
    pub leads_group: bool,
    #[prost(bool, tag = "4")]
    pub leads_session: bool,
    /// The wait status of a zombie.
    #[prost(uint32, tag = "5")]
    pub status: u32,
    /// Absent for a zombie.
    #[prost(message, optional, tag = "6")]
    pub image: Option<Image>,
    /// For each description of the image, its index into [`ContainerManifest::open`].
    #[prost(uint32, repeated, tag = "7")]
    pub open: Vec<u32>,
    /// A free address for the restorer's scratch memory.
    #[prost(uint64, tag = "8")]
    pub scratch: u64,
    /// The group that it has joined, if another process of the container leads that.
    #[prost(uint32, optional, tag = "9")]
    pub joined_group: Option<u32>,
    /// The device numbers that it sees for the private directories.
    #[prost(uint64, repeated, tag = "10")]
    pub private_devices: Vec<u64>,
    /// What its parent stages before it forks this process.
    #[prost(message, repeated, tag = "11")]
    pub staged: Vec<StagedPages>,
    #[prost(message, repeated, tag = "12")]
    pub inherited: Vec<Inheritance>,
    /// The `sparse_pages` of its own records.
    #[prost(uint64, repeated, tag = "13")]
    pub sparse: Vec<u64>,
    /// The flocks that it holds through a mapping alone, by the index of the stored file.
    #[prost(btree_map = "uint32, message", tag = "14")]
    pub mapped_locks: BTreeMap<u32, Lock>,
}

/// Pages that several processes inherit.
#[derive(Clone, PartialEq, Message)]
pub struct StagedPages {
    /// An index into [`ContainerManifest::regions`].
    #[prost(uint32, tag = "1")]
    pub region: u32,
    /// The offsets of their records in the image.
    #[prost(message, required, tag = "2")]
    pub records: Range,
    /// Their `sparse_pages`.
    #[prost(uint64, repeated, tag = "3")]
    pub sparse: Vec<u64>,
}

/// The mappings that a process takes from a region. Its own records then replace some of the pages.
#[derive(Clone, PartialEq, Message)]
pub struct Inheritance {
    /// An index into [`ContainerManifest::regions`].
    #[prost(uint32, tag = "1")]
    pub region: u32,
    #[prost(message, repeated, tag = "2")]
    pub mappings: Vec<Range>,
    /// The staged pages in them that the process did not have, at its own addresses.
    #[prost(message, repeated, tag = "3")]
    pub surplus: Vec<Range>,
    /// By its start in the region, the start in the process of each mapping that mremap(2) has moved. Such a mapping may
    /// be longer there.
    #[prost(btree_map = "uint64, uint64", tag = "4")]
    pub moved: BTreeMap<u64, u64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Enumeration)]
pub enum StoredKind {
    Regular = 0,
    Directory = 1,
    Link = 2,
    Fifo = 3,
    Socket = 4,
}

/// A file that the image holds whole: an entry of a private directory, a removed file, or shared memory.
#[derive(Clone, PartialEq, Message)]
pub struct StoredFile {
    #[prost(enumeration = "StoredKind", tag = "1")]
    pub kind: i32,
    /// Its hard links. One without any and without a `number` is restored as a memfd.
    #[prost(bytes = "vec", repeated, tag = "2")]
    pub paths: Vec<Vec<u8>>,
    #[prost(uint32, tag = "3")]
    pub mode: u32,
    #[prost(uint64, tag = "4")]
    pub size: u64,
    #[prost(sint64, tag = "5")]
    pub modified_ns: i64,
    /// The key of its first page.
    #[prost(uint64, tag = "6")]
    pub base: u64,
    #[prost(uint32, tag = "7")]
    pub seals: u32,
    /// The target of a symbolic link.
    #[prost(bytes = "vec", tag = "8")]
    pub target: Vec<u8>,
    /// Its extended attributes, ACLs included.
    #[prost(message, repeated, tag = "9")]
    pub attributes: Vec<Attribute>,
    /// Its user and group, each unless it is the job's.
    #[prost(uint32, optional, tag = "10")]
    pub uid: Option<u32>,
    #[prost(uint32, optional, tag = "11")]
    pub gid: Option<u32>,
    /// Set if it was created in a private directory.
    #[prost(message, optional, tag = "12")]
    pub number: Option<PrivateInode>,
}

#[derive(Clone, Copy, PartialEq, Message)]
pub struct PrivateInode {
    /// An index into [`super::PRIVATE_DIRECTORIES`].
    #[prost(uint32, tag = "1")]
    pub directory: u32,
    #[prost(uint64, tag = "2")]
    pub inode: u64,
}

#[derive(Clone, PartialEq, Message)]
pub struct Attribute {
    #[prost(bytes = "vec", tag = "1")]
    pub name: Vec<u8>,
    #[prost(bytes = "vec", tag = "2")]
    pub value: Vec<u8>,
}

#[derive(Clone, PartialEq, Message)]
pub struct OpenFile {
    /// With an `object`, only its flags, offset and locks count.
    #[prost(message, required, tag = "1")]
    pub description: FileDescription,
    #[prost(oneof = "Object", tags = "2, 3, 4")]
    pub object: Option<Object>,
}

/// What only the processes of a container can have open.
#[derive(Clone, Copy, PartialEq, Oneof)]
pub enum Object {
    /// An index into [`ContainerManifest::files`].
    #[prost(uint32, tag = "2")]
    Stored(u32),
    /// An index into [`ContainerManifest::endpoints`].
    #[prost(uint32, tag = "3")]
    Endpoint(u32),
    /// The second end of [`ContainerManifest::link`].
    #[prost(message, tag = "4")]
    Link(()),
}

/// A TCP socket, or a Unix socket without a peer.
#[derive(Clone, PartialEq, Message)]
pub struct Endpoint {
    #[prost(uint32, tag = "1")]
    pub socket_type: u32,
    /// The address of a TCP socket; empty for a Unix socket.
    #[prost(string, tag = "2")]
    pub address: String,
    /// The abstract name of a Unix socket.
    #[prost(bytes = "vec", optional, tag = "3")]
    pub name: Option<Vec<u8>>,
    /// Set if it listens.
    #[prost(uint32, optional, tag = "4")]
    pub backlog: Option<u32>,
    /// The address of a TCP connection's other end.
    #[prost(string, tag = "5")]
    pub peer: String,
    /// How much has arrived, and was not read. The bytes themselves are in the image's first records.
    #[prost(uint32, tag = "6")]
    pub unread_bytes: u32,
    /// How much was written, and has not arrived at the peer.
    #[prost(uint32, tag = "7")]
    pub undelivered_bytes: u32,
    /// The values of `endpoints::OPTIONS`; empty where one does not apply.
    #[prost(bytes = "vec", repeated, tag = "8")]
    pub options: Vec<Vec<u8>>,
    /// What a Unix datagram socket has not read. UCX leaves its wake-up messages there.
    #[prost(message, repeated, tag = "9")]
    pub datagrams: Vec<Datagram>,
    /// The stored file to which a Unix socket is bound.
    #[prost(bytes = "vec", optional, tag = "10")]
    pub path: Option<Vec<u8>>,
    #[prost(enumeration = "Ending", tag = "11")]
    pub ending: i32,
    /// The process has called shutdown(2) with `SHUT_RD`.
    #[prost(bool, tag = "12")]
    pub has_stopped_reading: bool,
}

/// How far a TCP connection has been closed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Enumeration)]
pub enum Ending {
    Open = 0,
    /// This end writes no more. Its FIN follows the undelivered bytes.
    ShutDown = 1,
    /// Both directions have ended, so it needs no peer. It may still have unread bytes.
    Closed = 2,
    /// The same, with an error that the process has yet to get.
    Reset = 3,
}

#[derive(Clone, PartialEq, Message)]
pub struct Datagram {
    /// The abstract name of the socket that has sent it.
    #[prost(bytes = "vec", optional, tag = "1")]
    pub sender: Option<Vec<u8>>,
    #[prost(bytes = "vec", tag = "2")]
    pub content: Vec<u8>,
}

/// One end of a TCP connection of a frozen container, with its sequence numbers.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Connection {
    /// The address and port of this end.
    #[prost(string, tag = "1")]
    pub address: String,
    /// Those of the other end.
    #[prost(string, tag = "2")]
    pub peer: String,
    /// The number of the next byte that the process would write.
    #[prost(uint32, tag = "3")]
    pub written: u32,
    /// How many bytes before that one were copied from the send queue.
    #[prost(uint32, tag = "4")]
    pub retained: u32,
    /// The number of the next byte to arrive.
    #[prost(uint32, tag = "5")]
    pub received: u32,
    /// The peer has closed its direction, and all of its bytes have arrived.
    #[prost(bool, tag = "6")]
    pub has_received_end: bool,
}

impl Connection {
    /// The container that has the peer's address.
    pub fn peer_container(&self) -> Option<usize> {
        super::network::member_at(*self.peer.parse::<std::net::SocketAddrV4>().ok()?.ip())
    }

    /// The obstacle if no process has the other end.
    pub fn unpaired(&self) -> String {
        let Connection { address, peer, .. } = self;
        format!(
            "the connection from {address} to {peer} is not accepted yet, or was closed with bytes under way"
        )
    }

    /// How many of the written bytes `other`, the peer, lacks. `None` if the two ends are not of one connection.
    pub fn undelivered(&self, other: &Connection) -> Option<u32> {
        let is_mirror = (&self.address, &self.peer) == (&other.peer, &other.address);
        Some(self.written.wrapping_sub(other.received)).filter(|bytes| is_mirror && *bytes <= self.retained)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn undelivered_bytes_are_counted_across_the_wrap_and_only_within_the_copy() {
        let end = |address: &str, peer: &str, received| Connection {
            address: address.into(),
            peer: peer.into(),
            written: 5,
            retained: 10,
            received,
            has_received_end: false,
        };
        let lacks = |received| end("a", "b", 0).undelivered(&end("b", "a", received));
        assert_eq!(
            [5, 0, u32::MAX - 4, u32::MAX - 5, 6].map(lacks),
            [Some(0), Some(5), Some(10), None, None]
        );
        assert_eq!(end("a", "b", 0).undelivered(&end("b", "c", 5)), None);
    }
}
