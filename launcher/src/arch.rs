//! Which CPU architectures can run a program.
//!
//! Only a program that is named by a path outside the system's directories is examined. Others are each node's own.

use admin::wire::View;
use base::NodeId;
use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::io::Read;
use std::path::{Path, PathBuf};

#[doc(hidden)]
pub use crate::compat::arch::*;

/// Names as `ssi nodes` shows them, with the ELF machine numbers.
const MACHINES: [(&str, u16); 5] =
    [("x86_64", 62), ("aarch64", 183), ("riscv64", 243), ("powerpc64", 21), ("s390x", 22)];
const SYSTEM_DIRECTORIES: [&str; 6] = ["/usr", "/bin", "/sbin", "/lib", "/opt", "/run/ssi"];

/// Why a program has nowhere to run.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
#[allow(missing_docs, reason = "the messages say it")]
pub enum Error {
    #[error("no node has the architecture {0} (ssi nodes lists them)")]
    NoSuchNodes(String),
    #[error("no available node has a suitable architecture (ssi nodes lists them)")]
    NoneAvailable,
    #[error("{} is not built for {arch}; build it for that as {0}.{arch}", program.display())]
    NotBuilt { program: PathBuf, arch: String },
    #[error("{node} is {arch}, not {wanted}")]
    OtherNode { node: String, arch: String, wanted: String },
}

/// Parses an architecture's name. Accepts Debian's names too.
pub fn parse(text: &str) -> Result<String, String> {
    let lower = text.to_ascii_lowercase();
    let name = match lower.as_str() {
        "amd64" | "x86-64" => "x86_64",
        "arm64" => "aarch64",
        "ppc64el" | "ppc64le" => "powerpc64",
        other => other,
    };
    let known = MACHINES.map(|(name, _)| name);
    if known.contains(&name) { Ok(name.into()) } else { Err(format!("expected one of {}", known.join(", "))) }
}

/// The architecture that this ELF header names.
fn of_header(header: &[u8; 20]) -> Option<&'static str> {
    let machine = [header[18], header[19]];
    let machine = if header[5] == 2 { u16::from_be_bytes(machine) } else { u16::from_le_bytes(machine) };
    let known = MACHINES.iter().find(|(_, number)| *number == machine);
    known.filter(|_| header.starts_with(b"\x7fELF")).map(|(name, _)| *name)
}

fn of_file(path: &Path) -> Option<&'static str> {
    let mut header = [0; 20];
    // Opening a FIFO would block.
    path.is_file().then(|| std::fs::File::open(path)?.read_exact(&mut header))?.ok()?;
    of_header(&header)
}

fn with_suffix(path: &Path, arch: &str) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.extend([".", arch].map(OsStr::new));
    name.into()
}

/// True if the file is a program for another kind of machine than this.
pub(crate) fn is_foreign(path: &Path) -> bool {
    of_file(path).is_some_and(|arch| arch != std::env::consts::ARCH)
}

/// The files that a program's path stands for: itself, and `PROGRAM.ARCH`.
#[derive(Debug)]
pub struct ProgramBuilds {
    program: PathBuf,
    /// The program's path, relative to our working directory.
    path: PathBuf,
    /// What the file itself is built for; `None` if it does not exist.
    own: Option<&'static str>,
}

impl ProgramBuilds {
    /// Examines `program`, which is relative to `directory`. `None`: it is a script, or each node has its own.
    pub fn find(program: &OsStr, directory: &Path) -> Option<ProgramBuilds> {
        let is_system = SYSTEM_DIRECTORIES.iter().any(|system| Path::new(program).starts_with(system));
        if is_system || !program.as_encoded_bytes().contains(&b'/') {
            return None;
        }
        let path = directory.join(program);
        let own = of_file(&path);
        (own.is_some() || !path.exists()).then(|| ProgramBuilds { program: program.into(), path, own })
    }

    /// What to execute on a node of this architecture.
    pub fn select(&self, arch: &str) -> Option<PathBuf> {
        if self.own == Some(arch) {
            return Some(self.program.clone());
        }
        with_suffix(&self.path, arch).is_file().then(|| with_suffix(&self.program, arch))
    }

    /// As [`ProgramBuilds::select`], for a node that the user chose.
    ///
    /// # Errors
    /// The program is built for this machine only, and the node is of another kind.
    pub fn require(&self, arch: &str) -> Result<PathBuf, Error> {
        match self.select(arch) {
            None if self.own == Some(std::env::consts::ARCH) => {
                Err(Error::NotBuilt { program: self.program.clone(), arch: arch.into() })
            }
            selected => Ok(selected.unwrap_or_else(|| self.program.clone())),
        }
    }
}

/// The nodes that have the architecture `wanted` and can run the program. `None`: there is no restriction, also when
/// no node seems able to; the attempt then gives the exact error.
///
/// # Errors
/// No node has the architecture `wanted`.
pub fn suitable(
    view: &View,
    builds: Option<&ProgramBuilds>,
    wanted: Option<&str>,
) -> Result<Option<BTreeSet<NodeId>>, Error> {
    let all: BTreeSet<&str> = view.nodes.iter().map(|node| node.arch.as_str()).collect();
    let archs: BTreeSet<&str> = match (wanted, builds) {
        (Some(wanted), _) if !all.contains(wanted) => return Err(Error::NoSuchNodes(wanted.into())),
        (Some(wanted), _) => [wanted].into(),
        (None, Some(builds)) => all.iter().copied().filter(|arch| builds.select(arch).is_some()).collect(),
        (None, None) => return Ok(None),
    };
    let nodes =
        view.nodes.iter().filter(|node| archs.contains(node.arch.as_str())).map(|node| node.node_id());
    Ok((!archs.is_empty() && archs != all).then(|| nodes.collect()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use admin::wire::Node;

    fn elf(machine: u8) -> Vec<u8> {
        [&b"\x7fELF\x02\x01"[..], &[0; 12], &[machine, 0]].concat()
    }

    #[test]
    fn programs_go_to_nodes_that_can_run_them() {
        let dir = tempfile::tempdir().unwrap();
        let files =
            [("arm", elf(183)), ("both", elf(62)), ("both.aarch64", elf(183)), ("bare.x86_64", elf(62))];
        for (name, bytes) in files.into_iter().chain([("script", b"#!/bin/sh\n# long enough\n".to_vec())]) {
            std::fs::write(dir.path().join(name), bytes).unwrap();
        }
        let node = |id, arch: &str| Node { id, arch: arch.into(), ..Node::default() };
        let view = View { nodes: vec![node(1, "x86_64"), node(2, "aarch64")], ..View::default() };
        let find = |program: &str| ProgramBuilds::find(program.as_ref(), dir.path());
        let nodes = |program, wanted| {
            let nodes = suitable(&view, find(program).as_ref(), wanted).unwrap();
            nodes.map(|nodes| nodes.iter().map(|node| node.0).collect::<Vec<_>>())
        };
        assert_eq!((nodes("./arm", None), nodes("./bare", None)), (Some(vec![2]), Some(vec![1])));
        for anywhere in ["./both", "./script", "./missing", "arm", "/bin/sh"] {
            assert_eq!(nodes(anywhere, None), None, "{anywhere}");
        }
        assert_eq!(nodes("./both", Some("aarch64")), Some(vec![2]));
        assert!(suitable(&view, None, Some("s390x")).is_err());
        let both = find("./both").unwrap();
        assert_eq!(
            ["x86_64", "aarch64"].map(|arch| both.select(arch).unwrap()),
            ["./both", "./both.aarch64"].map(PathBuf::from)
        );
        assert_eq!((parse("ARM64").as_deref(), parse("itanium").is_err()), (Ok("aarch64"), true));
    }
}
