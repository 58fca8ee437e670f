//! The node view's `dlm_tool`: a wrapper that makes the distribution's program work with SSI's lock manager.
//!
//! Its subcommands `join`, `leave` and `joinleave` call libdlm, so the wrapper selects SSI's where it is installed. `lockdump`
//! reads a debugfs file of the kernel's lock manager, so the wrapper creates that file in a private mount namespace:
//!
//! ```text
//!  /sys/kernel/debug/dlm/films_locks
//!  id nodeid remid pid xid exflags flags sts grmode rqmode time_ms r_nodeid r_len r_name
//!  1 0 0 16400 0 0 0 2 5 -1 1200 0 5 "table"
//! ```
//!
//! This is format 2 of Linux's fs/dlm/debug_fs.c. A resource's master is always given as 0.

use crate::cli::commands::CommandResult;
use crate::cli::commands::process::tracer::next_program;
use crate::client::view;
use crate::{Error, sys};
use admin::SocketPaths;
use dlm::client::Connection;
use dlm::client::wire::{LockRow, Operation};
use rustix::mount::{MountFlags, MountPropagationFlags, mount, mount_change};
use std::ffi::{OsStr, OsString};
use std::fmt::Write;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

/// The `argv[0]` that selects the wrapper.
pub const NAME: &str = crate::programs::DLM_TOOL;
/// Where `cargo xtask install` puts our libdlm.
const LIBRARIES: &str = "/usr/local/lib/ssi";
const DEBUGFS: &str = "/sys/kernel/debug";

/// True if the binary was invoked as `dlm_tool`.
pub fn is_called(arguments: &[OsString]) -> bool {
    arguments.first().and_then(|name| Path::new(name).file_name()).is_some_and(|name| name == NAME)
}

/// Executes the distribution's program.
pub fn run(arguments: Vec<OsString>) -> CommandResult {
    let arguments = arguments.get(1..).unwrap_or_default();
    if let Some(space) = dumped(arguments)
        && let Err(error) = show_locks(space)
    {
        eprintln!("{NAME}: cannot provide the locks of {space}: {error}");
    }
    let Some(program) = next_program(NAME) else {
        eprintln!(
            "{NAME}: command not found (Debian's package dlm-controld has it); `ssi locks` lists locks, too"
        );
        return Ok(127);
    };
    let mut command = Command::new(&program);
    if Path::new(LIBRARIES).join("libdlm.so.3").exists() {
        let others = std::env::var_os("LD_LIBRARY_PATH").filter(|paths| !paths.is_empty());
        let paths = others.iter().flat_map(std::env::split_paths).chain([LIBRARIES.into()]);
        command.env("LD_LIBRARY_PATH", std::env::join_paths(paths)?);
    }
    let error = crate::sys::exec(command.arg0(NAME).args(arguments));
    eprintln!("{}: {error}", program.display());
    Ok(126)
}

/// The lockspace whose locks are to be printed.
fn dumped(arguments: &[OsString]) -> Option<&str> {
    let at = arguments.iter().position(|word| word == OsStr::new("lockdump"))?;
    arguments.get(at + 1)?.to_str().filter(|space| !space.contains('/'))
}

fn show_locks(space: &str) -> Result<(), Error> {
    let sockets = SocketPaths::find(None)?;
    let (_, local) = view(&sockets)?;
    let mut connection = Connection::connect(&sockets.lock_socket())?;
    let tag = connection.calls.next_tag();
    let mut rows = connection.calls.call(tag, Operation::List(()))?.rows;
    rows.retain(|row| row.node == local && row.space == space.as_bytes());
    sys::unshare(libc::CLONE_NEWNS).map_err(Error::step("make a mount namespace"))?;
    let private = MountPropagationFlags::PRIVATE | MountPropagationFlags::REC;
    mount_change("/", private).map_err(Error::step("make mounts private"))?;
    mount("tmpfs", DEBUGFS, "tmpfs", MountFlags::empty(), None)
        .map_err(Error::step(format!("mount a filesystem at {DEBUGFS}")))?;
    let directory = Path::new(DEBUGFS).join("dlm");
    std::fs::create_dir(&directory).map_err(Error::step("make a directory for it"))?;
    std::fs::write(directory.join(format!("{space}_locks")), listed(&rows)).map_err(Error::step("write it"))
}

fn listed(rows: &[LockRow]) -> String {
    const WAITING: u8 = 1;
    const GRANTED: u8 = 2;
    const CONVERTING: u8 = 3;
    let mut text =
        "id nodeid remid pid xid exflags flags sts grmode rqmode time_ms r_nodeid r_len r_name\n".to_owned();
    for row in rows {
        let mode = |mode: Option<u32>| mode.map_or(-1, i64::from);
        let status = match (row.granted, row.wanted) {
            (Some(_), None) => GRANTED,
            (Some(_), Some(_)) => CONVERTING,
            (None, _) => WAITING,
        };
        let shown =
            |byte: &u8| if byte.is_ascii_graphic() || *byte == b' ' { char::from(*byte) } else { '.' };
        let name: String = row.name.iter().map(shown).collect();
        let (granted, wanted) = (mode(row.granted), mode(row.wanted));
        // Writing to a String does not fail.
        let _ = writeln!(
            text,
            "{:x} 0 0 {} 0 0 0 {status} {granted} {wanted} {} 0 {} \"{name}\"",
            row.lkid,
            row.pid,
            row.since_ms,
            row.name.len()
        );
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_file_is_the_kernels() {
        let row = |granted, wanted| LockRow {
            name: b"a b\x01".to_vec(),
            lkid: 26,
            pid: 77,
            granted,
            wanted,
            since_ms: 5,
            ..LockRow::default()
        };
        let text = listed(&[row(Some(5), None), row(Some(0), Some(3)), row(None, Some(5))]);
        let lines: Vec<&str> = text.lines().skip(1).collect();
        assert_eq!(
            lines,
            [
                "1a 0 0 77 0 0 0 2 5 -1 5 0 4 \"a b.\"",
                "1a 0 0 77 0 0 0 3 0 3 5 0 4 \"a b.\"",
                "1a 0 0 77 0 0 0 1 -1 5 5 0 4 \"a b.\"",
            ]
        );
    }

    #[test]
    fn only_a_dump_needs_the_file() {
        let words = |line: &str| line.split(' ').map(OsString::from).collect::<Vec<_>>();
        assert_eq!(dumped(&words("lockdump films")), Some("films"));
        assert_eq!(dumped(&words("-v lockdump films")), Some("films"));
        for other in ["join films", "lockdump", "lockdump ../etc"] {
            assert_eq!(dumped(&words(other)), None, "{other}");
        }
    }
}
