//! Finds QEMU. A missing one is unpacked under `target/`: installing it would pull in a graphics stack, and it
//! conflicts with other versions of qemu-utils.

use super::Arch;
use crate::error::Error;
use crate::{apt, paths, setup};

/// The command that starts QEMU.
pub fn qemu(arch: Arch) -> Result<Vec<String>, Error> {
    let program = format!("qemu-system-{}", arch.name());
    if let Some(installed) = setup::program(&program) {
        return Ok(vec![installed.display().to_string()]);
    }
    let (directory, packages): (_, &[&str]) = match arch {
        Arch::X86_64 => ("qemu", &["qemu-system-x86", "qemu-system-common", "qemu-system-data", "seabios"]),
        Arch::Aarch64 => ("qemu-arm", &["qemu-system-arm", "qemu-system-common", "qemu-system-data"]),
    };
    let tree = paths::target()?.join(directory);
    apt::unpacked_with_dependencies(packages, &tree).map_err(|error| match error {
        Error::Interrupted => error,
        _ => Error::Missing(format!("{program} is not installed and cannot be downloaded: {error}")),
    })?;
    let tree = tree.display();
    Ok(vec![
        "env".into(),
        format!("LD_LIBRARY_PATH={tree}/usr/lib/x86_64-linux-gnu:{tree}/lib/x86_64-linux-gnu"),
        format!("QEMU_MODULE_DIR={tree}/usr/lib/x86_64-linux-gnu/qemu"),
        format!("{tree}/usr/bin/{program}"),
        "-L".into(),
        format!("{tree}/usr/share/qemu"),
        "-L".into(),
        format!("{tree}/usr/share/seabios"),
    ])
}
