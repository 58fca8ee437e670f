//! `ssi-init`: pid 1 of the node view (the node's namespaces).
//!
//! It spawns and reaps processes, sends the node's heartbeats, and holds what must outlive a daemon: the seccomp listener, the
//! FUSE descriptors, the table of pending calls, every task's streams and terminals, and the shadows (home-node stand-ins).
//!
//! Invariants: it has one thread, and waits only in its event loop. It never accesses a path below the view's /proc or /ssi. It
//! retains output until the client acknowledges it, and reports an exit to each new daemon until told to forget it.
//!
//! ```text
//!  keeper --spawn--> [new namespaces] main: bind the socket, enter the view, install the filter, serve
//! ```

pub mod config;
mod connection;
mod credential_helper;
pub mod error;
mod freezer;
mod heartbeat;
mod kill;
mod lease;
mod migration;
mod pid_cursor;
mod placeholders;
mod poller;
mod process;
mod reply_cache;
mod requests;
mod server;
pub mod shadows;
mod streams;
mod tasks;
pub mod view;

#[doc(hidden)]
pub use crate::compat::init::*;

#[doc(hidden)]
pub use crate::pid_space::startup;
pub use config::InitConfig;
pub use error::Error;
pub(crate) use kill::check_permission;
pub(crate) use process::{Procfs, Stat};
pub use tasks::children::TASKS_MAX;

use crate::sys::pending_calls::PendingCalls;
use crate::wire::ResourceLimit;
use rustix::fs::Mode;
use rustix::net::{AddressFamily, SocketAddrUnix, SocketFlags, SocketType};
use rustix::process::Resource;
use server::{RetainedFds, Server};
use std::ffi::CString;
use std::fs;
use std::io;
use std::os::fd::AsFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::UnixListener;
use std::rc::Rc;
use view::{NodeView, ViewConfig};

/// The name that `ssi-init` is executed by.
pub const NAME: &str = "ssi-init";
/// Exit status when the view could not be made.
pub const EXIT_FAILED: i32 = 1;
/// Exit status when the event loop failed after start-up.
const EXIT_BROKEN: i32 = 2;
/// Connections that may wait to be accepted.
const DAEMONS_WAITING_MAX: i32 = 16;

/// Starts `ssi-init` as pid 1 of new namespaces and returns its pid in the caller's. It executes `config.quick`, or else
/// `config.binary`, under the name `NAME`, which must call `main`. The child outlives the caller, and is ready once
/// `config.init_socket` accepts connections. It exits with 0 after a shutdown request, or with `EXIT_FAILED` and a message on
/// stderr if it cannot start.
///
/// # Errors
/// The configuration cannot be passed, or clone3(2) failed: EPERM without CAP_SYS_ADMIN.
pub fn spawn(config: &InitConfig) -> io::Result<u32> {
    let memory = config.to_memory()?;
    let binary = config.quick.as_ref().unwrap_or(&config.binary);
    let binary = CString::new(binary.as_os_str().as_bytes())?;
    crate::sys::clone::spawn_in_namespaces(&binary, &CString::new(NAME)?, memory.as_fd())
}

/// The entry point of `ssi-init`: reads the configuration that `spawn` passed, and serves.
pub fn main() -> ! {
    let inherited =
        crate::sys::clone::inherited_config().ok_or_else(|| Error::Config("none was inherited".into()));
    match inherited.and_then(InitConfig::from_file) {
        Ok(config) => run(config),
        Err(error) => fail(&error, EXIT_FAILED),
    }
}

/// Makes the view and serves until told to end; then exits, and with it every process of the view.
/// The caller is alone in new namespaces and single-threaded.
pub fn run(config: InitConfig) -> ! {
    match start(config) {
        Ok(mut server) => {
            let result = server.serve();
            server.tear_down();
            match result {
                Ok(()) => std::process::exit(0),
                Err(error) => fail(&error, EXIT_BROKEN),
            }
        }
        Err(error) => fail(&error, EXIT_FAILED),
    }
}

fn fail(error: &Error, code: i32) -> ! {
    eprintln!("{error}");
    std::process::exit(code)
}

fn start(config: InitConfig) -> Result<Server, Error> {
    let starting = |what: &str| {
        let what = what.to_owned();
        move |source: io::Error| Error::Start { what, source }
    };
    let _ = rustix::thread::set_name(c"ssi-init");
    // Tasks join this session, each in its own group, so that no group is orphaned and SIGTSTP stops it.
    let _ = rustix::process::setsid();
    crate::sys::signal::reset_for_init();
    crate::sys::isolation::leave_starting_session().map_err(starting("drop the inheritable capabilities"))?;
    // Do this while /proc is still the host's. A failure only slows each task's start a little.
    let _ = crate::sys::memory::share_page_tables();
    crate::sys::memory::keep_for_streams();
    // Before Linux 6.4 rustix reads /proc/self/auxv the first time that it needs a clock. In the view it would wait for a daemon that waits for us.
    let _ = rustix::param::page_size();
    let signals = crate::sys::signal::listen().map_err(starting("listen for signals"))?;
    let socket = bind(&config).map_err(starting(&format!("bind {}", config.init_socket.display())))?;
    // The node's mount namespace may hide the state directory.
    let tree = crate::cgroup::CgroupTree::of(&config.state_dir);
    let mount_namespace =
        fs::File::open("/proc/self/ns/mnt").map_err(starting("open the mount namespace"))?;
    let NodeView { procfs, proc_fuse, fs_fuse } = view::enter(&ViewConfig {
        scaffold: config.state_dir.join("view"),
        hostname: config.hostname.clone(),
        node: config.node,
        admin_socket: config.admin_socket.clone(),
        binary: config.binary.clone(),
        quick: config.quick.clone(),
        commands: config.commands.clone(),
        fs_mount: config.fs_mount.clone(),
        cluster_proc: config.cluster_proc,
        setuid_stub: config.setuid_stub,
    })?;
    let limits = raise_own_limits();
    crate::sys::signal::set_realtime_priority();
    if config.cluster_proc {
        crate::sys::mount::bind_all_once_served(&crate::procfs::BOUND)
            .map_err(starting("bind parts of /proc"))?;
    }
    let pending_calls = PendingCalls::create().map_err(starting("make the in-flight ledger"))?;
    let program = crate::filter::program(config.regions, config.node);
    let listener = crate::sys::seccomp::install(&program).map_err(Error::Filter)?;
    let journal = || fuse::new_journal().map_err(starting("make the journal of a mount"));
    let (fuse_states, fuse_journals) = (Default::default(), [journal()?, journal()?]);
    let retained = RetainedFds {
        listener,
        ledger: pending_calls,
        proc_fuse,
        fs_fuse,
        fuse_states,
        fuse_journals,
        _mount_namespace: mount_namespace.into(),
    };
    let server = Server::new(config, Rc::new(Procfs::new(procfs)), retained, socket, signals, limits, tree)?;
    server.listen(DAEMONS_WAITING_MAX)?;
    Ok(server)
}

/// Binds the socket without listening, so that no daemon connects before start-up completes. An existing file is from a previous
/// incarnation: the supervisor runs one `ssi-init` at a time.
fn bind(config: &InitConfig) -> io::Result<UnixListener> {
    match fs::remove_file(&config.init_socket) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let socket = rustix::net::socket_with(AddressFamily::UNIX, SocketType::STREAM, flags, None)?;
    let address = SocketAddrUnix::new(&config.init_socket)?;
    let old = rustix::process::umask(Mode::from_raw_mode(0o177));
    let bound = rustix::net::bind(&socket, &address);
    rustix::process::umask(old);
    bound?;
    Ok(socket.into())
}

/// Each task costs descriptors here; tasks themselves keep the limit that we were given.
fn raise_own_limits() -> Vec<ResourceLimit> {
    let given = rustix::process::getrlimit(Resource::Nofile);
    let number = |limit: Option<u64>| limit.unwrap_or(u64::MAX);
    let _ = rustix::process::setrlimit(
        Resource::Nofile,
        rustix::process::Rlimit { current: given.maximum, maximum: given.maximum },
    );
    let resource = libc::RLIMIT_NOFILE;
    vec![ResourceLimit { resource, soft: number(given.current), hard: number(given.maximum) }]
}
