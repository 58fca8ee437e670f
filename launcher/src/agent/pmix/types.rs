//! The data types of the PMIx standard. Their layout is the same in OpenPMIx 4.1 to 6, unlike the functions that build them.
#![allow(unsafe_code)]

use crate::agent::spawn::c_string;
use std::any::Any;
use std::ffi::{CStr, c_char, c_int, c_void};

pub type Opaque = *mut c_void;
pub type Status = c_int;

pub const SUCCESS: Status = 0;
pub const NOT_FOUND: Status = -46;
/// Done at once: the callback will not be called.
pub const OPERATION_SUCCEEDED: Status = -157;

/// `pmix_data_type_t`.
mod kind {
    pub const BOOL: u16 = 1;
    pub const STRING: u16 = 3;
    pub const UINT16: u16 = 13;
    pub const UINT32: u16 = 14;
    pub const INFO: u16 = 24;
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
}

/// `pmix_data_array_t`.
#[repr(C)]
struct DataArray {
    kind: u16,
    size: usize,
    array: *const c_void,
}

/// The union in `pmix_value_t`.
#[repr(C)]
union Data {
    byte: u8,
    u16: u16,
    u32: u32,
    text: *const c_char,
    array: *const DataArray,
    whole: [u64; 3],
}

/// `pmix_value_t`. `kind` says which field of `data` is set, and what that points to lives as long as the value.
#[repr(C)]
pub struct RawValue {
    kind: u16,
    data: Data,
}

/// `pmix_info_t`.
#[repr(C)]
pub struct RawInfo {
    key: [u8; 512],
    flags: u32,
    value: RawValue,
}

pub enum Value {
    Flag(bool),
    Text(String),
    U16(u16),
    U32(u32),
    Rank(u32),
    List(Vec<Info>),
}

pub type Info = (&'static CStr, Value);

/// Owns what the raw values that it has made point to.
#[derive(Default)]
pub struct Arena(Vec<Box<dyn Any>>);

impl Arena {
    fn keep<T: 'static>(&mut self, items: Vec<T>) -> *const T {
        let start = items.as_ptr();
        self.0.push(Box::new(items));
        start
    }

    fn value(&mut self, value: &Value) -> RawValue {
        let mut data = Data { whole: [0; 3] };
        let kind;
        match value {
            Value::Flag(flag) => (kind, data.byte) = (kind::BOOL, u8::from(*flag)),
            Value::U16(number) => (kind, data.u16) = (kind::UINT16, *number),
            Value::U32(number) => (kind, data.u32) = (kind::UINT32, *number),
            Value::Rank(rank) => (kind, data.u32) = (kind::RANK, *rank),
            Value::Text(text) => {
                (kind, data.text) = (kind::STRING, self.keep(c_string(text).into_bytes_with_nul()).cast())
            }
            Value::List(infos) => {
                let array =
                    DataArray { kind: kind::INFO, size: infos.len(), array: self.infos(infos).cast() };
                (kind, data.array) = (kind::DATA_ARRAY, self.keep(vec![array]));
            }
        }
        RawValue { kind, data }
    }

    /// An array of as many `pmix_info_t`.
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
    // SAFETY: the caller's promise.
    if start.is_null() { &[] } else { unsafe { std::slice::from_raw_parts(start, length) } }
}
