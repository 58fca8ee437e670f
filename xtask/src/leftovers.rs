//! Finds and removes what a cluster left behind: processes, namespaces, mounts and files.
//!
//! Invariant: a process belongs to a cluster if it runs the cluster's program and its command line or environment names the
//! cluster's directory, or if it is in a namespace that such a process or a descendant had. A user's shell that merely has
//! SSI_DIR set never belongs to one, nor do this process and its ancestors.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use crate::sys::{self, Signal, SignalTarget};

/// How long the kernel may take to release the resources of killed processes.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(5);
/// We must poll, because only a parent is notified of a process's exit.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
const NAMESPACES: [&str; 6] = ["mnt", "net", "pid", "ipc", "uts", "user"];

/// The resources of a running cluster, recorded to detect leaks.
pub struct ClusterFootprint {
    program: PathBuf,
    dir: PathBuf,
    namespaces: BTreeSet<PathBuf>,
}

impl ClusterFootprint {
    /// Records the running cluster of `program` in `dir`.
    pub fn of(program: &Path, dir: &Path) -> Self {
        let own = namespaces_of("self");
        let all = with_descendants(members(program, dir));
        let all = all.iter().flat_map(|pid| namespaces_of(&pid.to_string()));
        let namespaces = all.filter(|namespace| !own.contains(namespace)).collect();
        Self { program: program.to_owned(), dir: dir.to_owned(), namespaces }
    }

    /// The number of namespaces that the cluster's processes use, excluding ours.
    pub fn namespaces(&self) -> usize {
        self.namespaces.len()
    }

    /// Waits a few seconds for everything to disappear, even after ^C, and returns what remains.
    pub fn settled(&self) -> Vec<String> {
        let until = Instant::now() + RELEASE_TIMEOUT;
        loop {
            let left = self.remains();
            // If the sleep fails, stop waiting.
            if left.is_empty() || Instant::now() > until || sys::poll(&[], POLL_INTERVAL).is_err() {
                return left;
            }
        }
    }

    /// One line for each resource that still exists.
    pub fn remains(&self) -> Vec<String> {
        let mut left: Vec<String> = Vec::new();
        left.extend(
            members(&self.program, &self.dir).iter().map(|pid| describe_process(*pid, "belongs to it")),
        );
        for pid in pids() {
            let inside = namespaces_of(&pid.to_string());
            if let Some(namespace) = inside.intersection(&self.namespaces).next() {
                left.push(describe_process(pid, &format!("is in its namespace {}", namespace.display())));
            }
        }
        left.extend(mounts_naming(&fs::read("/proc/self/mountinfo").unwrap_or_default(), &self.dir));
        if self.dir.exists() {
            left.push(format!("file {}", self.dir.display()));
        }
        left
    }
}

/// Kills and removes whatever remains of the cluster of `program` in `dir`. The processes in a node's pid namespace die with its
/// init.
pub fn remove_by_force(program: &Path, dir: &Path) {
    for pid in members(program, dir) {
        sys::send(SignalTarget::Process(pid), Signal::Kill);
    }
    if dir.exists()
        && let Err(error) = fs::remove_dir_all(dir)
    {
        eprintln!("xtask: cannot remove {}: {error}", dir.display());
    }
}

/// The processes of one node of that cluster, its supervisor first.
pub fn of_node(program: &Path, dir: &Path, node: u32) -> Vec<u32> {
    let is_supervisor = |pid: &u32| {
        let read = |file| fs::read_to_string(format!("/proc/{pid}/{file}")).unwrap_or_default();
        read("comm").trim_end() == "ssi-keeper" && read("cmdline").contains(&format!("--index\0{node}\0"))
    };
    with_descendants(members(program, dir).into_iter().filter(is_supervisor).collect())
}

/// Processes that run `program` and name `dir`.
fn members(program: &Path, dir: &Path) -> Vec<u32> {
    let ours = self_and_ancestors();
    let runs =
        |pid: &u32| fs::read_link(format!("/proc/{pid}/exe")).is_ok_and(|exe| is_program(&exe, program));
    let named = |pid: &u32| {
        ["cmdline", "environ"].iter().any(|file| {
            let text = fs::read(format!("/proc/{pid}/{file}")).unwrap_or_default();
            mentions(&text, dir)
        })
    };
    pids().into_iter().filter(|pid| !ours.contains(pid)).filter(runs).filter(named).collect()
}

/// True if the target of /proc/PID/exe is `program`, even if that has since been rebuilt.
fn is_program(exe: &Path, program: &Path) -> bool {
    let exe = exe.as_os_str().as_encoded_bytes();
    exe.strip_suffix(b" (deleted)").unwrap_or(exe) == program.as_os_str().as_encoded_bytes()
}

fn with_descendants(mut family: Vec<u32>) -> Vec<u32> {
    let parents: Vec<(u32, u32)> =
        pids().into_iter().filter_map(|pid| Some((pid, parent_of(pid)?))).collect();
    let mut at = 0;
    while let Some(parent) = family.get(at).copied() {
        let children =
            parents.iter().filter(|(pid, of)| *of == parent && !family.contains(pid)).map(|(pid, _)| *pid);
        let children: Vec<u32> = children.collect();
        family.extend(children);
        at += 1;
    }
    family
}

/// This process and its ancestors.
fn self_and_ancestors() -> Vec<u32> {
    let mut line = vec![std::process::id()];
    while let Some(parent) = line.last().and_then(|pid| parent_of(*pid)).filter(|pid| *pid > 0) {
        line.push(parent);
    }
    line
}

fn parent_of(pid: u32) -> Option<u32> {
    let status = fs::read(format!("/proc/{pid}/status")).ok()?;
    String::from_utf8_lossy(&status).lines().find_map(|line| line.strip_prefix("PPid:"))?.trim().parse().ok()
}

/// The lines of `mountinfo` that name `dir` anywhere: as the mount point, as the source or in an option.
fn mounts_naming(mountinfo: &[u8], dir: &Path) -> Vec<String> {
    let unescape = |line: &str| {
        line.replace(r"\040", " ").replace(r"\011", "\t").replace(r"\012", "\n").replace(r"\134", r"\")
    };
    let mountinfo = String::from_utf8_lossy(mountinfo);
    let named = mountinfo.lines().filter(|line| mentions(unescape(line).as_bytes(), dir));
    named.map(|line| format!("mount {line}")).collect()
}

fn pids() -> Vec<u32> {
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok()).collect()
}

fn namespaces_of(pid: &str) -> BTreeSet<PathBuf> {
    NAMESPACES.iter().filter_map(|kind| fs::read_link(format!("/proc/{pid}/ns/{kind}")).ok()).collect()
}

fn describe_process(pid: u32, why: &str) -> String {
    let cmdline = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
    let cmdline = String::from_utf8_lossy(&cmdline).replace('\0', " ");
    format!("process {pid} ({}) {why}", cmdline.trim_end())
}

/// True if `text` contains the path `dir`, and not just as the prefix of a longer name.
fn mentions(text: &[u8], dir: &Path) -> bool {
    let dir = dir.as_os_str().as_encoded_bytes();
    let continues_name = |byte: &u8| byte.is_ascii_alphanumeric() || b"-_.".contains(byte);
    text.windows(dir.len())
        .enumerate()
        .any(|(at, part)| part == dir && !text.get(at + dir.len()).is_some_and(continues_name))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::run::{Cmd, until};

    #[test]
    fn a_path_is_not_found_in_a_longer_one() {
        let dir = Path::new("/tmp/ssi-demo-12");
        assert!(
            mentions(b"ssid\0--dir\0/tmp/ssi-demo-12\0", dir) && mentions(b"a=/tmp/ssi-demo-12/node1", dir)
        );
        assert!(
            !mentions(b"/tmp/ssi-demo-123", dir) && !mentions(b"/tmp/ssi-demo-1", dir) && !mentions(b"", dir)
        );
    }

    #[test]
    fn a_mount_is_found_despite_escapes_and_odd_neighbours() {
        let mountinfo = b"30 22 0:25 / /media/\xff rw - vfat /dev/sdb rw\n31 22 0:26 / /tmp/a\\040b/ssi rw - fuse ssi rw\n";
        assert_eq!(
            mounts_naming(mountinfo, Path::new("/tmp/a b")),
            [r"mount 31 22 0:26 / /tmp/a\040b/ssi rw - fuse ssi rw"]
        );
    }

    fn sleep() -> PathBuf {
        fs::canonicalize(crate::setup::program("sleep").unwrap()).unwrap()
    }

    fn unused(name: &str) -> PathBuf {
        std::env::temp_dir().join(format!("ssi-leftovers-{name}-{}", std::process::id()))
    }

    #[test]
    fn a_process_that_names_the_directory_is_left_over_until_it_is_ended() {
        let (program, dir) = (sleep(), unused("process"));
        let mut running = Cmd::line("sleep 100").env("SSI_DIR", &dir).start().unwrap();
        let timeout = Duration::from_secs(10);
        let seen = until(timeout, || Ok((!members(&program, &dir).is_empty()).then_some(()))).unwrap();
        assert_eq!(seen, Some(()));
        let footprint = ClusterFootprint::of(&program, &dir);
        let left = footprint.remains().join("\n");
        assert!(left.contains("(sleep 100) belongs to it"), "{left}");
        remove_by_force(&program, &dir);
        running.wait(timeout).unwrap();
        assert_eq!(footprint.settled(), Vec::<String>::new());
    }

    #[test]
    fn a_shell_that_only_has_the_variable_is_left_alone() {
        let dir = unused("shell");
        let mut running =
            Cmd::new(["sh", "-c", "echo here; read forever"]).env("SSI_DIR", &dir).start().unwrap();
        running.writes_within(Duration::from_secs(10)).unwrap();
        assert!(ClusterFootprint::of(&sleep(), &dir).remains().is_empty());
    }

    #[test]
    fn a_process_in_a_namespace_of_the_cluster_is_left_over() {
        let (program, dir) = (sleep(), unused("namespace"));
        let kinds = if sys::is_root() { "-n" } else { "-Urn" };
        if Cmd::new(["unshare", kinds, "true"]).checked().is_err() {
            println!("skipped: no network namespaces here");
            return;
        }
        let script = format!("SSI_DIR={} sleep 100 & echo both; read forever; sleep 101", dir.display());
        let mut running = Cmd::new(["unshare", kinds, "sh", "-c", &script]).start().unwrap();
        let timeout = Duration::from_secs(10);
        let seen = until(timeout, || Ok((!members(&program, &dir).is_empty()).then_some(()))).unwrap();
        assert_eq!(seen, Some(()));
        let footprint = ClusterFootprint::of(&program, &dir);
        assert!(footprint.namespaces() > 0);
        remove_by_force(&program, &dir);
        // The parent shell is not a process of the cluster, so only its network namespace identifies it as a leftover.
        let left = until(timeout, || {
            let left = footprint.remains().join("\n");
            Ok((!left.contains("belongs to it")).then_some(left))
        });
        running.stop();
        let left = left.unwrap().unwrap();
        assert!(left.contains("is in its namespace"), "{left}");
        assert_eq!(footprint.settled(), Vec::<String>::new());
    }

    #[test]
    fn a_file_is_left_over_until_it_is_removed() {
        let (program, dir) = (sleep(), unused("file"));
        fs::create_dir_all(dir.join("node1")).unwrap();
        let footprint = ClusterFootprint::of(&program, &dir);
        assert_eq!(footprint.remains(), [format!("file {}", dir.display())]);
        remove_by_force(&program, &dir);
        assert!(footprint.remains().is_empty());
    }

    #[test]
    fn we_and_our_parents_are_never_left_over() {
        let line = self_and_ancestors();
        assert!(line.contains(&std::process::id()) && line.len() > 1, "{line:?}");
    }
}
