//! `ssi fs dump` and `ssi fs restore`.

use crate::cli::commands::CommandResult;
use crate::client::files::explained;
use crate::client::files::responses::for_each;
use crate::client::files::survey::Progress;
use crate::client::view;
use crate::config::StateDir;
use crate::error::{FilesError, SetupError};
use crate::{Error, say};
use admin::SocketPaths;
use clap::Args;
use lustre_like_fs::local::{Call, CallError, DumpWriter, RestoreTarget, restore_dump};
use std::fs::File;
use std::io::{self, BufWriter, IsTerminal, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

#[derive(Debug, Args)]
#[command(
    after_help = "The dump has the names, attributes and places of all files, and the contents of small ones, at one \
        instant. \
The filesystem stays in use. Keep the file outside /ssi, and as private as the files themselves."
)]
pub struct Dump {
    /// The file, which is replaced once the dump is complete; - for the standard output.
    file: PathBuf,
}

#[derive(Debug, Args)]
#[command(after_help = "Use it only if all copies of the metadata are lost. Steps:
  1. Stop every node, and move away what is left of each mdt directory.
  2. On one node that had a copy: ssi fs restore FILE
  3. Start all nodes, and wait until `ssi fs status` no longer says that the metadata was restored from a dump.
  4. Run `ssi fs replace NODE...` once, with all the other nodes that had a copy.
  5. Run `ssi fs check`. It names the files that were written or removed after the dump.
     Small files that are stored with their inodes have the contents of the dump instead.")]
pub struct Restore {
    /// A file of `ssi fs dump`.
    file: PathBuf,
}

impl Dump {
    pub fn run(self, sockets: &SocketPaths) -> CommandResult {
        if self.file == Path::new("-") {
            if io::stdout().is_terminal() {
                return Err(FilesError::DumpToTerminal.into());
            }
            return self.write(sockets, io::stdout().lock()).map(|()| 0);
        }
        // A device or a pipe is written in place.
        if self.file.metadata().is_ok_and(|stat| !stat.is_file()) {
            return self
                .write(sockets, File::create(&self.file).map_err(|error| self.failed(error))?)
                .map(|()| 0);
        }
        let directory = self.file.parent().filter(|above| *above != Path::new("")).unwrap_or(Path::new("."));
        // Only its owner can read a temporary file.
        let temporary = tempfile::Builder::new()
            .prefix(".ssi-dump")
            .tempfile_in(directory)
            .map_err(|error| self.failed(error))?;
        self.write(sockets, temporary.as_file())?;
        let keep = || {
            temporary.as_file().sync_all()?;
            temporary.persist(&self.file)?;
            File::open(directory)?.sync_all()
        };
        keep().map(|()| 0).map_err(|error| self.failed(error))
    }

    fn failed(&self, error: io::Error) -> Error {
        FilesError::CannotWriteDump { path: self.file.clone(), error }.into()
    }

    fn write(&self, sockets: &SocketPaths, out: impl Write) -> Result<(), Error> {
        let (cluster, mut progress) = (view(sockets)?.0.cluster, Progress::start());
        let mut writer =
            DumpWriter::new(BufWriter::new(out), &cluster).map_err(|error| self.failed(error))?;
        let ended = for_each(sockets, Call::Dump(()), |response| {
            let records = writer.add(response.rows).map_err(|error| self.failed(error))?;
            progress.show(|| format!("{records} records"));
            Ok(())
        });
        match ended? {
            Ok(()) => writer.finish().map(drop).map_err(|error| self.failed(error)),
            Err(CallError::Failed { errno: libc::ESTALE, .. }) => Err(FilesError::DumpInterrupted.into()),
            Err(error) => Err(explained(error)),
        }
    }
}

impl Restore {
    pub fn run(self, dir: Option<&Path>) -> CommandResult {
        let state = StateDir::chosen(dir)?;
        let (config, mut progress) = (state.load()?, Progress::start());
        crate::supervisor::wait_until_free(&state, Duration::ZERO).map_err(|_| SetupError::NodeRunning)?;
        let (directory, registry) = (&state.mdt_dir(&config), &state.stores_file());
        let target = RestoreTarget { cluster: &config.cluster, node: config.node_id(), directory, registry };
        restore_dump(&self.file, &target, |records| progress.show(|| format!("{records} records")))?;
        say!("node {} has the metadata of the dump; start all nodes, and follow `ssi fs status`", config.id)
            .map(|()| 0)
    }
}
