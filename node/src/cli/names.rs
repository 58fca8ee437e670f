//! The names under which the binary can be invoked, and how each maps to a subcommand.

use super::commands::fs::mount;
use super::commands::jobs;
use crate::programs::{COMMANDS, SLURM_COMMANDS};
use std::ffi::OsString;
use std::path::PathBuf;

/// The program name for messages: the command's own, or `ssi`.
pub fn called_as(arguments: &[OsString]) -> String {
    let called = arguments.first().map(PathBuf::from).unwrap_or_default();
    let name = called.file_name().and_then(|name| name.to_str()).unwrap_or_default();
    if ["ssid", mount::HELPER, jobs::rsh::NAME].contains(&name)
        || COMMANDS.contains(&name)
        || jobs::pbs::is_command(name)
        || SLURM_COMMANDS.contains(&name)
    {
        name.to_owned()
    } else {
        "ssi".to_owned()
    }
}

/// The argument list as [`Cli`] takes it: a command called by its own name becomes a subcommand of `ssi`, and mpiexec's
/// one-dash flags in front of the program get their second dash.
pub fn normalize(arguments: Vec<OsString>) -> Vec<OsString> {
    let name = called_as(&arguments);
    let mut line = vec![OsString::from("ssi")];
    match name.as_str() {
        mount::HELPER => line.push(mount::HELPER.into()),
        "ssid" => line.push("daemon".into()),
        jobs::rsh::NAME => line.push("rsh".into()),
        command if COMMANDS.contains(&command) => line.push(command.into()),
        command if jobs::pbs::is_command(command) => line.extend(["pbs".into(), command.into()]),
        command if SLURM_COMMANDS.contains(&command) => line.extend(["slurm".into(), command.into()]),
        _ => {}
    }
    line.extend(arguments.into_iter().skip(1));
    let subcommand = match line.get(1).map(|word| word.as_encoded_bytes()) {
        Some(b"--dir") => 3,
        Some(word) if word.starts_with(b"--dir=") => 2,
        _ => 1,
    };
    if line.get(subcommand).is_some_and(|word| word == "ssirun") {
        let options = line.split_off(subcommand + 1);
        line.extend(jobs::ssirun::normalize(options));
    }
    line
}

#[cfg(test)]
mod tests {
    use super::*;

    fn words(line: &str) -> Vec<OsString> {
        line.split(' ').map(OsString::from).collect()
    }

    #[test]
    fn a_command_called_by_its_name_is_a_verb() {
        assert_eq!(normalize(words("/run/ssi/bin/onnode 2 true")), words("ssi onnode 2 true"));
        assert_eq!(normalize(words("/usr/bin/ssi nodes")), words("ssi nodes"));
    }

    #[test]
    fn one_dash_flags_of_mpiexec_are_known_before_the_program_only() {
        assert_eq!(
            normalize(words("ssirun -n 2 -ppn 1 -env A B ./a.out -ppn")),
            words("ssi ssirun -n 2 --ppn 1 --env A B ./a.out -ppn")
        );
    }
}
