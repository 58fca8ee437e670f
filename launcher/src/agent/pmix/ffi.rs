//! The server interface of OpenPMIx 4.1 and later, loaded at run time.
//!
//! The server lives as long as the process, so the library is never unloaded.
#![allow(unsafe_code)]

use super::types::{
    Arena, Info, NOT_FOUND, OPERATION_SUCCEEDED, Opaque, Proc, RawInfo, SUCCESS, Status, strings,
};
use super::upcalls::{self, UpcallReceiver};
use crate::agent::Error;
use crate::protocol::Modex;
use std::ffi::{OsStr, c_char, c_int};
use std::net::SocketAddr;
use std::ptr::null_mut;

type FetchCallback = unsafe extern "C" fn(Status, *const u8, usize, Opaque);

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
    pub inbox: UpcallReceiver,
}

impl Library {
    pub fn start(name: &OsStr, settings: &[Info]) -> Result<Library, Error> {
        // SAFETY: the library's initialisers have no preconditions. Its plugins need its symbols to be global.
        let library =
            unsafe { libloading::os::unix::Library::open(Some(name), libc::RTLD_LAZY | libc::RTLD_GLOBAL) };
        let this = Library {
            library: Box::leak(Box::new(library.map_err(Error::NoPmix)?.into())),
            inbox: UpcallReceiver::open()?,
        };
        // SAFETY: the symbol is only looked for. Version 3 has the same soname, but lacks it.
        unsafe { this.library.get::<Opaque>("PMIx_Group_construct") }
            .map_err(|_| Error::OldPmix(name.into()))?;
        let module = Box::leak(Box::new(upcalls::module()));
        let infos = Box::leak(Box::<Arena>::default()).infos(settings);
        // SAFETY: the signature of pmix_server.h; both arguments live for ever.
        unsafe {
            call!(this.PMIx_server_init(module.as_ptr() => *const Opaque, infos => *const RawInfo, settings.len() => usize))
        };
        Ok(this)
    }

    /// Registers a world and those of its ranks that connect to this server.
    pub fn register(&self, namespace: &str, description: &[Info], ranks: &[u32]) -> Result<(), Error> {
        let mut arena = Arena::default();
        let infos = arena.infos(description);
        let (uid, gid) = (rustix::process::geteuid().as_raw(), rustix::process::getegid().as_raw());
        // SAFETY: the signatures of pmix_server.h. Without a callback the calls block, so their arguments outlive them.
        unsafe {
            call!(self.PMIx_server_register_nspace(
                Proc::new(namespace, 0).namespace.as_ptr() => *const u8, ranks.len() as c_int => c_int,
                infos => *const RawInfo, description.len() => usize, null_mut() => Opaque, null_mut() => Opaque
            ));
            for rank in ranks {
                call!(self.PMIx_server_register_client(
                    &Proc::new(namespace, *rank) => &Proc, uid => u32, gid => u32,
                    null_mut() => Opaque, null_mut() => Opaque, null_mut() => Opaque
                ));
            }
        }
        Ok(())
    }

    /// Frees what the server knows of a world.
    pub fn deregister(&self, namespace: &str) -> Result<(), Error> {
        // SAFETY: the signature of pmix_server.h. Without a callback the call blocks.
        unsafe {
            call!(self.PMIx_server_deregister_nspace(
                Proc::new(namespace, 0).namespace.as_ptr() => *const u8, null_mut() => Opaque, null_mut() => Opaque
            ) -> ())
        };
        Ok(())
    }

    /// The address that the server listens on, as it would tell this registered rank.
    pub fn address(&self, rank: &Proc) -> Result<SocketAddr, Error> {
        let mut env: *const *const c_char = std::ptr::null();
        // SAFETY: the signature of pmix_server.h. Success leaves a null-terminated array of strings in `env`.
        let env = unsafe {
            call!(self.PMIx_server_setup_fork(rank => &Proc, &raw mut env => *mut *const *const c_char));
            strings(env)
        };
        let address =
            env.iter().find_map(|pair| str::from_utf8(pair).ok()?.split_once(";tcp4://")?.1.parse().ok());
        address.ok_or(Error::Pmix("finding the server's address", NOT_FOUND))
    }

    pub fn fetch(&self, namespace: &str, request: Modex) -> Result<(), Error> {
        let proc = Proc::new(namespace, request.rank);
        let request = Box::into_raw(Box::new(request)).cast();
        // SAFETY: the call matches pmix_server.h; `proc` is copied, and the callback `fetched` frees the boxed request.
        unsafe {
            call!(self.PMIx_server_dmodex_request(&proc => &Proc, upcalls::fetched => FetchCallback, request => Opaque))
        };
        Ok(())
    }
}
