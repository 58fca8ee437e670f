//! The server interface of OpenPMIx 4.1 and later, loaded at run time.
//!
//! The library calls back on its own thread. Those calls only queue an [`Upcall`] for the agent's event loop. The server lives
//! as long as the process, so the library is never unloaded.
#![allow(unsafe_code)]

use super::types::{
    Arena, Info, NOT_FOUND, OPERATION_SUCCEEDED, Opaque, Proc, RawInfo, SUCCESS, Status, slice,
};
use crate::agent::Error;
use crate::pmi::Phase;
use crate::protocol::{Fence, Modex};
use bytes::Bytes;
use parking_lot::Mutex;
use rustix::event::{EventfdFlags, eventfd};
use std::ffi::{CStr, c_char, c_int};
use std::net::SocketAddr;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::ptr::null_mut;
use std::sync::OnceLock;

type ModexCallback =
    unsafe extern "C" fn(Status, *const u8, usize, Opaque, unsafe extern "C" fn(Opaque), Opaque);
type FetchCallback = unsafe extern "C" fn(Status, *const u8, usize, Opaque);

const RANK_WILDCARD: u32 = u32::MAX - 1;

/// What the server wants from the agent. Ranks are those of the job.
pub enum Upcall {
    Phase(u32, Phase),
    Abort(u32, u8, String),
    Fence(Fence, Completion),
    Fetch(u32, Completion),
    Fetched(Modex),
}

/// The way to answer a fence or fetch, once.
pub struct Completion(ModexCallback, Opaque);

// SAFETY: the library's callbacks may be called from any thread; they pass the work to its own.
unsafe impl Send for Completion {}

impl Completion {
    pub fn finish(self, status: Status, data: &[u8]) {
        unsafe extern "C" fn release(data: Opaque) {
            // SAFETY: the box made below, which the library releases once.
            drop(unsafe { Box::from_raw(data.cast::<Vec<u8>>()) });
        }
        let data = Box::new(data.to_vec());
        let start = if data.is_empty() { std::ptr::null() } else { data.as_ptr() };
        // SAFETY: the callback gets the argument that came with it, and the data lives until `release`.
        unsafe { (self.0)(status, start, data.len(), self.1, release, Box::into_raw(data).cast()) }
    }
}

static UPCALLS: Mutex<Vec<Upcall>> = Mutex::new(Vec::new());
static WAKER: OnceLock<OwnedFd> = OnceLock::new();

fn queue(upcall: Upcall) {
    UPCALLS.lock().push(upcall);
    if let Some(waker) = WAKER.get() {
        let _ = rustix::io::write(waker, &1u64.to_ne_bytes());
    }
}

extern "C" fn connected(proc: &Proc, _: Opaque, _: Opaque, _: Opaque) -> Status {
    queue(Upcall::Phase(proc.rank, Phase::Joined));
    OPERATION_SUCCEEDED
}

extern "C" fn finalized(proc: &Proc, _: Opaque, _: Opaque, _: Opaque) -> Status {
    queue(Upcall::Phase(proc.rank, Phase::Finalized));
    OPERATION_SUCCEEDED
}

/// Never completed: the rank waits until the job is ended.
unsafe extern "C" fn abort(
    proc: &Proc,
    _: Opaque,
    code: c_int,
    message: *const c_char,
    _: Opaque,
    _: usize,
    _: Opaque,
    _: Opaque,
) -> Status {
    // SAFETY: the library passes a string or null.
    let message = if message.is_null() { c"" } else { unsafe { CStr::from_ptr(message) } };
    let message = if message == c"N/A" { c"" } else { message };
    queue(Upcall::Abort(proc.rank, code as u8, message.to_string_lossy().into_owned()));
    SUCCESS
}

unsafe extern "C" fn fence(
    procs: *const Proc,
    count: usize,
    _: Opaque,
    _: usize,
    data: *const u8,
    length: usize,
    callback: ModexCallback,
    argument: Opaque,
) -> Status {
    // SAFETY: the library passes arrays of these lengths, valid during the call.
    let (procs, copy) = unsafe { (slice(procs, count), Bytes::copy_from_slice(slice(data, length))) };
    // SAFETY: the library has allocated the data with malloc, and leaves it to us.
    unsafe { libc::free(data.cast_mut().cast()) };
    let mut ranks: Vec<u32> = procs.iter().map(|proc| proc.rank).collect();
    ranks.sort_unstable();
    if ranks.contains(&RANK_WILDCARD) {
        ranks.clear();
    }
    queue(Upcall::Fence(Fence { pmix: true, ranks, data: copy }, Completion(callback, argument)));
    SUCCESS
}

extern "C" fn direct_modex(
    proc: &Proc,
    _: Opaque,
    _: usize,
    callback: ModexCallback,
    argument: Opaque,
) -> Status {
    // Every server has all job-level data already.
    if proc.rank >= crate::RANKS_MAX {
        return NOT_FOUND;
    }
    queue(Upcall::Fetch(proc.rank, Completion(callback, argument)));
    SUCCESS
}

unsafe extern "C" fn fetched(status: Status, data: *const u8, length: usize, request: Opaque) {
    // SAFETY: `request` is the box from `Library::fetch`, returned once; the data is valid during the call.
    let (request, data) = unsafe { (Box::from_raw(request.cast::<Modex>()), slice(data, length)) };
    queue(Upcall::Fetched(Modex { status, data: Bytes::copy_from_slice(data), ..*request }));
}

/// Calls a function of the library; the argument types are its C signature.
macro_rules! call {
    ($self:ident.$name:ident($($value:expr => $type:ty),*) -> $result:ty) => {
        $self.library.get::<unsafe extern "C" fn($($type),*) -> $result>(stringify!($name)).map_err(Error::NoPmix)?($($value),*)
    };
    ($self:ident.$name:ident($($value:expr => $type:ty),*)) => {
        match call!($self.$name($($value => $type),*) -> Status) {
            SUCCESS | OPERATION_SUCCEEDED => {}
            status => return Err(Error::Pmix(stringify!($name), status)),
        }
    };
}

/// The running server.
pub struct Library {
    library: &'static libloading::Library,
    waker: &'static OwnedFd,
}

impl Library {
    pub fn start(settings: &[Info]) -> Result<Library, Error> {
        let name = std::env::var_os("SSI_PMIX_LIBRARY").unwrap_or_else(|| "libpmix.so.2".into());
        // SAFETY: its initialisers have no preconditions. Its plugins need its symbols to be global.
        let library =
            unsafe { libloading::os::unix::Library::open(Some(&name), libc::RTLD_LAZY | libc::RTLD_GLOBAL) };
        let waker = eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?;
        let this = Library {
            library: Box::leak(Box::new(library.map_err(Error::NoPmix)?.into())),
            waker: WAKER.get_or_init(|| waker),
        };
        // SAFETY: the symbol is only looked for. Version 3 has the same soname, but lacks it.
        unsafe { this.library.get::<Opaque>("PMIx_Group_construct") }.map_err(Error::NoPmix)?;
        // `pmix_server_module_t` is a row of optional functions that grows with each version.
        let module = Box::leak(Box::new([null_mut(); 64]));
        module[..5].copy_from_slice(&[
            connected as Opaque,
            finalized as Opaque,
            abort as Opaque,
            fence as Opaque,
            direct_modex as Opaque,
        ]);
        let infos = Box::leak(Box::<Arena>::default()).infos(settings);
        // SAFETY: the signature of pmix_server.h; both arguments live for ever.
        unsafe {
            call!(this.PMIx_server_init(module.as_ptr() => *const Opaque, infos => *const RawInfo, settings.len() => usize))
        };
        Ok(this)
    }

    /// Registers the job and its local ranks. Returns the address that the server listens on.
    pub fn register(
        &self,
        namespace: &str,
        description: &[Info],
        ranks: &[u32],
    ) -> Result<SocketAddr, Error> {
        let mut arena = Arena::default();
        let infos = arena.infos(description);
        let (uid, gid) = (rustix::process::geteuid().as_raw(), rustix::process::getegid().as_raw());
        let first = Proc::new(namespace, ranks[0]);
        let mut env: *const *const c_char = std::ptr::null();
        // SAFETY: the signatures of pmix_server.h. Without a callback the calls block, so their arguments outlive them.
        // A successful setup_fork leaves a null-terminated array of strings in `env`.
        let address = unsafe {
            call!(self.PMIx_server_register_nspace(
                first.namespace.as_ptr() => *const u8, ranks.len() as c_int => c_int,
                infos => *const RawInfo, description.len() => usize, null_mut() => Opaque, null_mut() => Opaque
            ));
            for rank in ranks {
                call!(self.PMIx_server_register_client(
                    &Proc::new(namespace, *rank) => &Proc, uid => u32, gid => u32,
                    null_mut() => Opaque, null_mut() => Opaque, null_mut() => Opaque
                ));
            }
            call!(self.PMIx_server_setup_fork(&first => &Proc, &raw mut env => *mut *const *const c_char));
            let mut pairs = (0..).map(|at| *env.add(at)).take_while(|pair| !pair.is_null());
            pairs.find_map(|pair| CStr::from_ptr(pair).to_str().ok()?.split_once(";tcp4://")?.1.parse().ok())
        };
        address.ok_or(Error::Pmix("finding the server's address", NOT_FOUND))
    }

    pub fn fetch(&self, namespace: &str, request: Modex) -> Result<(), Error> {
        let proc = Proc::new(namespace, request.rank);
        let request = Box::into_raw(Box::new(request)).cast();
        // SAFETY: the signature of pmix_server.h; `proc` is copied, and `fetched` takes the box back.
        unsafe {
            call!(self.PMIx_server_dmodex_request(&proc => &Proc, fetched => FetchCallback, request => Opaque))
        };
        Ok(())
    }

    /// Readable when there are upcalls.
    pub fn fd(&self) -> BorrowedFd<'_> {
        self.waker.as_fd()
    }

    pub fn upcalls(&self) -> Vec<Upcall> {
        let _ = rustix::io::read(self.waker, &mut [0; 8]);
        std::mem::take(&mut UPCALLS.lock())
    }
}
