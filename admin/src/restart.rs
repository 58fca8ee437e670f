//! Tells a client whether an absent daemon will come back.
//!
//! For as long as the supervisor expects to restart a daemon, it holds the lock of a file beside that daemon's socket.

use rustix::fs::{FlockOperation, flock};
use rustix::io::Errno;
use std::fs::{self, File, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

/// A wait of this length is reported.
const LONG_WAIT: Duration = Duration::from_secs(5);

static COMMAND_WAITS: AtomicBool = AtomicBool::new(false);

/// Lets this process's connections wait for as long as a restart takes, and report a long wait on standard error.
pub fn wait_in_this_process() {
    COMMAND_WAITS.store(true, Relaxed);
}

pub(crate) fn does_process_wait() -> bool {
    COMMAND_WAITS.load(Relaxed)
}

/// Returns when the daemon of `socket` is not being restarted, for a command whose client would not wait by itself.
pub fn wait_for(socket: &Path) {
    if Outlook::of(socket) == Outlook::Restarting {
        let _ = crate::client::dial(socket);
    }
}

fn lock_path(socket: &Path) -> PathBuf {
    let target = fs::read_link(socket).map_or_else(|_| socket.into(), |link| socket.with_file_name(link));
    target.with_extension("supervised")
}

/// The supervisor's lock for one daemon.
#[derive(Debug)]
pub struct Supervision {
    _lock: File,
}

impl Supervision {
    /// Makes clients wait for the daemon of `socket`.
    ///
    /// # Errors
    /// The file cannot be created.
    pub fn announce(socket: &Path) -> io::Result<Supervision> {
        // Any user could hold a lock on the old file, so a new one is locked before it becomes readable.
        Supervision::withdraw(socket);
        let temporary = socket.with_extension("supervised.new");
        let lock = File::options().create(true).append(true).mode(0o600).open(&temporary)?;
        flock(&lock, FlockOperation::NonBlockingLockExclusive)?;
        lock.set_permissions(Permissions::from_mode(0o644))?;
        fs::rename(temporary, lock_path(socket))?;
        Ok(Supervision { _lock: lock })
    }

    /// Makes the outlook [`Outlook::Unknown`].
    pub fn withdraw(socket: &Path) {
        let _ = fs::remove_file(lock_path(socket));
    }
}

/// What becomes of a daemon that does not listen.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outlook {
    /// Its supervisor starts it.
    Restarting,
    /// It has no supervisor.
    Stopped,
    /// It keeps failing, or its supervisor is of release 0.3. Clients then try for a fixed time.
    Unknown,
}

impl Outlook {
    /// The outlook for the daemon of `socket`.
    pub fn of(socket: &Path) -> Outlook {
        let Ok(lock) = File::open(lock_path(socket)) else { return Outlook::Unknown };
        match flock(&lock, FlockOperation::NonBlockingLockShared) {
            Err(Errno::WOULDBLOCK) => Outlook::Restarting,
            Ok(()) if lock.metadata().is_ok_and(|file| file.nlink() > 0) => Outlook::Stopped,
            _ => Outlook::Unknown,
        }
    }
}

/// Reports a long wait once.
#[derive(Debug, Default)]
pub struct WaitNotice {
    since: Option<Instant>,
    is_given: bool,
}

impl WaitNotice {
    /// Notes that the daemon of `socket` is still being restarted.
    pub fn still_waiting(&mut self, socket: &Path) {
        let is_long = self.since.get_or_insert_with(Instant::now).elapsed() >= LONG_WAIT;
        if is_long && does_process_wait() && !std::mem::replace(&mut self.is_given, true) {
            let _ =
                writeln!(io::stderr(), "ssi: waiting for this node's daemon to start ({})", socket.display());
        }
    }
}
