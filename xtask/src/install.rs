//! `cargo xtask install`: copies a build into the standard directories under a prefix.
//!
//! ```text
//! PREFIX/bin/ssi, ssi-quick                    the daemons and the commands
//! PREFIX/bin/ssirun, onnode, ...               links to ssi, as is PREFIX/sbin/mount.ssi
//! PREFIX/lib/libssi.so.1, libssi.so            C programs: -lssi
//! PREFIX/include/{ssi,sys}/cluster.h, ssi/process.h
//! PREFIX/lib/ssi/libdlm{,_lt}.so.3             keeps the distribution's; use LD_LIBRARY_PATH=PREFIX/lib/ssi
//! PREFIX/lib/ssi/pbs/qsub, qstat, ...          links to ssi, for a site to add to PATH
//! PREFIX/lib/ssi/slurm/sbatch, srun, ...       the same for Slurm's commands
//! PREFIX/lib/systemd/system/ssi{,-monitor}.service
//! PREFIX/share/ssi/ssi-alerts.yml              alert rules for Prometheus
//! PREFIX/share/man/man{1,3,7}, PREFIX/share/bash-completion/completions/ssi
//! ```
//!
//! Invariant: files are replaced by rename, so a running daemon or program keeps the old file.

use std::ffi::OsStr;
use std::fs;
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};

use crate::error::Error;
use crate::paths;
use crate::run::Cmd;

/// Each program's name in the build directory, and its path under the prefix.
pub const PROGRAMS: [(&str, &str); 2] = [("ssi", "bin/ssi"), ("ssi-quick", "bin/ssi-quick")];
/// Each library's name in the build directory, and its path under the prefix.
pub const LIBRARIES: [(&str, &str); 3] = [
    ("libssi.so", "lib/libssi.so.1"),
    ("liblibdlm.so", "lib/ssi/libdlm.so.3"),
    ("liblibdlm_lt.so", "lib/ssi/libdlm_lt.so.3"),
];
/// Commands that get a link, and completion, under their own name.
const COMMANDS: [&str; 13] = [
    "ssirun",
    "onnode",
    "onall",
    "onclass",
    "fast",
    "fastnode",
    "loads",
    "where_pid",
    "localview",
    "bash-ll",
    "migrate",
    "loadlevel",
    "spawndaemon",
];
const PBS_COMMANDS: [&str; 10] =
    ["qsub", "qstat", "qdel", "qhold", "qrls", "qalter", "qsig", "qrerun", "qselect", "pbsnodes"];
const SLURM_COMMANDS: [&str; 8] =
    ["sbatch", "srun", "salloc", "squeue", "scancel", "sinfo", "sacct", "scontrol"];
const HEADERS: [&str; 3] = ["ssi/cluster.h", "ssi/process.h", "sys/cluster.h"];

#[derive(Debug, clap::Args)]
pub struct Options {
    /// Where to install
    #[arg(long, value_name = "DIR", default_value = "/usr/local")]
    prefix: PathBuf,
    /// Install the build in DIR instead of building
    #[arg(long, value_name = "DIR")]
    from: Option<PathBuf>,
}

/// Runs `cargo xtask install`.
pub fn command(options: &Options) -> Result<(), Error> {
    let prefix = absolute(&options.prefix)?;
    install(&built(options.from.as_deref())?, &prefix)?;
    units(&prefix, &prefix.to_string_lossy())?;
    // mount(8) looks for its helpers only in /sbin.
    if prefix == Path::new("/usr/local") && crate::sys::is_root() {
        link("/usr/local/bin/ssi", Path::new("/sbin/mount.ssi"))?;
    }
    println!("installed in {}", prefix.display());
    if prefix != Path::new("/usr/local") && prefix != Path::new("/usr") {
        println!("    export PATH={0}/bin:$PATH MANPATH={0}/share/man:", prefix.display());
        println!("    cc -I {0}/include program.c -L {0}/lib -Wl,-rpath,{0}/lib -lssi", prefix.display());
    }
    Ok(())
}

fn absolute(path: &Path) -> Result<PathBuf, Error> {
    std::path::absolute(path).map_err(Error::io("find the working directory"))
}

/// The directory that `--from` names, or else a fresh release build.
pub fn built(from: Option<&Path>) -> Result<PathBuf, Error> {
    if let Some(from) = from {
        return absolute(from);
    }
    paths::build("build --release -p node -p libssi -p libdlm -p libdlm_lt")?;
    Ok(paths::target()?.join("release"))
}

/// Writes the systemd units into `tree`, for programs that will be found below `prefix`.
pub fn units(tree: &Path, prefix: &str) -> Result<(), Error> {
    for name in ["ssi.service", "ssi-monitor.service", "ssi-netboot@.service"] {
        let unit = fs::read_to_string(paths::root().join("packaging").join(name));
        let unit = unit.map_err(Error::io(format!("read {name}")))?.replace("@PREFIX@", prefix);
        write(&tree.join("lib/systemd/system").join(name), unit.as_bytes())?;
    }
    Ok(())
}

/// Installs programs, libraries, headers, man pages and completion.
pub fn install(built: &Path, prefix: &Path) -> Result<(), Error> {
    for (from, to) in PROGRAMS {
        put_stripped(&built.join(from), &prefix.join(to), 0o755)?;
    }
    for (from, to) in LIBRARIES {
        put_stripped(&built.join(from), &prefix.join(to), 0o644)?;
    }
    link("libssi.so.1", &prefix.join("lib/libssi.so"))?;
    for header in HEADERS {
        let source = paths::root().join("capi/libssi/include").join(header);
        put(&source, &prefix.join("include").join(header), 0o644)?;
    }
    put(&paths::root().join("packaging/ssi-alerts.yml"), &prefix.join("share/ssi/ssi-alerts.yml"), 0o644)?;
    let ssi = prefix.join("bin/ssi");
    manual(&ssi, prefix)?;
    let completion = Cmd::new([ssi.as_os_str(), "completion".as_ref(), "bash".as_ref()]).checked()?;
    link("../bin/ssi", &prefix.join("sbin/mount.ssi"))?;
    for command in SLURM_COMMANDS {
        link("../../../bin/ssi", &prefix.join("lib/ssi/slurm").join(command))?;
    }
    for command in PBS_COMMANDS {
        link("../../../bin/ssi", &prefix.join("lib/ssi/pbs").join(command))?;
    }
    for command in COMMANDS {
        let path = prefix.join("bin").join(command);
        if path.exists() && !fs::read_link(&path).is_ok_and(|target| target.ends_with("ssi")) {
            println!("{} is another program and is left alone; use `ssi {command}`", path.display());
            continue;
        }
        link("ssi", &path)?;
        link("ssi", &prefix.join("share/bash-completion/completions").join(command))?;
    }
    write(&prefix.join("share/bash-completion/completions/ssi"), &completion.stdout)
}

/// Installs each man page in the directory of its section.
fn manual(ssi: &Path, prefix: &Path) -> Result<(), Error> {
    let man = prefix.join("share/man");
    let fresh = man.join(".ssi-new");
    create(&fresh)?;
    Cmd::new([ssi.as_os_str(), "man".as_ref(), fresh.as_os_str()]).checked()?;
    let pages = fs::read_dir(&fresh).map_err(Error::io("read the manual's pages"))?;
    for page in pages.flatten().map(|page| page.path()) {
        let section = page.extension().and_then(OsStr::to_str).unwrap_or("1").to_owned();
        let to = man.join(format!("man{section}")).join(page.file_name().unwrap_or_default());
        put(&page, &to, 0o644)?;
    }
    fs::remove_dir_all(&fresh).map_err(Error::io("tidy up the manual"))
}

/// Copies a file.
pub fn put(from: &Path, to: &Path, mode: u32) -> Result<(), Error> {
    let content = fs::read(from).map_err(Error::io(format!("read {}", from.display())))?;
    write(to, &content)?;
    fs::set_permissions(to, fs::Permissions::from_mode(mode))
        .map_err(Error::io(format!("give {} its mode", to.display())))
}

/// Copies a program or a library without its debug sections. Its symbols stay, so that backtraces name the functions.
pub fn put_stripped(from: &Path, to: &Path, mode: u32) -> Result<(), Error> {
    let fresh = temporary_path(to)?;
    Cmd::line("strip --strip-debug -o").args([fresh.as_path(), from]).checked()?;
    fs::set_permissions(&fresh, fs::Permissions::from_mode(mode))
        .and_then(|()| fs::rename(&fresh, to))
        .map_err(Error::io(format!("write {}", to.display())))
}

/// Replaces a file atomically, by writing a temporary file and renaming it.
pub fn write(to: &Path, content: &[u8]) -> Result<(), Error> {
    let fresh = temporary_path(to)?;
    fs::write(&fresh, content).map_err(Error::io(format!("write {}", fresh.display())))?;
    fs::rename(&fresh, to).map_err(Error::io(format!("write {}", to.display())))
}

fn link(target: &str, to: &Path) -> Result<(), Error> {
    let fresh = temporary_path(to)?;
    let _ = fs::remove_file(&fresh);
    symlink(target, &fresh)
        .and_then(|()| fs::rename(&fresh, to))
        .map_err(Error::io(format!("link {} to {target}", to.display())))
}

/// A temporary path in the directory of `to`. Creates that directory if necessary.
fn temporary_path(to: &Path) -> Result<PathBuf, Error> {
    create(to.parent().unwrap_or(to))?;
    Ok(to.with_extension("ssi-new"))
}

fn create(directory: &Path) -> Result<(), Error> {
    fs::create_dir_all(directory).map_err(Error::io(format!("make {}", directory.display())))
}

#[cfg(test)]
pub mod tests {
    use super::*;

    /// A stand-in for `ssi`, which prints a shell completion script or writes two man pages.
    const SSI: &str = r#"#include <unistd.h>
        const char *name = "built as " NAME;
        int main(int count, char **words) {
            return execl("/bin/sh", "sh", "-c", "case $0 in man) echo one > $1/ssi.1; echo seven > $1/libssi.7;;"
                " completion) echo complete;; esac", words[1], words[2], NULL);
        }"#;

    /// Makes a build directory below `dir` in which each program and library is a stand-in with debug sections.
    pub fn stand_in_build(dir: &Path) -> PathBuf {
        let built = dir.join("built");
        write(&built.join("ssi.c"), SSI.as_bytes()).unwrap();
        for (name, _) in PROGRAMS.into_iter().chain(LIBRARIES) {
            let compile =
                Cmd::line("cc -g -Wl,--build-id ssi.c -o").args([name, &format!("-DNAME=\"{name}\"")]);
            compile.directory(&built).checked().unwrap();
        }
        built
    }

    #[test]
    fn everything_stands_where_the_tools_look_also_the_second_time() {
        let dir = tempfile::tempdir().unwrap();
        let (built, prefix) = (stand_in_build(dir.path()), dir.path().join("prefix"));
        for _ in 0..2 {
            install(&built, &prefix).unwrap();
            let read =
                |path: &str| String::from_utf8_lossy(&fs::read(prefix.join(path)).unwrap()).into_owned();
            assert!(read("lib/libssi.so").contains("built as libssi.so\0"), "the link names the library");
            assert!(read("lib/ssi/libdlm_lt.so.3").contains("built as liblibdlm_lt.so\0"));
            assert!(
                read("lib/ssi/slurm/srun").contains("built as ssi\0") && !prefix.join("bin/srun").exists()
            );
            assert!(read("lib/ssi/pbs/qsub").contains("built as ssi\0") && !prefix.join("bin/qsub").exists());
            assert_eq!(read("share/man/man1/ssi.1"), "one\n");
            assert_eq!(read("share/man/man7/libssi.7"), "seven\n");
            assert_eq!(read("share/bash-completion/completions/ssi"), "complete\n");
            assert!(read("include/ssi/cluster.h").contains("clusternode_num"));
        }
        let left = fs::read_dir(prefix.join("share/man")).unwrap().count();
        assert_eq!(left, 2, "nothing but the sections is left");
    }
}
