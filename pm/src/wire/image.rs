//! The process image that `rfork` sends on a task's channel: a length-prefixed description, then the contents of all page runs in
//! order. The reply is an errno (4 bytes, little-endian); the copy itself sends 0 once it runs.
//!
//! Invariant: addresses are those of the sending process; the receiver trusts none before it has examined all.

#[doc(hidden)]
pub use crate::compat::wire_image::*;

/// Largest encoded description; a process has at most 65,530 mappings.
pub const DESCRIPTION_BYTES_MAX: usize = 32 << 20;

/// A part of the address space.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Mapping {
    /// The mapping's first address.
    #[prost(uint64, tag = "1")]
    pub start: u64,
    /// The mapping's length in bytes, a multiple of the page size.
    #[prost(uint64, tag = "2")]
    pub length: u64,
    /// The protection bits for mmap(2).
    #[prost(uint32, tag = "3")]
    pub protection: u32,
    /// True for the stack, which grows down.
    #[prost(bool, tag = "4")]
    pub grows: bool,
    /// The name of a kernel mapping (`[vdso]`, `[vvar]`, ...), else empty. The receiver moves its own to this address.
    #[prost(string, tag = "5")]
    pub kernel: String,
}

/// An address range whose contents are sent.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct PageRun {
    /// The first address.
    #[prost(uint64, tag = "1")]
    pub start: u64,
    /// The length in bytes.
    #[prost(uint64, tag = "2")]
    pub length: u64,
}

/// A file of the shared filesystem that is open.
#[derive(Clone, PartialEq, prost::Message)]
pub struct OpenFile {
    /// The descriptor number.
    #[prost(uint32, tag = "1")]
    pub number: u32,
    /// Flags as for open(2).
    #[prost(uint32, tag = "2")]
    pub flags: u32,
    /// The file offset.
    #[prost(uint64, tag = "3")]
    pub offset: u64,
    /// The file's path.
    #[prost(bytes = "vec", tag = "4")]
    pub path: Vec<u8>,
}

/// The description of a process image.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Image {
    /// The mappings, sorted by address and disjoint.
    #[prost(message, repeated, tag = "1")]
    pub mappings: Vec<Mapping>,
    /// The ranges whose contents follow on the channel.
    #[prost(message, repeated, tag = "2")]
    pub runs: Vec<PageRun>,
    /// The address at which the copy resumes.
    #[prost(uint64, tag = "3")]
    pub entry: u64,
    /// The first argument of the entry point.
    #[prost(uint64, tag = "4")]
    pub argument: u64,
    /// The copy's thread pointer.
    #[prost(uint64, tag = "5")]
    pub thread: u64,
    /// The vDSO's contents; the copy holds addresses into it.
    #[prost(bytes = "vec", tag = "6")]
    pub vdso: Vec<u8>,
    /// The processor's feature flags, by which libraries have selected their code.
    #[prost(string, tag = "7")]
    pub processor: String,
    /// Open files of the shared filesystem.
    #[prost(message, repeated, tag = "8")]
    pub files: Vec<OpenFile>,
    /// The path of the program, for `/proc/PID/exe`.
    #[prost(bytes = "vec", tag = "9")]
    pub program: Vec<u8>,
    /// Code, data, heap, stack, arguments, environment: the addresses of `prctl_mm_map`.
    #[prost(uint64, repeated, tag = "10")]
    pub layout: Vec<u64>,
}
