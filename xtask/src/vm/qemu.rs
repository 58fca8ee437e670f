//! Finds QEMU. A missing one is unpacked under `target/`: installing it would pull in a graphics stack, and it
//! conflicts with other versions of qemu-utils.

use crate::error::Error;
use crate::{package, place, setup};

const PROGRAM: &str = "qemu-system-x86_64";

/// The command that starts QEMU.
pub fn qemu() -> Result<Vec<String>, Error> {
    if let Some(installed) = setup::program(PROGRAM) {
        return Ok(vec![installed.display().to_string()]);
    }
    let tree = place::target()?.join("qemu");
    let packages = ["qemu-system-x86", "qemu-system-common", "qemu-system-data", "seabios"];
    package::unpacked_with_dependencies(&packages, &tree).map_err(|error| match error {
        Error::Interrupted => error,
        _ => Error::Missing(format!("{PROGRAM} is not installed and cannot be downloaded: {error}")),
    })?;
    let tree = tree.display();
    Ok(vec![
        "env".into(),
        format!("LD_LIBRARY_PATH={tree}/usr/lib/x86_64-linux-gnu:{tree}/lib/x86_64-linux-gnu"),
        format!("QEMU_MODULE_DIR={tree}/usr/lib/x86_64-linux-gnu/qemu"),
        format!("{tree}/usr/bin/{PROGRAM}"),
        "-L".into(),
        format!("{tree}/usr/share/qemu"),
        "-L".into(),
        format!("{tree}/usr/share/seabios"),
    ])
}
