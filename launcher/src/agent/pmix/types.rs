//! The data types of the PMIx standard. Their layout is the same in OpenPMIx 4.1 to 6, unlike the functions that build them.
#![allow(unsafe_code)]

use crate::agent::spawn::c_string;
use crate::protocol::{Modex, PublishedValue};
use bytes::Bytes;
use std::any::Any;
use std::borrow::Cow;
use std::ffi::{CStr, c_char, c_int, c_void};

pub type Opaque = *mut c_void;
pub type Status = c_int;

pub const SUCCESS: Status = 0;
pub const FAILED: Status = -1;
pub const TIMEOUT: Status = -24;
pub const NOT_FOUND: Status = Modex::NOT_FOUND;
pub const NOT_SUPPORTED: Status = -47;
pub const DUPLICATE_KEY: Status = -53;
/// The status of an operation that finished at once, so that its callback will not be called.
pub const OPERATION_SUCCEEDED: Status = -157;
pub const RANK_WILDCARD: u32 = u32::MAX - 1;

/// `pmix_data_type_t`.
mod kind {
    pub const BOOL: u16 = 1;
    pub const STRING: u16 = 3;
    pub const SIZE: u16 = 4;
    pub const INT: u16 = 6;
    pub const UINT16: u16 = 13;
    pub const UINT32: u16 = 14;
    pub const DOUBLE: u16 = 17;
    pub const PROC: u16 = 22;
    pub const INFO: u16 = 24;
    pub const BYTE_OBJECT: u16 = 27;
    pub const PERSISTENCE: u16 = 30;
    pub const DATA_ARRAY: u16 = 39;
    pub const RANK: u16 = 40;
}

/// The flag of an array's last `pmix_info_t`.
const ARRAY_END: u32 = 2;

/// A string in a C array, cut to fit.
fn padded<const N: usize>(text: &[u8]) -> [u8; N] {
    let (mut array, length) = ([0; N], text.len().min(N - 1));
    array[..length].copy_from_slice(&text[..length]);
    array
}

fn unpadded(array: &[u8]) -> Cow<'_, str> {
    CStr::from_bytes_until_nul(array).unwrap_or_default().to_string_lossy()
}

/// `pmix_proc_t`.
#[repr(C)]
#[derive(Clone)]
pub struct Proc {
    pub namespace: [u8; 256],
    pub rank: u32,
}

impl Proc {
    pub fn new(namespace: &str, rank: u32) -> Proc {
        Proc { namespace: padded(namespace.as_bytes()), rank }
    }

    pub fn name(&self) -> Cow<'_, str> {
        unpadded(&self.namespace)
    }
}

/// `pmix_data_array_t`.
#[repr(C)]
struct DataArray {
    kind: u16,
    size: usize,
    array: *const c_void,
}

/// `pmix_byte_object_t`.
#[repr(C)]
#[derive(Clone, Copy)]
struct Blob {
    start: *mut u8,
    length: usize,
}

impl Blob {
    /// Copies `bytes` into memory from malloc, because the library takes over the blob in a group's results and frees
    /// it.
    fn copy_of(bytes: &[u8]) -> Blob {
        // SAFETY: the new memory has room for the bytes.
        unsafe {
            let start = libc::malloc(bytes.len().max(1)).cast::<u8>();
            assert!(!start.is_null(), "out of memory");
            start.copy_from_nonoverlapping(bytes.as_ptr(), bytes.len());
            Blob { start, length: bytes.len() }
        }
    }
}

/// The union in `pmix_value_t`.
#[repr(C)]
union ValueUnion {
    byte: u8,
    u16: u16,
    u32: u32,
    u64: u64,
    text: *const c_char,
    blob: Blob,
    proc: *const Proc,
    array: *const DataArray,
    whole: [u64; 3],
}

/// `pmix_value_t`. `kind` says which field of `data` is set, and what that points to lives as long as the value.
#[repr(C)]
pub struct RawValue {
    kind: u16,
    data: ValueUnion,
}

impl Drop for RawValue {
    fn drop(&mut self) {
        if self.kind == kind::BYTE_OBJECT {
            // SAFETY: only an `Arena` owns values. Its blobs are from `Blob::copy_of`, or null once the library has taken them.
            unsafe { libc::free(self.data.blob.start.cast()) };
        }
    }
}

/// `pmix_info_t`.
#[repr(C)]
pub struct RawInfo {
    key: [u8; 512],
    flags: u32,
    value: RawValue,
}

impl RawInfo {
    pub fn key(&self) -> Cow<'_, str> {
        unpadded(&self.key)
    }

    /// The value, if it is one of the types that attributes have for a number. Negative is `None`.
    pub fn number(&self) -> Option<u64> {
        let RawValue { kind, data } = &self.value;
        // SAFETY: reads the union field that `kind` names.
        unsafe {
            match *kind {
                kind::BOOL | kind::PERSISTENCE => Some(data.byte.into()),
                kind::UINT32 => Some(data.u32.into()),
                kind::INT => data.u32.cast_signed().try_into().ok(),
                _ => None,
            }
        }
    }

    pub fn is_false(&self) -> bool {
        self.value.kind == kind::BOOL && self.number() == Some(0)
    }

    /// The value, if it is a string or a byte object.
    pub fn bytes(&self) -> Option<Bytes> {
        let RawValue { kind, data } = &self.value;
        // SAFETY: reads the union field that `kind` names.
        unsafe {
            match *kind {
                kind::STRING => Some(string(data.text)),
                kind::BYTE_OBJECT => Some(Bytes::copy_from_slice(slice(data.blob.start, data.blob.length))),
                _ => None,
            }
        }
    }

    pub fn proc(&self) -> Option<&Proc> {
        if self.value.kind != kind::PROC {
            return None;
        }
        // SAFETY: reads the union field that `kind` names.
        unsafe { self.value.data.proc.as_ref() }
    }

    /// The nested attributes; empty unless the value is an array of attributes.
    pub fn list(&self) -> &[RawInfo] {
        if self.value.kind != kind::DATA_ARRAY {
            return &[];
        }
        // SAFETY: reads the union field that `kind` names, and items of the type that the array names.
        unsafe {
            self.value
                .data
                .array
                .as_ref()
                .filter(|array| array.kind == kind::INFO)
                .map_or(&[], |array| slice(array.array.cast(), array.size))
        }
    }

    /// A copy for publishing, if the value is a string, a byte object or a number.
    pub fn entry(&self) -> Option<PublishedValue> {
        let data = self.bytes().or_else(|| {
            if !(kind::BOOL..=kind::DOUBLE).contains(&self.value.kind) {
                return None;
            }
            // SAFETY: the library clears the union before it sets a field.
            let bits = unsafe { self.value.data.u64 };
            Some(Bytes::copy_from_slice(&bits.to_le_bytes()))
        })?;
        Some(PublishedValue { key: self.key().into(), kind: self.value.kind.into(), data, publisher: None })
    }
}

pub fn find<'a>(infos: &'a [RawInfo], key: &str) -> Option<&'a RawInfo> {
    infos.iter().find(|info| info.key() == key)
}

/// `pmix_pdata_t`.
#[repr(C)]
pub struct RawPublishedValue {
    publisher: Proc,
    key: [u8; 512],
    value: RawValue,
}

/// `pmix_app_t`.
#[repr(C)]
pub struct App {
    pub command: *const c_char,
    pub argv: *const *const c_char,
    pub env: *const *const c_char,
    pub cwd: *const c_char,
    pub ranks: c_int,
    pub infos: *const RawInfo,
    pub info_count: usize,
}

/// A PMIx attribute value that owns its data.
#[expect(clippy::large_enum_variant, reason = "a value lives only until it is passed to the library")]
pub enum Value {
    Flag(bool),
    Text(String),
    U16(u16),
    U32(u32),
    Rank(u32),
    Size(u64),
    Blob(Bytes),
    Procs(Vec<Proc>),
    /// A list of a rank's name and then its values.
    Entries(Proc, Vec<PublishedValue>),
    List(Vec<Info>),
}

/// A PMIx attribute: its key and its value.
pub type Info = (&'static CStr, Value);

/// Builds raw PMIx values, and owns the memory that they point to.
#[derive(Default)]
pub struct Arena(Vec<Box<dyn Any>>);

impl Arena {
    /// Takes ownership of `items` and returns a pointer to them; null if there are none.
    pub fn keep<T: 'static>(&mut self, items: Vec<T>) -> *const T {
        let start = if items.is_empty() { std::ptr::null() } else { items.as_ptr() };
        self.0.push(Box::new(items));
        start
    }

    fn value(&mut self, value: &Value) -> RawValue {
        let mut data = ValueUnion { whole: [0; 3] };
        let kind;
        match value {
            Value::Flag(flag) => (kind, data.byte) = (kind::BOOL, u8::from(*flag)),
            Value::U16(number) => (kind, data.u16) = (kind::UINT16, *number),
            Value::U32(number) => (kind, data.u32) = (kind::UINT32, *number),
            Value::Rank(rank) => (kind, data.u32) = (kind::RANK, *rank),
            Value::Text(text) => {
                (kind, data.text) = (kind::STRING, self.keep(c_string(text).into_bytes_with_nul()).cast())
            }
            Value::Size(size) => (kind, data.u64) = (kind::SIZE, *size),
            Value::Blob(bytes) => (kind, data.blob) = (kind::BYTE_OBJECT, Blob::copy_of(bytes)),
            Value::Procs(procs) => {
                let array =
                    DataArray { kind: kind::PROC, size: procs.len(), array: self.keep(procs.clone()).cast() };
                (kind, data.array) = (kind::DATA_ARRAY, self.keep(vec![array]));
            }
            Value::Entries(owner, entries) => {
                data.proc = self.keep(vec![owner.clone()]);
                let owner = RawValue { kind: kind::PROC, data };
                let mut raw = vec![RawInfo { key: padded(b"pmix.procid"), flags: 0, value: owner }];
                raw.extend(entries.iter().map(|entry| RawInfo {
                    key: padded(entry.key.as_bytes()),
                    flags: 0,
                    value: self.published_value(entry),
                }));
                let array = DataArray { kind: kind::INFO, size: raw.len(), array: self.keep(raw).cast() };
                return RawValue {
                    kind: kind::DATA_ARRAY,
                    data: ValueUnion { array: self.keep(vec![array]) },
                };
            }
            Value::List(infos) => {
                let array =
                    DataArray { kind: kind::INFO, size: infos.len(), array: self.infos(infos).cast() };
                (kind, data.array) = (kind::DATA_ARRAY, self.keep(vec![array]));
            }
        }
        RawValue { kind, data }
    }

    /// The inverse of [`RawInfo::entry`].
    fn published_value(&mut self, entry: &PublishedValue) -> RawValue {
        match entry.kind as u16 {
            kind::STRING => self.value(&Value::Text(String::from_utf8_lossy(&entry.data).into())),
            kind @ kind::BOOL..=kind::DOUBLE => {
                let bits = entry.data.first_chunk().copied().map_or(0, u64::from_le_bytes);
                RawValue { kind, data: ValueUnion { whole: [bits, 0, 0] } }
            }
            _ => self.value(&Value::Blob(entry.data.clone())),
        }
    }

    /// Builds a `pmix_pdata_t` array with one item for each entry.
    pub fn published(&mut self, entries: &[(Proc, PublishedValue)]) -> *const RawPublishedValue {
        let raw = |(publisher, entry): &(Proc, PublishedValue)| RawPublishedValue {
            publisher: publisher.clone(),
            key: padded(entry.key.as_bytes()),
            value: self.published_value(entry),
        };
        let raw = entries.iter().map(raw).collect();
        self.keep(raw)
    }

    /// Builds a `pmix_info_t` array with one item for each attribute.
    pub fn infos(&mut self, infos: &[Info]) -> *const RawInfo {
        let raw =
            |(key, value): &Info| RawInfo { key: padded(key.to_bytes()), flags: 0, value: self.value(value) };
        let mut raw: Vec<RawInfo> = infos.iter().map(raw).collect();
        raw.last_mut().into_iter().for_each(|last| last.flags = ARRAY_END);
        self.keep(raw)
    }
}

/// # Safety
/// `start` is null or points to `length` items that outlive the result.
pub unsafe fn slice<'a, T>(start: *const T, length: usize) -> &'a [T] {
    // SAFETY: the caller guarantees that a non-null `start` points to `length` items.
    if start.is_null() { &[] } else { unsafe { std::slice::from_raw_parts(start, length) } }
}

/// # Safety
/// `start` is null or a C string.
pub unsafe fn string(start: *const c_char) -> Bytes {
    if start.is_null() {
        Bytes::new()
    } else {
        // SAFETY: the caller guarantees that a non-null `start` is a C string.
        Bytes::copy_from_slice(unsafe { CStr::from_ptr(start) }.to_bytes())
    }
}

/// # Safety
/// `list` is null, or an array of C strings that ends with null.
pub unsafe fn strings(list: *const *const c_char) -> Vec<Bytes> {
    // SAFETY: the caller guarantees that a non-null `list` ends with a null pointer.
    let item = |at| unsafe { (!list.is_null() && !(*list.add(at)).is_null()).then(|| string(*list.add(at))) };
    (0..).map_while(item).collect()
}
