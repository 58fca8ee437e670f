//! Volumes for daemons. A daemon is outside the node view, and must never wait in the kernel for `/ssi`, so a short-lived helper
//! process enters the view's mount namespace and does the work.

use crate::attachment::{self, Attachment};
use crate::error::step;
use crate::{Error, Name, Owner, release, sys};
use rustix::process::{Pid, Signal};
use std::ffi::OsString;
use std::fs::File;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// The first argument with which the `ssi` binary acts as the helper.
pub const ARGUMENT: &str = "volume-helper";

/// Mounts and releases volumes in one node view. A mount outlives the daemon, and ends with the node's incarnation.
///
/// The calls wait for as long as the filesystem is unavailable. Dropping one kills its helper, and the volume may then be
/// mounted or not.
#[derive(Clone, Copy, Debug)]
pub struct Mounter {
    init: Pid,
}

impl Mounter {
    /// `init` is the node's `ssi-init`. The daemon finds the mounts below `/proc/INIT/root`.
    pub fn new(init: Pid) -> Mounter {
        Mounter { init }
    }

    /// As [`crate::mount`], so a restarted daemon just calls it again.
    ///
    /// # Errors
    /// [`Error::Relayed`]. After a node's failure its volumes stay in use until it is DOWN, so try again.
    pub async fn mount(self, name: &Name, directory: &Path, owner: &Owner) -> Result<(), Error> {
        let mut command = self.command("mount");
        command.args([&owner.0, name.as_str()]).arg(directory);
        run(command).await
    }

    /// Unmounts the volumes of `owner`, if there are any, and kills the node's processes that use them. The daemon must have closed
    /// its own files on them.
    ///
    /// # Errors
    /// [`Error::Relayed`].
    pub async fn release(self, owner: &Owner) -> Result<(), Error> {
        let mut command = self.command("release");
        command.arg(&owner.0);
        if self.is_used() { run(command).await } else { Ok(()) }
    }

    /// As [`Mounter::release`], for all volumes of a node that stops. It then mounts no more.
    ///
    /// # Errors
    /// [`Error::Relayed`].
    pub async fn release_all(self) -> Result<(), Error> {
        if !self.is_used() {
            return Ok(());
        }
        File::create(self.in_view(attachment::STOPPING))
            .map_err(step("create a file in /run/ssi/volumes"))?;
        run(self.command("release")).await
    }

    /// The command that syncs the node's volumes and leaves them mounted; `None` if it has never had one, or after
    /// [`Mounter::release_all`].
    pub fn sync_command(self) -> Option<Command> {
        (self.may_have_volumes() && !self.in_view(attachment::STOPPING).exists())
            .then(|| self.command("sync"))
    }

    /// A refused command leaves only its lock file. It needs no helper, which an ordinary user could not run.
    fn may_have_volumes(self) -> bool {
        attachment::names_in(&self.in_view(attachment::DIRECTORY))
            .map_or_else(|_| self.is_used(), |mut names| names.next().is_some())
    }

    fn is_used(self) -> bool {
        self.in_view(attachment::DIRECTORY).exists()
    }

    fn in_view(self, path: &str) -> PathBuf {
        format!("/proc/{}/root{path}", self.init).into()
    }

    fn command(self, action: &str) -> Command {
        let mut command = Command::new("/proc/self/exe");
        command.arg0("ssi").args([ARGUMENT, &self.init.to_string(), action]).stdin(Stdio::null());
        command
    }
}

async fn run(command: Command) -> Result<(), Error> {
    let output = tokio::process::Command::from(command).kill_on_drop(true).output().await;
    let output = output.map_err(step("start the helper for volumes"))?;
    match String::from_utf8_lossy(&output.stderr).trim() {
        _ if output.status.success() => Ok(()),
        "" => Err(Error::Relayed(format!("the helper for volumes has ended with {}", output.status))),
        message => Err(Error::Relayed(message.into())),
    }
}

/// Acts as the helper, given the arguments after [`ARGUMENT`].
pub fn main(arguments: &[OsString]) -> u8 {
    let words: Option<Vec<&str>> = arguments.iter().map(|word| word.to_str()).collect();
    serve(&words.unwrap_or_default()).inspect_err(|error| eprintln!("{error}")).is_err().into()
}

fn serve(words: &[&str]) -> Result<(), Error> {
    let usage = || Error::Relayed(format!("{ARGUMENT}: only the daemons start this program"));
    let (init, action) = words.split_first().ok_or_else(usage)?;
    // An orphan could undo the work of the next daemon's helper.
    rustix::process::set_parent_process_death_signal(Some(Signal::KILL))
        .map_err(step("follow the daemon"))?;
    rustix::process::umask(0o022.into());
    // Before Linux 6.4 rustix reads /proc/self/auxv once, and the view's /proc lacks this process.
    let _ = rustix::param::page_size();
    File::open(format!("/proc/{init}/ns/mnt"))
        .and_then(|namespace| sys::enter_mount_namespace(&namespace))
        .map_err(step("enter the node view"))?;
    match *action {
        ["mount", owner, name, directory] => {
            crate::mount(&name.parse().map_err(|_| usage())?, directory.as_ref(), Some(&Owner(owner.into())))
        }
        ["release", owner] => release::release_all(Some(owner)),
        ["release"] => release::release_all(None),
        ["sync"] => {
            let results: Vec<_> =
                Attachment::all().iter().map(|(_, attachment)| release::sync(attachment)).collect();
            results.into_iter().collect::<Result<(), _>>().map_err(step("sync a volume"))
        }
        _ => Err(usage()),
    }
}
