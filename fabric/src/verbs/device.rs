//! RDMA devices: listing them, opening one, and querying its limits.
//!
//! Owns an open device's context. Invariant: every object created on a device holds its `Arc<Device>`, so the context is closed
//! after the last of them.
#![allow(unsafe_code)]

use super::Error;
use super::ffi::{self, Context, DeviceAttr, DeviceEntry};
use super::library::VerbsFunctions;
use std::ffi::{CStr, c_int};
use std::io;
use std::os::fd::BorrowedFd;
use std::ptr::NonNull;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// An open RDMA device.
pub struct Device {
    context: NonNull<Context>,
    library: &'static VerbsFunctions,
    name: String,
    limits: DeviceLimits,
    is_gone: AtomicBool,
}

// SAFETY: the library's functions and the operations of a context may be used by any thread at any time (ibv_open_device(3));
// nothing else is reached through `context`, whose fields do not change once it is open.
unsafe impl Send for Device {}
// SAFETY: as above.
unsafe impl Sync for Device {}

/// The scope of a device's atomic operations.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AtomicScope {
    /// The device reports no atomics.
    None,
    /// Atomic against other operations through the same device.
    WithinDevice,
    /// Also atomic against the CPU's operations.
    WithProcessor,
}

/// The limits that a device reports. All numbers are maxima.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DeviceLimits {
    /// Ports, numbered from 1.
    pub ports: u8,
    /// Queue pairs.
    pub queue_pairs: u32,
    /// Requests in one queue.
    pub queue_depth: u32,
    /// Segments of one request.
    pub segments: u32,
    /// Completions in one completion queue.
    pub completions: u32,
    /// Memory regions.
    pub regions: u32,
    /// Bytes of one region.
    pub region_length: u64,
    /// Memory windows; 0 where there are none.
    pub windows: u32,
    /// Shared receive queues.
    pub shared_queues: u32,
    /// Buffers in one shared receive queue.
    pub shared_queue_depth: u32,
    /// Concurrent reads and atomics that one queue pair serves.
    pub reads_served: u8,
    /// Outstanding reads and atomics that one queue pair initiates.
    pub reads_sent: u8,
    /// The reported support for atomics; only `probe` shows whether they work.
    pub atomics: AtomicScope,
}

impl Device {
    /// The kernel names of this machine's RDMA devices, such as `mlx5_0` or `rxe0`; perhaps none.
    ///
    /// # Errors
    /// `Unavailable` if there is no library or the kernel knows nothing of RDMA.
    pub fn names() -> Result<Vec<String>, Error> {
        let list = DeviceList::read(VerbsFunctions::of_this_machine()?)?;
        Ok(list.entries().iter().map(|entry| list.name(*entry)).collect())
    }

    /// Opens a device by its kernel name.
    ///
    /// # Errors
    /// `Unavailable` if there is no such device; `Device` if it does not open (often: no right to /dev/infiniband).
    pub fn open(name: &str) -> Result<Arc<Self>, Error> {
        let library = VerbsFunctions::of_this_machine()?;
        let list = DeviceList::read(library)?;
        let found = list.entries().iter().find(|entry| list.name(**entry) == name);
        let Some(entry) = found else {
            return Err(Error::Unavailable { why: format!("there is no device {name} (see `rdma link`)") });
        };
        // SAFETY: the entry is of a list that is not freed yet.
        let context = NonNull::new(unsafe { (library.open_device)(*entry) })
            .ok_or_else(|| device_error(name, "open it", io::Error::last_os_error()))?;
        // From here on, dropping the device closes the context. The limits are filled in before it is returned.
        let mut device = Self {
            context,
            library,
            name: name.to_owned(),
            limits: DeviceLimits::NONE,
            is_gone: false.into(),
        };
        device.limits = device.read_limits()?;
        device.make_events_nonblocking()?;
        Ok(Arc::new(device))
    }

    /// The kernel's name for the device.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// The limits that the device reports.
    pub fn limits(&self) -> &DeviceLimits {
        &self.limits
    }

    pub(super) fn context(&self) -> *mut Context {
        self.context.as_ptr()
    }

    pub(super) fn library(&self) -> &'static VerbsFunctions {
        self.library
    }

    pub(super) fn ops(&self) -> &ffi::ContextOps {
        // SAFETY: the context lives as long as `self`, and its operations do not change.
        unsafe { &(*self.context.as_ptr()).ops }
    }

    /// The descriptor that is readable when an asynchronous event is pending.
    pub(super) fn event_descriptor(&self) -> BorrowedFd<'_> {
        // SAFETY: the context owns the descriptor and closes it when it is closed itself, after `self`'s last use.
        unsafe { BorrowedFd::borrow_raw((*self.context.as_ptr()).async_fd) }
    }

    /// Completion vectors: interrupts among which completion queues can be spread.
    pub fn completion_vectors(&self) -> u32 {
        // SAFETY: the context is open.
        let count = unsafe { (*self.context.as_ptr()).num_comp_vectors };
        count_of(count)
    }

    /// The error of a call on this device that has just set `errno`.
    pub(super) fn failed(&self, action: &'static str) -> Error {
        device_error(&self.name, action, io::Error::last_os_error())
    }

    /// The error for an `ibv_reg_mr` that has just failed.
    pub(super) fn registration_failed(&self) -> Error {
        let source = io::Error::last_os_error();
        match (source.raw_os_error(), rustix::process::getrlimit(rustix::process::Resource::Memlock).current)
        {
            (Some(libc::ENOMEM | libc::EPERM), Some(limit)) => {
                Error::Memlock { device: self.name.clone(), limit_kib: limit >> 10 }
            }
            _ => device_error(&self.name, "register memory", source),
        }
    }

    /// Converts the result of a function that returns 0 or an error number.
    pub(super) fn outcome(&self, status: c_int, action: &'static str) -> Result<(), Error> {
        match status {
            0 => Ok(()),
            // A few providers return -1 and set errno in place of returning the number.
            -1 => Err(self.failed(action)),
            number => Err(device_error(&self.name, action, io::Error::from_raw_os_error(number.abs()))),
        }
    }

    /// Converts the result of a destroy call. EIO from a removed device is success: the kernel has already destroyed everything.
    pub(super) fn destroyed(&self, status: c_int, action: &'static str) -> Result<(), Error> {
        match self.outcome(status, action) {
            Err(Error::Device { source, .. })
                if source.raw_os_error() == Some(libc::EIO) && self.is_gone() =>
            {
                Ok(())
            }
            outcome => outcome,
        }
    }

    /// True after a fatal event, or once reading events has failed.
    pub(crate) fn is_gone(&self) -> bool {
        self.is_gone.load(Ordering::Relaxed)
    }

    pub(super) fn set_gone(&self) {
        self.is_gone.store(true, Ordering::Relaxed);
    }

    fn make_events_nonblocking(&self) -> Result<(), Error> {
        let set = rustix::io::ioctl_fionbio(self.event_descriptor(), true);
        set.map_err(|error| device_error(&self.name, "make its events nonblocking", error.into()))
    }

    fn read_limits(&self) -> Result<DeviceLimits, Error> {
        // SAFETY: only integers, for which zero is valid.
        let mut attr: DeviceAttr = unsafe { std::mem::zeroed() };
        // SAFETY: an open context and a structure of the header's size.
        let status = unsafe { (self.library.query_device)(self.context(), &mut attr) };
        self.outcome(status, "read its limits")?;
        Ok(DeviceLimits::of(&attr))
    }
}

impl Drop for Device {
    fn drop(&mut self) {
        // SAFETY: every object created on the context held an `Arc` of `self`, so none is left.
        let status = unsafe { (self.library.close_device)(self.context.as_ptr()) };
        if let Err(error) = self.outcome(status, "close it") {
            tracing::warn!("{error}");
        }
    }
}

impl DeviceLimits {
    /// The placeholder until the device has been queried.
    const NONE: Self = Self {
        ports: 0,
        queue_pairs: 0,
        queue_depth: 0,
        segments: 0,
        completions: 0,
        regions: 0,
        region_length: 0,
        windows: 0,
        shared_queues: 0,
        shared_queue_depth: 0,
        reads_served: 0,
        reads_sent: 0,
        atomics: AtomicScope::None,
    };

    fn of(attr: &DeviceAttr) -> Self {
        Self {
            ports: attr.phys_port_cnt,
            queue_pairs: count_of(attr.max_qp),
            queue_depth: count_of(attr.max_qp_wr),
            segments: count_of(attr.max_sge),
            completions: count_of(attr.max_cqe),
            regions: count_of(attr.max_mr),
            region_length: attr.max_mr_size,
            windows: count_of(attr.max_mw),
            shared_queues: count_of(attr.max_srq),
            shared_queue_depth: count_of(attr.max_srq_wr),
            // Saturate: the queue pair attributes hold these in a byte.
            reads_served: u8::try_from(count_of(attr.max_qp_rd_atom)).unwrap_or(u8::MAX),
            reads_sent: u8::try_from(count_of(attr.max_qp_init_rd_atom)).unwrap_or(u8::MAX),
            atomics: match attr.atomic_cap {
                ffi::ATOMIC_NONE => AtomicScope::None,
                ffi::ATOMIC_GLOB => AtomicScope::WithProcessor,
                _ => AtomicScope::WithinDevice,
            },
        }
    }
}

/// The library's list of devices, freed when dropped.
struct DeviceList {
    first: NonNull<*mut DeviceEntry>,
    length: usize,
    library: &'static VerbsFunctions,
}

impl DeviceList {
    fn read(library: &'static VerbsFunctions) -> Result<Self, Error> {
        let mut length: c_int = 0;
        // SAFETY: a valid output pointer for the length.
        let first = unsafe { (library.device_list)(&mut length) };
        let Some(first) = NonNull::new(first) else {
            let why = io::Error::last_os_error();
            let why = format!("the kernel lists no RDMA devices: {why}; is its module ib_uverbs loaded?");
            return Err(Error::Unavailable { why });
        };
        Ok(Self { first, length: count_of(length) as usize, library })
    }

    fn entries(&self) -> &[*mut DeviceEntry] {
        // SAFETY: the library returned this many entries, and the list is freed with `self`.
        unsafe { std::slice::from_raw_parts(self.first.as_ptr(), self.length) }
    }

    fn name(&self, entry: *mut DeviceEntry) -> String {
        // SAFETY: an entry of this list; the library ends its name with a zero.
        let name = unsafe { CStr::from_ptr((*entry).name.as_ptr()) };
        name.to_string_lossy().into_owned()
    }
}

impl Drop for DeviceList {
    fn drop(&mut self) {
        // SAFETY: freed once; devices that were opened from it stay valid (ibv_free_device_list(3)).
        unsafe { (self.library.free_device_list)(self.first.as_ptr()) };
    }
}

fn device_error(device: &str, action: &'static str, source: io::Error) -> Error {
    Error::Device { device: device.to_owned(), action, source }
}

/// Converts a count that the library stores in an `int`.
fn count_of(number: c_int) -> u32 {
    u32::try_from(number).unwrap_or(0)
}
