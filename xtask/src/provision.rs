//! The systems and programs that the tests of provisioning need, below `target/`.

use crate::debian::Release;
use crate::error::Error;
use crate::setup::{self, Prerequisites};
use crate::{apt, install, paths, sys, vm};

/// Makes a minimal Debian with sudo, an MPI library and NumPy, once. Only root can, and only root's tests need it.
pub fn debian() -> Result<(), Error> {
    if !sys::is_root() || setup::program("apt-get").is_none() {
        return Ok(());
    }
    setup::packages_for(Prerequisites::SharedRoot)?;
    apt::staged(&paths::target()?.join("shared-root"), |_, tree| {
        let options = [
            "--include=sudo,libcap2-bin,libmpich12,python3-numpy",
            "--dpkgopt=path-exclude=/usr/share/doc/*",
            "--dpkgopt=path-exclude=/usr/share/locale/*",
        ];
        Release::of_host().bootstrap(&options, tree)
    })
}

/// Provides what the long tests need. Installing chrony would start it.
pub fn set_up() -> Result<(), Error> {
    if !sys::is_root() || setup::program("apt-get").is_none() {
        return Ok(());
    }
    apt::unpacked_with_dependencies(&["chrony"], &paths::target()?.join("chrony"))?;
    if cfg!(target_arch = "x86_64") {
        boot_tools()?;
    }
    debian()
}

/// Unpacks dnsmasq, iPXE and a kernel with its modules, and adds the script `qemu`.
fn boot_tools() -> Result<(), Error> {
    setup::packages_for(Prerequisites::Verbs)?;
    let (directory, index) = (paths::target()?.join("netboot"), apt::AptIndex::Host);
    apt::staged(&directory, |stage, tree| {
        let kernel = vm::download_kernel(stage, vm::Arch::X86_64)?;
        index.download(&index.with_dependencies(&["dnsmasq-base", "ipxe", "ipxe-qemu"])?, stage)?;
        apt::unpack(stage, tree)?;
        apt::link_to_usr(tree)?;
        vm::depmod(tree, kernel.trim_start_matches("linux-image-"))
    })?;
    let qemu: Vec<_> = vm::qemu(vm::Arch::X86_64)?.into_iter().map(vm::quoted).collect();
    install::write(&directory.join("qemu"), format!("exec {} \"$@\"\n", qemu.join(" ")).as_bytes())
}
