//! `cargo xtask bench`: sets up the programs to compare with, builds `ssi-benches` and runs it for each area.
//!
//! Invariant: only release builds are measured.

use crate::error::Error;
use crate::run::Cmd;
use crate::setup::{self, Prerequisites};
use crate::{paths, peers};

const AREAS: [&str; 11] = [
    "launch",
    "pm",
    "migrate",
    "fs",
    "membership",
    "dlm",
    "scale",
    "services",
    "volumes",
    "exports",
    "fabric",
];
/// Must enable the same features of all dependencies as the builds of `demo` and `install`, or cargo compiles everything again.
pub const BUILD: &str = "build --release --package node --package libssi --package ssi-benches";

#[derive(Debug, clap::Args)]
pub struct Options {
    /// The areas to measure, or all
    #[arg(value_name = "AREA")]
    areas: Vec<String>,
    /// Only these rows. Of fs: programs (or its groups programs.text, .table, .log, .numpy, .dataset, .git, .venv,
    /// .tree, .sqlite and .stat), io500, ceph (io500 with ceph-fuse too), profile (one round of io500 without peers),
    /// root, import, stream, interleaved, read4k, metadata, small, tree, encrypted, passthrough, copies, failover, hang,
    /// repair, mapped, quota, scaling, links, memory, million, rdma, threads, crowd, shuffled.
    /// Of launch: starts, getjobs, array1000, array10000.
    /// Of services: restart, failover, address, throughput, idle. Of volumes: write, pgbench, failover. Of exports:
    /// sshfs, move, share, share-failover.
    /// SSI_BENCH_ROUNDS sets the number of rounds of programs, io500 and links (default 5).
    /// SSI_BENCH_BASELINE=OLD/ssi compares programs and io500 with that build instead of the peers
    #[arg(long, value_name = "ROW,..")]
    only: Option<String>,
}

/// Runs `cargo xtask bench`.
pub fn command(options: &Options) -> Result<(), Error> {
    let areas = chosen(&options.areas)?;
    areas.iter().try_for_each(|area| set_up(area))?;
    let took = paths::build(BUILD)?;
    println!("build {:.1} s", took.as_secs_f32());
    let rows: Vec<&str> = options.only.as_ref().map_or(Vec::new(), |rows| rows.split(',').collect());
    if rows.contains(&"ceph") {
        peers::CEPH.unpack()?;
    }
    for area in areas {
        if area == "fabric" {
            crate::verbs::bench_fabric()?;
            continue;
        }
        // The `rdma` benchmark of the area `fs` runs in the virtual machine, all others on the host.
        let (in_vm, here): (Vec<&str>, Vec<&str>) =
            rows.iter().partition(|row| (area, **row) == ("fs", "rdma"));
        if rows.is_empty() || !here.is_empty() {
            let benches = Cmd::new([paths::target()?.join("release/ssi-benches")]).directory(paths::root());
            benches.env("PATH", peers::search_path()?).args([area]).args(here).on_terminal()?;
        }
        if area == "fs" && (rows.is_empty() || !in_vm.is_empty()) {
            crate::verbs::bench_fs()?;
        }
    }
    Ok(())
}

/// Provides what one area needs on this machine. The virtual machine has a set-up of its own.
fn set_up(area: &str) -> Result<(), Error> {
    match area {
        "launch" => {
            setup::ready_for(Prerequisites::BenchLaunch)?;
            setup::slurm()?;
            peers::OPENSSH.provide()
        }
        "pm" => setup::ready_for(Prerequisites::Mpi)
            .and_then(|()| peers::IPERF.provide())
            .and_then(|()| setup::postgresql()),
        "migrate" => setup::ready_for(Prerequisites::Mpi)
            .and_then(|()| peers::IPERF.provide())
            .and_then(|()| peers::LAMMPS.provide()),
        "fs" => setup::ready_for(Prerequisites::BenchFs)
            .and_then(|()| peers::MOOSEFS.provide())
            .and_then(|()| crate::provision::debian()),
        "membership" => setup::ready_for(Prerequisites::Cluster).and_then(|()| peers::COROSYNC.provide()),
        "services" => {
            setup::ready_for(Prerequisites::Addresses)?;
            peers::IPERF.provide().and_then(|()| peers::KEEPALIVED.provide())
        }
        "volumes" => setup::ready_for(Prerequisites::Volumes).and_then(|()| setup::postgresql()),
        "exports" => {
            setup::ready_for(Prerequisites::Volumes)?;
            setup::ready_for(Prerequisites::BenchLaunch)?;
            setup::ready_for(Prerequisites::Shares)?;
            crate::shares::unpack_server()?;
            peers::OPENSSH.provide().and_then(|()| peers::SSHFS.provide())
        }
        "fabric" => Ok(()),
        _ => setup::ready_for(Prerequisites::Cluster),
    }
}

fn chosen(args: &[String]) -> Result<Vec<&str>, Error> {
    let known = || AREAS.join(", ");
    match args {
        [] => Err(Error::Usage(format!("which area? One of {}, or all", known()))),
        [all] if all == "all" => Ok(AREAS.to_vec()),
        named => named
            .iter()
            .map(|name| {
                let area = AREAS.iter().find(|area| *area == name);
                area.copied()
                    .ok_or_else(|| Error::Usage(format!("no area `{name}`; there are {}, and all", known())))
            })
            .collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_help_names_every_area() {
        let cli = <crate::cli::Cli as clap::CommandFactory>::command();
        let summary = cli.find_subcommand("bench").unwrap().get_about().unwrap().to_string();
        AREAS.iter().for_each(|area| assert!(summary.contains(area), "{area}"));
    }

    #[test]
    fn the_benchmarks_enable_no_feature_that_the_node_lacks() {
        let features = |packages: &str| {
            let tree = paths::cargo(&format!("tree --edges normal,build --prefix none {packages} --format"));
            tree.args(["{p} [{f}]"])
                .timeout(std::time::Duration::from_secs(600))
                .checked()
                .unwrap()
                .text()
                .replace(" (*)", "")
        };
        let both = features(BUILD.strip_prefix("build --release ").unwrap());
        let (node, both) = (features("--package node"), std::collections::BTreeSet::from_iter(both.lines()));
        let rebuilt: Vec<&str> = node.lines().filter(|line| !both.contains(line)).collect();
        assert!(node.contains("tokio") && rebuilt.is_empty(), "compiled twice: {rebuilt:?}");
    }

    #[test]
    fn areas_are_named_or_all() {
        let words = |line: &str| line.split_whitespace().map(str::to_owned).collect::<Vec<_>>();
        assert_eq!(chosen(&words("all")).unwrap(), AREAS);
        assert_eq!(chosen(&words("fs pm")).unwrap(), ["fs", "pm"]);
        assert!(chosen(&words("")).is_err());
        assert!(chosen(&words("fs disk")).unwrap_err().to_string().contains("`disk`"));
    }
}
