//! `ssi-benches AREA`: measures one area and prints one line per result.
//!
//! The same binary provides the workloads (`probe`, `*-worker`). They run both on the cluster's nodes and on the host, so the
//! same code measures both sides of a comparison.

mod areas;
#[cfg(feature = "cluster")]
mod probe;

use std::process::ExitCode;

const USAGE: &str = "usage: ssi-benches launch [ROW..]|pm [PART]|migrate [PART]|fs [ROW..]|membership [PART]|dlm [PART]|scale|\
    services [ROW..]|volumes [ROW..]|exports [ROW..]|fabric-verbs poll|sleep [DEVICE [DEVICE [PART]]]";
const RDMA_ONLY: &str = "the fabric is measured over RDMA only: run `ssi-benches fabric-verbs poll|sleep` on a machine with a \
    device, or `cargo xtask bench fabric` for Soft-RoCE in a virtual machine";

/// Why a measurement failed.
type Error = Box<dyn std::error::Error>;

fn main() -> ExitCode {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let args: Vec<&str> = args.iter().map(String::as_str).collect();
    let done = match args.as_slice() {
        ["fabric" | "fabric-peers", ..] => Err(RDMA_ONLY.into()),
        ["fabric-verbs", args @ ..] => areas::fabric::run(args),
        ["fabric-worker", args @ ..] => areas::fabric::worker::run(args),
        args => on_cluster(args),
    };
    match done {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("ssi-benches: {error}");
            ExitCode::FAILURE
        }
    }
}

#[cfg(feature = "cluster")]
fn on_cluster(args: &[&str]) -> Result<(), Error> {
    match args {
        ["probe", name, args @ ..] => probe::run(name, args),
        ["dlm"] => areas::dlm::run(""),
        ["dlm", part] => areas::dlm::run(part),
        ["dlm-worker", args @ ..] => areas::dlm::worker::run(args),
        ["membership"] => areas::membership::run(""),
        ["membership", part] => areas::membership::run(part),
        ["migrate"] => areas::migrate::run(""),
        ["migrate", part] => areas::migrate::run(part),
        ["migrate-worker", args @ ..] => areas::migrate::worker(args),
        ["launch", rows @ ..] => areas::launch::run(rows),
        ["services", rows @ ..] => areas::services::run(rows),
        ["volumes", rows @ ..] => areas::volumes::run(rows),
        ["exports", rows @ ..] => areas::exports::run(rows),
        ["scale"] => areas::scale::run(),
        ["pm"] => areas::pm::run(""),
        ["pm", part] => areas::pm::run(part),
        ["fs", rows @ ..] => areas::fs::run(rows),
        ["fs-rdma", state_dir, client, server] => areas::fs::run_rdma(state_dir, client, server),
        ["fs-crowd-server", node, directory] => areas::fs::crowd::server::run(node, directory),
        ["fs-worker", args @ ..] => areas::fs::worker::run(args),
        _ => Err(USAGE.into()),
    }
}

#[cfg(not(feature = "cluster"))]
fn on_cluster(_args: &[&str]) -> Result<(), Error> {
    Err(format!("{USAGE}\nThis build lacks the feature `cluster`, and has only fabric-verbs.").into())
}
