//! The functions that the PMIx server calls, and the callbacks that answer it.
//!
//! The library calls on its own thread. These functions only copy their arguments into an [`Upcall`] for the agent's event
//! loop. For what has no function here, the library answers "not supported" at once.
#![allow(unsafe_code)]

use super::group::GroupOperation;
use super::types::{
    App, Arena, NOT_SUPPORTED, OPERATION_SUCCEEDED, Opaque, Proc, RawInfo, RawPublishedValue, SUCCESS,
    Status, find, slice, string, strings,
};
use crate::pmi::RankPhase;
use crate::protocol::{
    CollectiveKind, Fence, KeyValue, Lookup, Modex, Operation, Publish, PublishedValue, Spawn, SpawnApp,
    Unpublish,
};
use bytes::Bytes;
use parking_lot::Mutex;
use rustix::event::{EventfdFlags, eventfd};
use std::ffi::{c_char, c_int};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::ptr::null_mut;
use std::sync::OnceLock;

type ReleaseCallback = unsafe extern "C" fn(Opaque);
type StatusCallback = unsafe extern "C" fn(Status, Opaque);
type DataCallback = unsafe extern "C" fn(Status, *const u8, usize, Opaque, ReleaseCallback, Opaque);
type InfoCallback = unsafe extern "C" fn(Status, *const RawInfo, usize, Opaque, ReleaseCallback, Opaque);
type LookupCallback = unsafe extern "C" fn(Status, *const RawPublishedValue, usize, Opaque);
type SpawnCallback = unsafe extern "C" fn(Status, *const u8, Opaque);

const PERSIST_FIRST_READ: u64 = 1;
/// Pairs of a PMIx spawn attribute and the MPI_Info key that it comes from.
const HINTS: [(&str, &str); 11] = [
    ("pmix.host", "host"),
    ("pmix.addhost", "host"),
    ("pmix.hostfile", "hostfile"),
    ("pmix.addhostfile", "hostfile"),
    ("pmix.wdir", "wdir"),
    ("pmix.ppr", "ppr"),
    ("pmix.mapby", "map_by"),
    ("pmix.rankby", "rank_by"),
    ("pmix.bindto", "bind_to"),
    ("pmix.prefix", "ompi_prefix"),
    ("pmix.preloadfiles", "ompi_preload_files"),
];

/// A call from the PMIx server library to the agent. Bare rank numbers refer to the agent's world.
pub enum Upcall {
    Phase(u32, RankPhase),
    Abort(u32, u8, String),
    /// A fence and its participants, which are not yet filled into [`Fence::members`].
    Fence(Vec<Proc>, Fence, Completion),
    Fetch(Proc, Completion),
    Fetched(Modex),
    Request(u32, Operation, Completion),
}

enum Callback {
    /// The upcall has been answered by its return value.
    None,
    Status(StatusCallback),
    Data(DataCallback),
    Group(InfoCallback, GroupOperation),
    Lookup(LookupCallback),
    Spawn(SpawnCallback),
}

/// The results of an operation. Each kind of callback takes what it needs.
#[derive(Default)]
pub struct UpcallResult {
    pub status: Status,
    pub data: Bytes,
    pub context: u64,
    /// The values that a lookup has found, each with the rank that published it.
    pub entries: Vec<(Proc, PublishedValue)>,
    pub namespace: String,
}

/// The library's callback for one upcall, with its argument. It is called once.
pub struct Completion(Callback, Opaque);

// SAFETY: the library's callbacks may be called from any thread; they pass the work to its own.
unsafe impl Send for Completion {}

unsafe extern "C" fn release(arena: Opaque) {
    // SAFETY: the box from `Completion::finish`, which the library releases once.
    drop(unsafe { Box::from_raw(arena.cast::<Arena>()) });
}

impl Completion {
    pub fn fail(self, status: Status) {
        self.finish(UpcallResult { status, ..UpcallResult::default() });
    }

    pub fn finish(self, UpcallResult { status, data, context, entries, namespace }: UpcallResult) {
        let (Completion(callback, argument), mut arena) = (self, Box::<Arena>::default());
        // SAFETY: each callback gets the argument that came with it. Those without a release function copy their data; for
        // the others it lives in the arena until `release`.
        unsafe {
            match callback {
                Callback::None => {}
                Callback::Status(callback) => callback(status, argument),
                Callback::Spawn(callback) => {
                    callback(status, Proc::new(&namespace, 0).namespace.as_ptr(), argument)
                }
                Callback::Lookup(callback) => {
                    callback(status, arena.published(&entries), entries.len(), argument)
                }
                Callback::Data(callback) => {
                    let start = arena.keep(data.to_vec());
                    callback(status, start, data.len(), argument, release, Box::into_raw(arena).cast())
                }
                Callback::Group(callback, group) => {
                    let results = group.results(context, data);
                    let start = arena.infos(&results);
                    callback(status, start, results.len(), argument, release, Box::into_raw(arena).cast())
                }
            }
        }
    }
}

static UPCALLS: Mutex<Vec<Upcall>> = Mutex::new(Vec::new());
static WAKER: OnceLock<OwnedFd> = OnceLock::new();

fn queue(upcall: Upcall) -> Status {
    UPCALLS.lock().push(upcall);
    if let Some(waker) = WAKER.get() {
        let _ = rustix::io::write(waker, &1u64.to_ne_bytes());
    }
    SUCCESS
}

/// The agent's end of the upcall queue. Its descriptor is readable while upcalls are queued.
pub struct UpcallReceiver(&'static OwnedFd);

impl UpcallReceiver {
    pub fn open() -> rustix::io::Result<UpcallReceiver> {
        let waker = eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?;
        Ok(UpcallReceiver(WAKER.get_or_init(|| waker)))
    }

    pub fn fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }

    pub fn take(&self) -> Vec<Upcall> {
        let _ = rustix::io::read(self.0, &mut [0; 8]);
        std::mem::take(&mut UPCALLS.lock())
    }
}

/// `pmix_server_module_t`: a row of optional functions that grows with each version.
pub fn module() -> [Opaque; 64] {
    let mut module = [null_mut(); 64];
    module[..11].copy_from_slice(&[
        connected as Opaque,
        finalized as Opaque,
        abort as Opaque,
        fence as Opaque,
        direct_modex as Opaque,
        publish as Opaque,
        lookup as Opaque,
        unpublish as Opaque,
        spawn as Opaque,
        connect::<{ CollectiveKind::Connect as i32 }> as Opaque,
        connect::<{ CollectiveKind::Disconnect as i32 }> as Opaque,
    ]);
    module[25] = group as Opaque;
    module
}

extern "C" fn connected(proc: &Proc, _: Opaque, _: Opaque, _: Opaque) -> Status {
    queue(Upcall::Phase(proc.rank, RankPhase::Joined));
    OPERATION_SUCCEEDED
}

extern "C" fn finalized(proc: &Proc, _: Opaque, _: Opaque, _: Opaque) -> Status {
    queue(Upcall::Phase(proc.rank, RankPhase::Finalized));
    OPERATION_SUCCEEDED
}

/// The upcall for PMIx_Abort. It is never completed, so the rank waits until the job is ended.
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
    let message = Some(text(&unsafe { string(message) })).filter(|message| message != "N/A");
    queue(Upcall::Abort(proc.rank, code as u8, message.unwrap_or_default()))
}

fn text(bytes: &Bytes) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

unsafe extern "C" fn fence(
    procs: *const Proc,
    count: usize,
    _: Opaque,
    _: usize,
    data: *mut u8,
    length: usize,
    callback: DataCallback,
    argument: Opaque,
) -> Status {
    // SAFETY: the library passes arrays of these lengths, valid during the call.
    let (procs, copy) = unsafe { (slice(procs, count), Bytes::copy_from_slice(slice(data, length))) };
    // SAFETY: the library has allocated the data with malloc, and leaves it to us.
    unsafe { libc::free(data.cast()) };
    let fence = Fence { data: copy, ..Fence::default() };
    queue(Upcall::Fence(procs.into(), fence, Completion(Callback::Data(callback), argument)))
}

/// PMIx_Connect and PMIx_Disconnect are barriers. The ranks fetch each other's data when they need it.
unsafe extern "C" fn connect<const KIND: i32>(
    procs: *const Proc,
    count: usize,
    _: Opaque,
    _: usize,
    callback: StatusCallback,
    argument: Opaque,
) -> Status {
    // SAFETY: the library passes an array of this length, valid during the call.
    let procs = unsafe { slice(procs, count) };
    let fence = Fence { kind: KIND, ..Fence::default() };
    queue(Upcall::Fence(procs.into(), fence, Completion(Callback::Status(callback), argument)))
}

unsafe extern "C" fn group(
    operation: c_int,
    name: *const c_char,
    procs: *const Proc,
    count: usize,
    infos: *const RawInfo,
    info_count: usize,
    callback: InfoCallback,
    argument: Opaque,
) -> Status {
    // SAFETY: the library passes a string and arrays of these lengths, valid during the call.
    let (name, procs, infos) = unsafe { (string(name), slice(procs, count), slice(infos, info_count)) };
    // Refuse groups whose members join later or are named by only some callers: the fence would wait for them for ever.
    let is_open =
        procs.is_empty() || ["pmix.grp.add", "pmix.grp.btstrp"].iter().any(|key| find(infos, key).is_some());
    let kind = match operation {
        0 if !is_open => CollectiveKind::GroupConstruct,
        1 if !is_open => CollectiveKind::GroupDestruct,
        _ => return NOT_SUPPORTED,
    };
    let (group, data) = GroupOperation::new(procs, infos);
    let fence = Fence { kind: kind.into(), group: text(&name), data, ..Fence::default() };
    // Unless it is answered at once, OpenPMIx 5 makes this upcall twice for the end of a group that it takes for local,
    // and the second answer uses freed memory. It takes a whole world for local too, so others may await the fence.
    if kind == CollectiveKind::GroupDestruct
        && find(infos, "pmix.grp.lcl").is_some_and(|flag| !flag.is_false())
    {
        queue(Upcall::Fence(procs.into(), fence, Completion(Callback::None, null_mut())));
        return OPERATION_SUCCEEDED;
    }
    queue(Upcall::Fence(procs.into(), fence, Completion(Callback::Group(callback, group), argument)))
}

extern "C" fn direct_modex(
    proc: &Proc,
    _: Opaque,
    _: usize,
    callback: DataCallback,
    argument: Opaque,
) -> Status {
    queue(Upcall::Fetch(proc.clone(), Completion(Callback::Data(callback), argument)))
}

/// The callback of `PMIx_server_dmodex_request`.
///
/// # Safety
/// `request` is a boxed [`Modex`] that is passed once, and `data` is null or has this length.
pub unsafe extern "C" fn fetched(status: Status, data: *const u8, length: usize, request: Opaque) {
    // SAFETY: the caller guarantees that `request` is a box that is passed once, and that `data` has this length.
    let (request, data) = unsafe { (Box::from_raw(request.cast::<Modex>()), slice(data, length)) };
    queue(Upcall::Fetched(Modex { status, data: Bytes::copy_from_slice(data), ..*request }));
}

unsafe extern "C" fn publish(
    proc: &Proc,
    infos: *const RawInfo,
    count: usize,
    callback: StatusCallback,
    argument: Opaque,
) -> Status {
    // SAFETY: the library passes an array of this length, valid during the call.
    let infos = unsafe { slice(infos, count) };
    let entries = infos.iter().filter(|info| !info.key().starts_with("pmix.")).map(RawInfo::entry);
    let Some(entries) = entries.collect() else { return NOT_SUPPORTED };
    let read_once = find(infos, "pmix.persist").and_then(RawInfo::number) == Some(PERSIST_FIRST_READ);
    let operation = Operation::Publish(Publish { entries, read_once });
    queue(Upcall::Request(proc.rank, operation, Completion(Callback::Status(callback), argument)))
}

unsafe extern "C" fn lookup(
    proc: &Proc,
    keys: *const *const c_char,
    infos: *const RawInfo,
    count: usize,
    callback: LookupCallback,
    argument: Opaque,
) -> Status {
    // SAFETY: the library passes a list of strings and an array of this length, valid during the call.
    let (keys, infos) = unsafe { (strings(keys), slice(infos, count)) };
    let timeout = find(infos, "pmix.timeout").and_then(RawInfo::number);
    let operation = Operation::Lookup(Lookup {
        keys: keys.iter().map(text).collect(),
        wait: find(infos, "pmix.wait").is_some_and(|wait| !wait.is_false()),
        timeout_seconds: timeout.and_then(|seconds| seconds.try_into().ok()).unwrap_or(0),
    });
    queue(Upcall::Request(proc.rank, operation, Completion(Callback::Lookup(callback), argument)))
}

unsafe extern "C" fn unpublish(
    proc: &Proc,
    keys: *const *const c_char,
    _: Opaque,
    _: usize,
    callback: StatusCallback,
    argument: Opaque,
) -> Status {
    // SAFETY: the library passes a list of strings or null.
    let keys = unsafe { strings(keys) };
    let operation = Operation::Unpublish(Unpublish { keys: keys.iter().map(text).collect() });
    queue(Upcall::Request(proc.rank, operation, Completion(Callback::Status(callback), argument)))
}

unsafe extern "C" fn spawn(
    proc: &Proc,
    infos: *const RawInfo,
    info_count: usize,
    apps: *const App,
    count: usize,
    callback: SpawnCallback,
    argument: Opaque,
) -> Status {
    // SAFETY: the library passes arrays of these lengths, valid during the call.
    let (common, apps) = unsafe { (slice(infos, info_count), slice(apps, count)) };
    let hint = |info: &RawInfo| {
        let (_, key) = HINTS.iter().find(|(attribute, _)| *attribute == info.key())?;
        Some(KeyValue { key: (*key).into(), value: text(&info.bytes()?) })
    };
    let convert = |app: &App| {
        // SAFETY: each field is null or what `pmix_app_t` says, valid during the call.
        let (command, argv, env, cwd, own) = unsafe {
            (
                string(app.command),
                strings(app.argv),
                strings(app.env),
                string(app.cwd),
                slice(app.infos, app.info_count),
            )
        };
        let cwd = (!cwd.is_empty()).then(|| KeyValue { key: "wdir".into(), value: text(&cwd) });
        SpawnApp {
            ranks: app.ranks.try_into().unwrap_or(0),
            argv: [command].into_iter().chain(argv.into_iter().skip(1)).collect(),
            env,
            hints: cwd.into_iter().chain(common.iter().chain(own).filter_map(hint)).collect(),
        }
    };
    let operation = Operation::Spawn(Spawn { apps: apps.iter().map(convert).collect(), pairs: Vec::new() });
    queue(Upcall::Request(proc.rank, operation, Completion(Callback::Spawn(callback), argument)))
}
