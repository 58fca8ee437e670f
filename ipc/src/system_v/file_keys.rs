//! Makes the ftok(3) keys of one shared file name one object, on nodes that could not choose their device number.
//!
//! A key has the low byte of that number: [`COMMON`] with the preloaded library, and the node's own without it. A *file key* has
//! the byte that ftok would give its user. If no object has a file key, it finds one whose file key differs only in that byte.

use super::kernel;
use super::namespace::{Inside, Namespace};
use super::wire::{Get, Kind};
use forwarder::NodeView;
use parking_lot::Mutex;
use pm::system_v::{PRELOAD, SHARED_DEVICE_BYTE as COMMON};
use rustix::fs::{AtFlags, CWD, StatxFlags, statx};
use rustix::io::{Errno, Result};
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::{fs, io};

const DEVICE_SHIFT: u32 = 16;

fn device_of(key: i32) -> u8 {
    (key >> DEVICE_SHIFT) as u8
}

pub fn with_device(key: i32, device: u8) -> i32 {
    key & !(0xff << DEVICE_SHIFT) | i32::from(device) << DEVICE_SHIFT
}

fn exists(_: Inside, kind: Kind, key: i32) -> bool {
    key != libc::IPC_PRIVATE
        && kernel::get(&Get { kind: kind.into(), key, ..Get::default() }) != Err(Errno::NOENT)
}

pub struct FileKeys {
    namespace: Arc<Namespace>,
    mount: PathBuf,
    own: OnceLock<u8>,
    /// Has a file for each key with either byte whose creator had the library. It lasts as long as the objects.
    markers: PathBuf,
    creating: Mutex<()>,
}

impl FileKeys {
    /// `mount` is the daemon's path to the shared filesystem.
    pub fn new(namespace: Arc<Namespace>, view: NodeView, mount: PathBuf) -> FileKeys {
        let (own, creating) = Default::default();
        FileKeys { namespace, mount, own, markers: view.path("/run/ssi/keys"), creating }
    }

    fn own(&self) -> u8 {
        let read = || statx(CWD, &self.mount, AtFlags::STATX_DONT_SYNC, StatxFlags::empty());
        let known = self
            .own
            .get()
            .or_else(|| read().ok().map(|found| self.own.get_or_init(|| found.stx_dev_minor as u8)));
        known.copied().unwrap_or(COMMON)
    }

    /// False if this node's programs have no other key for the same file. It never blocks.
    pub fn may_have_alias(&self, key: i32) -> bool {
        self.own.get().is_none_or(|own| *own != COMMON && [*own, COMMON].contains(&device_of(key)))
    }

    pub fn is_file_key(&self, thread: u32, key: i32) -> bool {
        let has_library = || {
            fs::read(format!("/proc/{thread}/maps"))
                .is_ok_and(|maps| String::from_utf8_lossy(&maps).contains(PRELOAD))
        };
        let own = self.own();
        key != libc::IPC_PRIVATE
            && device_of(key) == if self.may_have_alias(key) && has_library() { COMMON } else { own }
    }

    /// Answers with this node's object for the same file, if that has another key. Otherwise `literally` makes the call.
    pub fn get<T: From<i32>>(
        &self,
        inside: Inside,
        get: &Get,
        literally: impl FnOnce() -> Result<T>,
    ) -> Result<T> {
        if get.key == libc::IPC_PRIVATE || !get.is_file_key && !self.may_have_alias(get.key) {
            return literally();
        }
        let _creating = get.may_create().then(|| self.creating.lock());
        if exists(inside, get.kind(), get.key) {
            return literally();
        }
        match self.find_alias(inside, get) {
            Err(Errno::NOENT) => {}
            found => return found.map(T::from),
        }
        if get.may_create() {
            self.note_creator(inside, get).map_err(|_| Errno::NOMEM)?;
        }
        literally()
    }

    fn find_alias(&self, inside: Inside, get: &Get) -> Result<i32> {
        let (kind, own) = (get.kind(), self.own());
        let is_alias = |key: &i32| {
            get.is_file_key
                && exists(inside, kind, *key)
                && (device_of(*key) == own) != self.markers(kind).join(key.to_string()).exists()
        };
        let key = [own, COMMON]
            .map(|device| with_device(get.key, device))
            .into_iter()
            .find(is_alias)
            .ok_or(Errno::NOENT)?;
        if get.may_create() && get.flags & libc::IPC_EXCL != 0 {
            return Err(Errno::EXIST);
        }
        self.namespace.get(inside, &Get { key, flags: get.flags & !libc::IPC_CREAT, ..get.clone() })
    }

    /// Also removes the markers of objects that are gone.
    fn note_creator(&self, inside: Inside, get: &Get) -> io::Result<()> {
        let markers = self.markers(get.kind());
        for marker in fs::read_dir(&markers).into_iter().flatten().flatten() {
            if marker.file_name().to_string_lossy().parse().is_ok_and(|key| !exists(inside, get.kind(), key))
            {
                fs::remove_file(marker.path())?;
            }
        }
        if (device_of(get.key) == self.own()) != get.is_file_key {
            fs::create_dir_all(&markers)?;
            fs::write(markers.join(get.key.to_string()), "")?;
        }
        Ok(())
    }

    fn markers(&self, kind: Kind) -> PathBuf {
        self.markers.join(super::namespace::name(kind))
    }
}
