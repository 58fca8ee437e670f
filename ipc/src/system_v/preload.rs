//! The library that makes ftok(3) the same on every node; see `preload.c`.

use forwarder::NodeView;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::Path;
use std::{fs, io};

const LIBRARY: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/preload.so"));

/// Puts the library into a node view that has no programs yet. `shared` is the shared filesystem's mount point.
///
/// # Errors
/// The view is gone.
pub fn install_preload(view: NodeView, shared: &Path) -> io::Result<()> {
    let (library, link) = (view.path(pm::system_v::PRELOAD), view.path("/run/ssi/shared"));
    if link.is_symlink() {
        return Ok(());
    }
    fs::write(&library, LIBRARY)?;
    fs::set_permissions(&library, fs::Permissions::from_mode(0o444))?;
    symlink(shared, link)
}
