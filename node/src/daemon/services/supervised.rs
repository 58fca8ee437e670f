//! Starts the supervised services' parts in `ssid`.

use crate::Error;
use crate::config::StateDir;
use service::Context;
use std::os::fd::OwnedFd;
use std::path::PathBuf;

/// The program with which the node view was made. It is older than the daemon after `ssi node reload`.
pub(crate) const BINARY_IN_VIEW: &str = "/run/ssi/bin/ssi";

/// `procfs` is the node view's own, and `init_version` the protocol version of its `ssi-init`.
pub fn start(
    context: &Context,
    state: &StateDir,
    table: records::Table,
    pm: pm::Handle,
    procfs: OwnedFd,
    init_version: u32,
) -> Result<(), Error> {
    // Without a shared root the view shows the host's files, except for those in its private directories.
    let is_shown = |path: &PathBuf| {
        super::provision::has_host_root(state)
            && path.exists()
            && !path.starts_with("/run")
            && !path.starts_with("/dev")
    };
    let config = keepalive::Config {
        table,
        pm,
        procfs,
        run_dir: state.run_dir(),
        socket: state.admin_socket(),
        binary: std::env::current_exe().ok().filter(is_shown).unwrap_or_else(|| BINARY_IN_VIEW.into()),
        enforces_lease: init_version >= pm::wire::init::LEASE_VERSION,
        mounter: volume::Mounter::new(crate::daemon::init_pid(state).map_err(Error::step("find ssi-init"))?),
    };
    Ok(keepalive::start(context, config)?)
}
