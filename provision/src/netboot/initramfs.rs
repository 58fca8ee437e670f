//! Builds a diskless machine's whole host system: busybox, SSI, their libraries and the network drivers.

use super::{IMAGE_FILE, Image, Refusal};
use crate::error::{Error, at};
use crate::system;
use sha2::{Digest, Sha256};
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, symlink};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

const DIRECTORIES: [&str; 10] =
    ["bin", "dev", "etc", "mnt", "proc", "run", "sbin", "sys", "tmp", "var/lib/ssi"];
const ETHERNET: [&str; 4] = ["/drivers/net/ethernet/", "/drivers/net/phy/", "/virtio_net.", "/virtio_pci."];
/// Some drivers ask for it without declaring that.
const CHECKSUM: &str = "crc32c_generic";
/// The endings of compressed modules, and the programs that unpack them. Busybox's modprobe cannot load zstd, and the
/// others only in some builds.
const COMPRESSIONS: [(&str, &str); 3] = [(".zst", "zstd"), (".xz", "xz"), (".gz", "gzip")];

/// The directory in which the system is assembled.
struct Stage {
    top: PathBuf,
    /// The keys in the node's key file, as they are written there.
    keys: Vec<String>,
}

impl Stage {
    fn target(&self, path: &Path) -> Result<PathBuf, Error> {
        if path.components().any(|part| part == std::path::Component::ParentDir) {
            return Err(Refusal::Unsafe(path.display().to_string()).into());
        }
        let target = self.top.join(path.strip_prefix("/").unwrap_or(path));
        fs::create_dir_all(target.with_file_name("")).map_err(at(path)).map(|()| target)
    }

    fn copy(&self, source: &Path, path: &Path) -> Result<(), Error> {
        fs::copy(source, self.target(path)?).map(drop).map_err(at(source))
    }

    fn libraries_of(&self, program: &Path) -> Result<(), Error> {
        let listed = Command::new(system::program("ldd")?)
            .arg(program)
            .env_remove("LD_LIBRARY_PATH")
            .output()
            .map_err(at(program))?;
        let text = String::from_utf8_lossy(&listed.stdout);
        text.split_whitespace()
            .map(Path::new)
            .filter(|word| word.is_absolute())
            .try_for_each(|library| self.copy(library, library))
    }

    fn program(&self, source: &Path) -> Result<(), Error> {
        let path = Path::new("bin").join(source.file_name().unwrap_or_default());
        // The image stays in memory, and most of an unstripped build is debug information.
        match system::program("strip") {
            Ok(strip) => system::run(Command::new(strip).arg("-o").arg(self.target(&path)?).arg(source))?,
            Err(_) => self.copy(source, &path)?,
        }
        self.libraries_of(source)
    }

    /// Adds what the administrator has named, following links.
    fn include(&self, path: &Path) -> Result<(), Error> {
        if path.is_dir() {
            let entries = system::entries(path)?.into_iter().map(|entry| entry.path());
            let is_wanted =
                |each: &PathBuf| (each.is_file() || each.is_dir()) && Some(&**each) != self.top.parent();
            return entries.filter(is_wanted).try_for_each(|each| self.include(&each));
        } else if !path.is_file() {
            return Err(Refusal::Missing(path.into(), "--include takes a file or a directory").into());
        }
        let content = fs::read(path).map_err(at(path))?;
        if self.keys.iter().any(|key| String::from_utf8_lossy(&content).contains(key)) {
            return Err(Refusal::Secret(path.into()).into());
        } else if path.metadata().map_err(at(path))?.mode() & 0o004 == 0 {
            return Err(Refusal::Private(path.into()).into());
        } else if content.starts_with(b"\x7fELF") {
            self.libraries_of(path)?;
        }
        self.copy(path, path)
    }

    fn modules(&self, kernel: &Path, named: &[String]) -> Result<(), Error> {
        let kernel = kernel.canonicalize().map_err(at(kernel))?;
        let name = kernel.file_name().unwrap_or_default().to_string_lossy();
        let place = Path::new("lib/modules").join(name.split_once('-').unwrap_or_default().1);
        let source = kernel.ancestors().nth(2).unwrap_or("/".as_ref()).join(&place);
        let missing =
            |name| Refusal::Missing(source.join(name), "install the kernel's modules, and run depmod");
        let read = |name| fs::read_to_string(source.join(name)).map_err(|_| missing(name));
        let (dependencies, built_in) = (read("modules.dep")?, read("modules.builtin")?);
        let name_of = |line: &str| {
            line.split(".ko").next().and_then(|path| path.rsplit('/').next()).unwrap_or("").replace('-', "_")
        };
        let wanted: Vec<_> = named.iter().map(|name| name_of(name)).chain(["fuse".into()]).collect();
        let known: BTreeSet<_> = dependencies.lines().chain(built_in.lines()).map(name_of).collect();
        if let Some(name) = wanted.iter().find(|name| !known.contains(*name)) {
            return Err(Refusal::NoModule(name.clone()).into());
        }
        let is_ethernet = |line: &str| {
            line.split(':').next().is_some_and(|own| ETHERNET.iter().any(|part| own.contains(part)))
        };
        let is_needed = |line: &&str| {
            wanted.contains(&name_of(line))
                || name_of(line) == CHECKSUM
                || named.is_empty() && is_ethernet(line)
        };
        let files = dependencies
            .lines()
            .filter(is_needed)
            .flat_map(|line| line.split([':', ' ']).filter(|word| !word.is_empty()));
        for file in files.chain(["modules.alias", "modules.builtin"]).collect::<BTreeSet<_>>() {
            self.copy_unpacked(&source, &place, file)?;
        }
        let plain = COMPRESSIONS
            .iter()
            .fold(dependencies.clone(), |text, (ending, _)| text.replace(&format!(".ko{ending}"), ".ko"));
        let list = self.target(&place.join("modules.dep"))?;
        fs::write(&list, plain).map_err(at(&list))
    }

    /// Copies `file` from the directory `source` to `place`. A compressed file is unpacked, and loses its ending.
    fn copy_unpacked(&self, source: &Path, place: &Path, file: &str) -> Result<(), Error> {
        let packed =
            COMPRESSIONS.iter().find_map(|(ending, program)| Some((file.strip_suffix(ending)?, program)));
        let source = source.join(file);
        let Some((plain, program)) = packed else { return self.copy(&source, &place.join(file)) };
        let target = self.target(&place.join(plain))?;
        let input = File::open(&source).map_err(at(&source))?;
        let output = File::create(&target).map_err(at(&target))?;
        system::run(Command::new(system::program(program)?).arg("-dc").stdin(input).stdout(output))
    }

    /// All paths, each directory before its entries.
    fn paths(&self) -> Result<BTreeSet<PathBuf>, Error> {
        let (mut paths, mut pending) = (BTreeSet::new(), vec![PathBuf::from(".")]);
        while let Some(path) = pending.pop() {
            if self.top.join(&path).is_dir() {
                pending.extend(
                    system::entries(&self.top.join(&path))?.iter().map(|entry| path.join(entry.file_name())),
                );
            }
            paths.insert(path);
        }
        Ok(paths)
    }

    /// Depends only on what the machines run, so that writing the same image again outdates none.
    fn id(&self, image: &Image) -> Result<String, Error> {
        let mut hash = Sha256::new_with_prefix(&image.append);
        hash.update(fs::read(&image.kernel).map_err(at(&image.kernel))?);
        for path in self.paths()?.iter().filter(|path| self.top.join(path).is_file()) {
            hash.update(path.as_os_str().as_bytes());
            hash.update(fs::read(self.top.join(path)).map_err(at(path))?);
        }
        Ok(hash.finalize()[..8].iter().map(|byte| format!("{byte:02x}")).collect())
    }
}

/// Writes the archive to `output`, and returns the image's id. `settings` are shell variables for /init.
pub fn build(
    image: &Image,
    settings: &str,
    key_file: &Path,
    scratch: &Path,
    output: &Path,
) -> Result<String, Error> {
    let keys = fs::read_to_string(key_file).map_err(at(key_file))?;
    let keys = keys.split_whitespace().filter(|word| word.len() >= 32).map(String::from).collect();
    let (stage, busybox) = (Stage { top: scratch.join("stage"), keys }, system::program("busybox")?);
    DIRECTORIES.iter().try_for_each(|name| fs::create_dir_all(stage.top.join(name))).map_err(at(scratch))?;
    stage.modules(&image.kernel, &image.modules)?;
    let put = |path: &str, text: &str, mode| system::write(&stage.top.join(path), text.as_bytes(), mode);
    put("etc/passwd", "root:x:0:0::/:/bin/sh\n", 0o644)?;
    put("etc/hosts", "127.0.0.1 localhost\n::1 localhost\n", 0o644)?;
    image
        .included
        .iter()
        .try_for_each(|path| stage.include(&std::path::absolute(path).map_err(at(path))?))?;
    // The data daemon needs options that busybox's stat lacks.
    image
        .programs
        .iter()
        .chain([&busybox, &system::program("stat")?])
        .try_for_each(|program| stage.program(program))?;
    put("init", include_str!("init.sh"), 0o755)?;
    put("etc/netboot", settings, 0o644)?;
    // The kernel runs this path when a driver needs another one.
    let _ = symlink("../bin/busybox", stage.top.join("sbin/modprobe"));
    let (id, list) = (stage.id(image)?, scratch.join("list"));
    put(&format!("etc/{IMAGE_FILE}"), &id, 0o644)?;
    let names: Vec<_> =
        stage.paths()?.iter().flat_map(|path| [path.as_os_str().as_bytes(), b"\n"].concat()).collect();
    let names = fs::write(&list, names).and_then(|()| File::open(&list)).map_err(at(&list))?;
    let mut cpio = Command::new(busybox);
    cpio.args(["cpio", "-o", "-H", "newc"]).current_dir(&stage.top).stdin(names);
    system::run(cpio.stdout(Stdio::from(File::create(output).map_err(at(output))?)))?;
    File::open(output).and_then(|archive| archive.sync_all()).map_err(at(output)).map(|()| id)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn compressed_modules_are_staged_unpacked() {
        if COMPRESSIONS.iter().any(|(_, program)| system::program(program).is_err()) {
            return println!("skipped: needs zstd, xz and gzip");
        }
        let directory = tempfile::tempdir().unwrap();
        let prepare =
            "mkdir -p boot lib/modules/6.8/kernel/drivers/net/ethernet; touch boot/vmlinuz-6.8; cd lib/modules/6.8
            touch modules.alias modules.builtin; nic=kernel/drivers/net/ethernet/e1000e.ko
            echo nic | zstd > $nic.zst; echo ptp | xz > ptp.ko.xz; echo fuse | gzip > fuse.ko.gz
            printf '%s\\n' \"$nic.zst: ptp.ko.xz\" ptp.ko.xz: fuse.ko.gz: > modules.dep";
        system::run(Command::new("sh").args(["-ec", prepare]).current_dir(&directory)).unwrap();
        let stage = Stage { top: directory.path().join("stage"), keys: Vec::new() };
        stage.modules(&directory.path().join("boot/vmlinuz-6.8"), &[]).unwrap();
        let read = |name| fs::read_to_string(stage.top.join("lib/modules/6.8").join(name)).unwrap();
        let nic = "kernel/drivers/net/ethernet/e1000e.ko";
        assert_eq!([nic, "ptp.ko", "fuse.ko"].map(read), ["nic\n", "ptp\n", "fuse\n"]);
        assert_eq!(read("modules.dep"), format!("{nic}: ptp.ko\nptp.ko:\nfuse.ko:\n"));
    }
}
