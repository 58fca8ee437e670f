//! The symbolic links `qsub`, `sbatch` and so on to `ssi`. If the real command is also in PATH, it is run instead.

use crate::Error;
use crate::cli::commands::CommandResult;
use std::ffi::OsString;
use std::path::PathBuf;
use std::process::Command;

/// Names under which the binary acts as a subcommand of `ssi pbs`.
pub const COMMANDS: [&str; 6] = ["qsub", "qstat", "qdel", "qhold", "qrls", "pbsnodes"];
/// More such names. They have a list of their own because the length of [`COMMANDS`] is a part of its released type.
pub const NEWER_COMMANDS: [&str; 4] = ["qalter", "qsig", "qrerun", "qselect"];

/// True if the binary acts as a subcommand of `ssi pbs` under this name.
pub fn is_command(name: &str) -> bool {
    COMMANDS.contains(&name) || NEWER_COMMANDS.contains(&name)
}

/// Answers `ssi pbs COMMAND --version`, which clients run to learn which PBS they have; `None` for any other line.
/// They tell OpenPBS's options from Torque's by the word `PBSPro`.
pub fn print_version(line: &[OsString]) -> Option<CommandResult> {
    let [_, pbs, command, option] = line else { return None };
    let is_asked = pbs == "pbs" && command.to_str().is_some_and(is_command) && option == "--version";
    is_asked.then(|| {
        crate::say!("pbs_version = PBSPro_19.1 (compatible; ssi {})", env!("CARGO_PKG_VERSION")).map(|()| 0)
    })
}

/// If `name` is one of the commands and our link hides another program of that name in PATH, executes that program.
pub fn run_real_command(name: &str, arguments: &[OsString]) -> Option<CommandResult> {
    // A real Slurm knows nothing of the jobs in the cluster's own queue, so its commands are not run in those.
    let is_of_slurm = crate::programs::SLURM_COMMANDS.contains(&name) && launcher::srun::own_job().is_none();
    let path = std::env::var_os("PATH").filter(|_| is_command(name) || is_of_slurm)?;
    let is_program =
        |file: &PathBuf| file.is_file() && rustix::fs::access(file, rustix::fs::Access::EXEC_OK).is_ok();
    let is_ours = |file: &PathBuf| file.canonicalize().is_ok_and(|target| target.ends_with("ssi"));
    let programs = std::env::split_paths(&path).map(|directory| directory.join(name)).filter(is_program);
    // Skip programs before our link in PATH: one may be a wrapper that has called us.
    let real = programs.skip_while(|file| !is_ours(file)).find(|file| !is_ours(file))?;
    let source = crate::sys::exec(Command::new(&real).args(&arguments[1..]));
    Some(Err(Error::File { path: real, source }))
}
