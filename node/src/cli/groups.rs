//! The top-level commands, grouped by task, for `ssi --help` and its man page.

use clap::Command;
use std::fmt::Write as _;

/// Each group's title and commands, in the order in which they are shown. Every visible command is in exactly one.
const GROUPS: &[(&str, &[&str])] = &[
    ("Running jobs", &["shell", "ssirun", "job", "jobs", "pbs", "slurm", "usage"]),
    ("Files", &["fs", "mount", "share", "export", "mounts", "volume"]),
    (
        "Commands on other nodes",
        &["onnode", "onall", "onclass", "fast", "fastnode", "loads", "bash-ll", "rsh"],
    ),
    ("Processes", &["ps", "top", "where_pid", "view", "localview", "cap", "limit"]),
    ("Moving and saving processes", &["migrate", "loadlevel", "checkpoint", "restart"]),
    ("Services and locks", &["service", "address", "runlevel", "spawndaemon", "lock", "locks"]),
    (
        "Setting up a cluster",
        &["cluster", "node", "addnode", "rmnode", "accounts", "root", "time", "netboot"],
    ),
    ("Checking a cluster", &["nodes", "doctor", "monitor", "transitions", "fabric", "config"]),
    ("Using other software", &["wikid", "lvm", "gfs2", "man", "completion"]),
];

/// Each group's title, and the name and summary of each of its commands in `ssi`.
pub fn of(ssi: &Command) -> impl Iterator<Item = (&'static str, Vec<(&'static str, String)>)> {
    let summary = |name: &&'static str| Some((*name, ssi.find_subcommand(name)?.get_about()?.to_string()));
    GROUPS.iter().map(move |(title, names)| (*title, names.iter().filter_map(summary).collect()))
}

/// Makes the help of `ssi` list its commands in groups.
pub fn add(ssi: Command) -> Command {
    // clap has only one heading for subcommands, so each group is rendered as the help of a command of its own.
    let mut template = String::from("{about-with-newline}\n{usage-heading} {usage}\n\n");
    for (title, commands) in of(&ssi) {
        let mut group = Command::new("ssi")
            .subcommands(commands.into_iter().map(|(name, summary)| Command::new(name).about(summary)))
            .subcommand_help_heading(title)
            .disable_help_subcommand(true)
            .disable_help_flag(true)
            .max_term_width(100)
            .help_template("{all-args}");
        let _ = writeln!(template, "{}", group.render_help().ansi());
    }
    let heading = ssi.get_styles().get_header();
    let _ = write!(template, "`ssi help COMMAND` describes a command.\n\n{heading}Options:{heading:#}\n");
    ssi.help_template(template + "{options}{after-help}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_visible_command_is_in_one_group() {
        let ssi = crate::cli::definition(None);
        let mut visible: Vec<_> =
            ssi.get_subcommands().filter(|command| !command.is_hide_set()).map(Command::get_name).collect();
        let mut grouped: Vec<_> = of(&ssi).flat_map(|(_, commands)| commands).map(|(name, _)| name).collect();
        visible.sort_unstable();
        grouped.sort_unstable();
        assert_eq!(grouped, visible);
    }
}
