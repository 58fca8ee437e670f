//! The programs that benchmarks compare with, whose Debian packages would start or enable a service.
//!
//! A peer that is not installed is unpacked under `target/`. Scripts in `target/peers` start its programs with its own
//! libraries, so that no library path slows down the commands that are being timed.

use std::ffi::OsString;
use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use crate::error::Error;
use crate::vm::quoted;
use crate::{apt, install, paths, setup};

/// A set of Debian packages.
pub struct PeerPackages {
    /// The directory for these packages, under `target/`.
    directory: &'static str,
    packages: &'static [&'static str],
    /// The programs that the benchmarks look up in `PATH`.
    programs: &'static [&'static str],
}

/// OpenSSH. The end-to-end tests use the same directory.
pub const OPENSSH: PeerPackages = PeerPackages {
    directory: "openssh",
    packages: &["openssh-server", "openssh-sftp-server"],
    programs: &["sshd"],
};
pub const SSHFS: PeerPackages =
    PeerPackages { directory: "sshfs", packages: &["sshfs"], programs: &["sshfs"] };
pub const IPERF: PeerPackages =
    PeerPackages { directory: "iperf3", packages: &["iperf3"], programs: &["iperf3"] };
pub const COROSYNC: PeerPackages =
    PeerPackages { directory: "corosync", packages: &["corosync"], programs: &["corosync"] };
pub const KEEPALIVED: PeerPackages =
    PeerPackages { directory: "keepalived", packages: &["keepalived"], programs: &["keepalived"] };
pub const LAMMPS: PeerPackages =
    PeerPackages { directory: "lammps", packages: &["lammps"], programs: &["lmp"] };
pub const CEPH: PeerPackages = PeerPackages {
    directory: "ceph",
    packages: &["ceph-mon", "ceph-osd", "ceph-mds", "ceph-fuse"],
    programs: &[],
};
pub const MOOSEFS: PeerPackages = PeerPackages {
    directory: "moosefs",
    packages: &["moosefs-master", "moosefs-chunkserver", "moosefs-client"],
    programs: &["mfsmaster", "mfschunkserver", "mfsmount", "mfssetgoal", "mfssettrashtime", "mfsfileinfo"],
};

impl PeerPackages {
    /// Unpacks the packages and their missing dependencies, unless that was done before. Returns their root.
    pub fn unpack(&self) -> Result<PathBuf, Error> {
        let tree = paths::target()?.join(self.directory);
        apt::unpacked_with_dependencies(self.packages, &tree)?;
        Ok(tree)
    }

    /// Makes the programs available in [`search_path`].
    pub fn provide(&self) -> Result<(), Error> {
        if self.programs.iter().all(|name| setup::program(name).is_some()) {
            return Ok(());
        }
        if setup::program("apt-get").is_none() {
            return Err(Error::Missing(format!("please install {}", self.programs.join(", "))));
        }
        let (tree, wrappers) = (self.unpack()?, wrappers()?);
        self.programs.iter().try_for_each(|name| write_wrapper(&tree, name, &wrappers))
    }
}

/// The benchmarks' `PATH`: ours, then the sbin directories, then the unpacked peers.
pub fn search_path() -> Result<OsString, Error> {
    let mut path = std::env::var_os("PATH").unwrap_or_else(|| "/usr/bin:/bin".into());
    path.push(":/usr/local/sbin:/usr/sbin:/sbin:");
    path.push(wrappers()?);
    Ok(path)
}

fn wrappers() -> Result<PathBuf, Error> {
    Ok(paths::target()?.join("peers"))
}

/// Writes a script into `wrappers` that runs the program `name` of `tree`.
fn write_wrapper(tree: &Path, name: &str, wrappers: &Path) -> Result<(), Error> {
    let mut candidates = ["usr/sbin", "usr/bin", "sbin", "bin"].iter().map(|bin| tree.join(bin).join(name));
    let program = candidates.find(|path| path.is_file()).ok_or_else(|| {
        Error::Missing(format!("{name} is not in {}: remove that directory and try again", tree.display()))
    })?;
    // OpenSSH 10 consists of several programs, and some tools of MooseFS 4 are scripts that run others.
    let parts = [("SshdSessionPath", "sshd-session"), ("SshdAuthPath", "sshd-auth")];
    let options: String = parts
        .map(|(key, part)| (key, tree.join("usr/lib/openssh").join(part)))
        .iter()
        .filter(|(_, path)| name == "sshd" && path.exists())
        .map(|(key, path)| format!(" -o {}", quoted(format!("{key} \"{}\"", path.display()))))
        .collect();
    let tools = quoted(tree.join("usr/bin"));
    let (tree, arch) = (tree.display(), std::env::consts::ARCH);
    let libraries = format!("{tree}/usr/lib/{arch}-linux-gnu:{tree}/lib/{arch}-linux-gnu");
    let script = format!(
        "#!/bin/sh\nexport LD_LIBRARY_PATH={} PATH=\"$PATH\":{tools}\nexec {}{options} \"$@\"\n",
        quoted(libraries),
        quoted(program)
    );
    let wrapper = wrappers.join(name);
    install::write(&wrapper, script.as_bytes())?;
    fs::set_permissions(&wrapper, fs::Permissions::from_mode(0o755))
        .map_err(Error::io(format!("make {} executable", wrapper.display())))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::run::Cmd;

    #[test]
    fn a_wrapper_passes_on_its_arguments_and_the_libraries() {
        let dir = tempfile::tempdir().unwrap();
        let (tree, wrappers) = (dir.path().join("it's a tree"), dir.path().join("peers"));
        fs::create_dir_all(tree.join("usr/sbin")).unwrap();
        std::os::unix::fs::symlink("/bin/sh", tree.join("usr/sbin/peer")).unwrap();
        write_wrapper(&tree, "peer", &wrappers).unwrap();
        let run = Cmd::new(["sh"]).args([wrappers.join("peer")]).args([
            "-c",
            "echo \"$0 $LD_LIBRARY_PATH\"",
            "a b",
        ]);
        let printed = run.checked().unwrap().text();
        assert!(printed.starts_with(&format!("a b {}/usr/lib/", tree.display())), "{printed}");
        assert!(
            write_wrapper(&tree, "absent", &wrappers).unwrap_err().to_string().contains("absent is not in")
        );
    }
}
