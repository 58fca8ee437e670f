//! Examples and exit codes of the main commands, for `--help` and the man pages.

use clap::Command;

/// Starts the paragraph of a help text that holds examples.
pub const EXAMPLES: &str = "Examples:";
/// Starts the paragraph that lists exit codes.
pub const EXIT_CODE: &str = "Exit code:";

const DEFAULT_EXIT_CODES: &str = "0 on success, 1 on failure, 2 on a usage error.";
const REMOTE_EXIT_CODES: &str =
    "the command's; 126 not executable; 127 not found; 255 the node failed; 1 or 255 on other errors.";

/// Subcommand, exit codes and examples. Paragraphs in the subcommand's own help text take precedence.
const PAGES: &[(&str, &str, &[&str])] = &[
    (
        "accounts",
        "a tool's own; otherwise 0 on success, 1 on failure, 2 on a usage error.",
        &["ssi accounts enable", "ssi accounts useradd -m -s /bin/bash ada", "ssi accounts passwd ada"],
    ),
    (
        "addnode",
        DEFAULT_EXIT_CODES,
        &["ssi addnode --uses 8 --ttl 2h", "ssi addnode --list", "ssi addnode --mac 52:54:00:12:34:56"],
    ),
    (
        "address",
        DEFAULT_EXIT_CODES,
        &["ssi address add 10.0.0.100/24 --port 80,443", "ssi address list", "ssi address remove 10.0.0.100"],
    ),
    (
        "checkpoint",
        "0 on success, 1 on failure, 2 on a usage error. With --every: the command's; 125 if it cannot go on; 126 not executable; 127 not found.",
        &[
            "ssi checkpoint 40000 /ssi/me/solver.checkpoint --kill",
            "ssi checkpoint --every 10m ./solver input",
        ],
    ),
    (
        "cluster",
        DEFAULT_EXIT_CODES,
        &["ssi cluster up --nodes 3", "ssi cluster init --address 10.0.0.1", "ssi cluster voters 5"],
    ),
    ("doctor", DEFAULT_EXIT_CODES, &["ssi doctor", "ssi doctor --json", "ssi doctor --report report.json"]),
    (
        "export",
        DEFAULT_EXIT_CODES,
        &[
            "ssi export add node2:/srv/data /data",
            "ssi export add --volume projects /projects",
            "ssi export move /projects node3",
        ],
    ),
    (
        "fabric",
        DEFAULT_EXIT_CODES,
        &["ssi fabric status --interval 5", "ssi fabric test node1 node2", "ssi fabric dump capture.pcap"],
    ),
    ("fast", REMOTE_EXIT_CODES, &["fast make -j4"]),
    (
        "fs",
        DEFAULT_EXIT_CODES,
        &[
            "ssi fs df",
            "ssi fs setstripe -c 2 -S 1M /ssi/output",
            "ssi fs getstripe /ssi/output",
            "ssi fs status",
            "ssi fs drain node3",
            "ssi fs rebalance",
            "ssi fs check --repair",
        ],
    ),
    (
        "loadlevel",
        DEFAULT_EXIT_CODES,
        &[
            "loadlevel -a on",
            "loadlevel ./simulate input",
            "loadlevel -p 40000",
            "loadlevel --programs xz,povray",
        ],
    ),
    ("loads", DEFAULT_EXIT_CODES, &["loads --json"]),
    ("localview", REMOTE_EXIT_CODES, &["localview ps -ef"]),
    ("lock", DEFAULT_EXIT_CODES, &["ssi lock backup ./nightly", "ssi lock -s -w 2.5 catalogue ./report"]),
    ("locks", DEFAULT_EXIT_CODES, &["ssi locks --waiting", "ssi locks --deadlocks"]),
    ("monitor", DEFAULT_EXIT_CODES, &["ssi monitor", "ssi monitor --listen 10.0.0.1:7190 --interval 15s"]),
    (
        "migrate",
        DEFAULT_EXIT_CODES,
        &["migrate 40000 2", "migrate 40000 fast", "migrate --check 40000", "migrate --history"],
    ),
    ("mounts", DEFAULT_EXIT_CODES, &["ssi mounts", "ssi mounts add filer:/apps /apps -t nfs -o ro"]),
    (
        "node",
        DEFAULT_EXIT_CODES,
        &["ssi node join --token TOKEN --address 10.0.0.2", "ssi node start", "ssi node drain 3"],
    ),
    ("gfs2", DEFAULT_EXIT_CODES, &["ssi gfs2 enable", "ssi gfs2 status"]),
    ("lvm", DEFAULT_EXIT_CODES, &["ssi lvm enable", "ssi lvm status --json"]),
    ("nodes", DEFAULT_EXIT_CODES, &["ssi nodes --json"]),
    ("onall", REMOTE_EXIT_CODES, &["onall --label uptime"]),
    ("onclass", REMOTE_EXIT_CODES, &["onclass big free -h"]),
    ("onnode", REMOTE_EXIT_CODES, &["onnode 2 hostname", "onnode -P 40000 perf top -p 40000"]),
    ("ps", DEFAULT_EXIT_CODES, &["ssi ps --node 2 --user alice"]),
    (
        "restart",
        "the process's; 125 if it cannot be restarted; 255 if its node fails.",
        &["ssi restart solver.checkpoint", "ssi restart --every 10m --roll-back solver.checkpoint"],
    ),
    ("rmnode", DEFAULT_EXIT_CODES, &["ssi rmnode 3"]),
    ("runlevel", DEFAULT_EXIT_CODES, &["ssi runlevel", "ssi runlevel maintenance"]),
    (
        "service",
        DEFAULT_EXIT_CODES,
        &[
            "ssi service add web --replicas 2 -- /ssi/bin/server --port 8080",
            "ssi service add db --user postgres --address 10.0.0.100/24 -- postgres -D /ssi/pg",
            "ssi service show web",
            "ssi service move web node3 --from node1",
            "ssi service apply site.toml",
        ],
    ),
    (
        "share",
        DEFAULT_EXIT_CODES,
        &[
            "ssi share add lab /ssi/lab --address 10.0.0.100/24 --clients 10.0.1.0/24",
            "ssi share list",
            "ssi share remove lab",
        ],
    ),
    ("spawndaemon", DEFAULT_EXIT_CODES, &["spawndaemon -F 1 -B 2 -r cron", "spawndaemon -L"]),
    ("shell", REMOTE_EXIT_CODES, &["ssi shell --node 2", "ssi shell --memory 2G -- make"]),
    ("transitions", DEFAULT_EXIT_CODES, &["ssi transitions --follow"]),
    ("usage", DEFAULT_EXIT_CODES, &["ssi usage --summary"]),
    (
        "volume",
        DEFAULT_EXIT_CODES,
        &[
            "ssi volume create db 20G",
            "ssi volume mount db /mnt/db",
            "ssi volume resize db 40G",
            "ssi volume unmount db",
        ],
    ),
    (
        "netboot",
        DEFAULT_EXIT_CODES,
        &["ssi netboot init", "ssi netboot serve --interface eth1", "ssi netboot list"],
    ),
    (
        "root",
        DEFAULT_EXIT_CODES,
        &[
            "ssi root create main --from host",
            "ssi root use main",
            "ssi root clone main trial",
            "ssi root chroot trial apt upgrade",
            "ssi root use trial --nodes 3",
        ],
    ),
    (
        "time",
        DEFAULT_EXIT_CODES,
        &["ssi time config --server ntp.example.org --output /etc/chrony/chrony.conf", "ssi time status"],
    ),
    ("view", REMOTE_EXIT_CODES, &["ssi view free -h", "ssi view --ipc ipcs"]),
    ("where_pid", DEFAULT_EXIT_CODES, &["where_pid --name 40000"]),
];

/// Adds the examples and exit codes to `ssi` and its subcommands.
pub fn add(ssi: Command) -> Command {
    let ssi = extend(
        ssi,
        DEFAULT_EXIT_CODES,
        &["ssi cluster up --nodes 3", "ssi shell -- ssirun -n 6 hostname", "ssi cluster down"],
    );
    ssi.mut_subcommands(|command| match PAGES.iter().find(|(name, ..)| *name == command.get_name()) {
        Some((_, codes, examples)) => extend(command, codes, examples),
        None => command,
    })
}

fn extend(command: Command, codes: &str, examples: &[&str]) -> Command {
    let mut text = command.get_after_help().map(ToString::to_string).unwrap_or_default();
    if !text.contains(EXIT_CODE) {
        text = format!("{text}\n\n{EXIT_CODE} {codes}");
    }
    if !text.contains(EXAMPLES) {
        text = format!("{text}\n\n{EXAMPLES}\n  {}", examples.join("\n  "));
    }
    command.after_help(text.trim_start().to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::{all_commands, normalize};

    #[test]
    fn every_example_parses_as_its_command() {
        for (name, _, examples) in PAGES {
            for example in *examples {
                let words = normalize(example.split(' ').map(Into::into).collect());
                let matches = all_commands().try_get_matches_from(words).expect(example);
                assert_eq!(matches.subcommand_name(), Some(*name));
            }
        }
    }
}
