//! The node view: the root filesystem that all of this node's cluster processes see.
//!
//! ```text
//!  /                a private tmpfs, read-only because files created there would be lost
//!  /bin /etc /...   the host's top-level entries, bound (links are recreated)
//!  /etc/hosts, /etc/profile  covered by the node's own, read-only (see ETC_FILES)
//!  /dev             the host's, bound;  /dev/shm, /dev/mqueue private
//!  /run             private, the host's entries bound in
//!  /run/ssi/localproc  procfs of the view's pid namespace
//!  /run/ssi/bin        the executable (and ssi-quick), and a link for each user command
//!  /run/ssi/admin.sock a link into /run/ssi/admin, which is the admin socket's directory, bound
//!  /run/ssi/node       a dangling link whose target is the node id
//!  /run/ssi/filesystem a link to /ssi
//!  /run/ssi/closed     empty: the working directory of commands started from an inaccessible one
//!  /run/ssi/empty      the working directory of commands from a host's directory that the shared root lacks
//!  /run/ssi/restore    the stub that a migrating process is restored into
//!  /run/ssi/cores      where a shadow dumps its own core, removed after its exit
//!  /proc            FUSE, served by ssid        (default_permissions: the kernel checks owner and mode)
//!  /ssi             FUSE, served by ssid --data (default_permissions; set-user-id and device nodes have no effect)
//! ```
//!
//! Invariant: these mounts never propagate to the host. `enter` touches no path below the FUSE mounts /proc and /ssi, which no
//! daemon serves yet.

mod device;

pub use crate::pid_space::root;

use crate::init::Error;
use crate::procfs::HidePid;
use crate::sys::kernel_file::read_text;
use base::NodeId;
use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;
use rustix::mount::{MountFlags, MountPropagationFlags, UnmountFlags};
use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};

#[doc(hidden)]
pub use crate::compat::view::*;

/// The configuration of a node view (the node's namespaces). All paths are the host's.
#[derive(Clone, Debug)]
pub struct ViewConfig {
    /// An empty directory, created if missing, in which the new root is assembled.
    pub scaffold: PathBuf,
    /// The host name that the node's processes see.
    pub hostname: String,
    /// The node's number.
    pub node: NodeId,
    /// The admin socket; its directory is bound.
    pub admin_socket: PathBuf,
    /// The executable.
    pub binary: PathBuf,
    /// The small, fast-starting executable for `ssi-init` and the commands that it supports, if there is one.
    pub quick: Option<PathBuf>,
    /// The command names to link in `/run/ssi/bin`.
    pub commands: Vec<String>,
    /// Where the shared filesystem goes, if anywhere.
    pub fs_mount: Option<PathBuf>,
    /// Whether /proc is the cluster's.
    pub cluster_proc: bool,
    /// Whether the migration stub is set-user-id root, so that the processes of all users can return to this node.
    pub setuid_stub: bool,
}

/// The descriptors of a view (the node's namespaces) that was entered.
#[derive(Debug)]
pub struct NodeView {
    /// The root of the view's own procfs (O_PATH).
    pub procfs: OwnedFd,
    /// /dev/fuse of /proc, if it is the cluster's.
    pub proc_fuse: Option<OwnedFd>,
    /// /dev/fuse of the shared filesystem, if there is one.
    pub fs_fuse: Option<OwnedFd>,
}

/// The fast-starting executable, and the commands that it provides.
pub const QUICK: &str = "ssi-quick";
const QUICK_COMMANDS: [&str; 5] = ["onnode", "fast", "ssi-shadow", "ssi-begun", crate::rfork::restorer::NAME];

/// Files of /etc that are covered by the file of the same name beside the admin socket, if there is one.
pub const ETC_FILES: [&str; 2] = ["hosts", "profile"];

const MAPPED_ROOT: &str = "; this needs root, or a user namespace in which the caller is root (unprivileged user \
                           namespaces must be allowed: sysctl kernel.unprivileged_userns_clone=1, \
                           kernel.apparmor_restrict_unprivileged_userns=0, user.max_user_namespaces > 0)";
const PROC_MASKED: &str = "; a container runtime that hides parts of /proc forbids a new one: run with an unmasked \
                           /proc";
const FUSE_MISSING: &str = "; load the module `fuse` and let this user open /dev/fuse";
const MOUNT_POINT: &str = "; choose another mount point for the shared filesystem, or empty this one";

/// Builds the node view and makes it the root of the calling process, which must be alone in new mount, pid, IPC and UTS
/// namespaces.
///
/// # Errors
/// `Error::View`: the required step that failed, with the kernel's error and a remedy.
pub fn enter(config: &ViewConfig) -> Result<NodeView, Error> {
    let root = &config.scaffold;
    // Later mounts of the host, automounts among them, propagate into the view; none propagates out.
    let slave = MountPropagationFlags::DOWNSTREAM | MountPropagationFlags::REC;
    done("set mount propagation", MAPPED_ROOT, rustix::mount::mount_change("/", slave))?;
    check_mount_point(config)?;
    fs::create_dir_all(root).map_err(|error| failed(format!("create {}", root.display()), "", error))?;
    mount_tmpfs(root, "mode=0755", MountFlags::empty())?;
    // A host directory may contain the staging directory; binding it must not bind the new root into itself.
    let unbindable = MountPropagationFlags::UNBINDABLE;
    done("shield the new root", "", rustix::mount::mount_change(root, unbindable))?;
    bind_top_level(config)?;
    make_run(config)?;
    make_ipc(root)?;
    // Optional: a container may forbid a new sysfs.
    let _ = show_own_interfaces(root);
    let view = mount_processes_and_files(config)?;
    done("set the host name", "", rustix::system::sethostname(config.hostname.as_bytes()))?;
    switch_root(root)?;
    for name in ETC_FILES {
        // The daemon tries again.
        let _ = cover_etc_file(name);
    }
    Ok(view)
}

/// Binds the node's own copy of one of the `ETC_FILES` over the host's. Where that fails, the view keeps the host's file.
/// The caller must be in the view's mount namespace.
#[doc(hidden)]
pub fn cover_etc_file(name: &str) -> io::Result<()> {
    let target = Path::new("/etc").join(name);
    rustix::mount::mount_bind(Path::new("/run/ssi/admin").join(name), &target)?;
    // An edit here would never reach the host. A user namespace may add the other flags but not clear them.
    let flags =
        MountFlags::BIND | MountFlags::RDONLY | MountFlags::NOSUID | MountFlags::NODEV | MountFlags::NOEXEC;
    Ok(rustix::mount::mount_remount(&target, flags, c"")?)
}

fn failed(step: impl Into<String>, advice: &'static str, source: io::Error) -> Error {
    Error::View { step: step.into(), source, advice }
}

fn done<T>(step: &str, advice: &'static str, result: Result<T, Errno>) -> Result<T, Error> {
    result.map_err(|errno| failed(step, advice, errno.into()))
}

fn mount_tmpfs(target: &Path, options: &str, flags: MountFlags) -> Result<(), Error> {
    let options = std::ffi::CString::new(options).unwrap_or_default();
    let mounted = rustix::mount::mount("ssi", target, "tmpfs", flags, Some(options.as_c_str()));
    done(&format!("mount a tmpfs at {}", target.display()), MAPPED_ROOT, mounted)
}

/// The mount point must be empty, because the mount would hide its contents.
fn check_mount_point(config: &ViewConfig) -> Result<(), Error> {
    let Some(point) = &config.fs_mount else { return Ok(()) };
    let step = || format!("mount the shared filesystem at {}", point.display());
    let in_use = |kind: io::ErrorKind| failed(step(), MOUNT_POINT, kind.into());
    if !point.is_absolute() || point.parent().is_none() || point.starts_with("/proc") {
        return Err(in_use(io::ErrorKind::InvalidInput));
    }
    match fs::read_dir(point) {
        Ok(mut entries) => match entries.next() {
            Some(_) => Err(in_use(io::ErrorKind::DirectoryNotEmpty)),
            None => Ok(()),
        },
        // A stale FUSE mount of this filesystem on the host, from before the node restarted.
        Err(error) if error.kind() == io::ErrorKind::NotConnected && is_top_level(point) => Ok(()),
        Err(error) if error.kind() == io::ErrorKind::NotFound && is_top_level(point) => Ok(()),
        Err(error) => Err(failed(step(), MOUNT_POINT, error)),
    }
}

fn is_top_level(path: &Path) -> bool {
    path.parent() == Some(Path::new("/"))
}

/// Puts the entry `from` of the host at `to`: a link as a link, everything else bound.
fn graft(from: &Path, to: &Path) -> io::Result<()> {
    let kind = fs::symlink_metadata(from)?.file_type();
    if kind.is_symlink() {
        return symlink(fs::read_link(from)?, to);
    }
    if kind.is_dir() {
        fs::create_dir(to)?;
    } else {
        fs::File::create_new(to)?;
    }
    Ok(rustix::mount::mount_bind_recursive(from, to)?)
}

fn bind_top_level(config: &ViewConfig) -> Result<(), Error> {
    let entries = fs::read_dir("/").map_err(|error| failed("list /", "", error))?;
    for entry in entries.flatten() {
        let path = entry.path();
        if ["/proc", "/run"].iter().any(|own| path == Path::new(own))
            || Some(&path) == config.fs_mount.as_ref()
        {
            continue;
        }
        let grafted = graft(&path, &config.scaffold.join(entry.file_name()));
        // An entry that vanished or that this user may not see is missing in the view as well.
        if let Err(error) = grafted
            && ["bin", "dev", "etc", "lib", "usr"].iter().any(|needed| entry.file_name() == *needed)
        {
            return Err(failed(format!("bind {}", path.display()), MAPPED_ROOT, error));
        }
    }
    Ok(())
}

fn make_directory(path: &Path, mode: u32) -> Result<(), Error> {
    let made =
        fs::create_dir(path).and_then(|()| fs::set_permissions(path, fs::Permissions::from_mode(mode)));
    made.map_err(|error| failed(format!("create {}", path.display()), "", error))
}

fn make_run(config: &ViewConfig) -> Result<(), Error> {
    let run = config.scaffold.join("run");
    make_directory(&run, 0o755)?;
    mount_tmpfs(&run, "mode=0755", MountFlags::NOSUID | MountFlags::NODEV)?;
    for entry in fs::read_dir("/run").into_iter().flatten().flatten() {
        if entry.file_name() != "ssi" {
            // Best effort: /run changes all the time.
            let _ = graft(&entry.path(), &run.join(entry.file_name()));
        }
    }
    let own = run.join("ssi");
    make_directory(&own, 0o755)?;
    for (name, mode) in [
        ("localproc", 0o555),
        ("bin", 0o755),
        ("admin", 0o755),
        ("cores", 0o1777),
        ("closed", 0o700),
        ("empty", 0o555),
    ] {
        make_directory(&own.join(name), mode)?;
    }
    make_commands(config, &own.join("bin"))?;
    make_stub(&config.scaffold.join(&crate::pid_space::STUB[1..]), config.setuid_stub)?;
    symlink(config.node.to_string(), own.join("node"))
        .map_err(|error| failed("write the node's number", "", error))?;
    let directory = config.admin_socket.parent().unwrap_or(Path::new("/"));
    let bound = rustix::mount::mount_bind(directory, own.join("admin"));
    done(&format!("bind {}", directory.display()), MAPPED_ROOT, bound)?;
    let socket = Path::new("admin").join(config.admin_socket.file_name().unwrap_or_default());
    symlink(socket, own.join("admin.sock")).map_err(|error| failed("link the admin socket", "", error))
}

fn make_commands(config: &ViewConfig, bin: &Path) -> Result<(), Error> {
    graft(&config.binary, &bin.join("ssi"))
        .map_err(|error| failed(format!("bind {}", config.binary.display()), "", error))?;
    let has_quick = config.quick.as_ref().is_some_and(|quick| graft(quick, &bin.join(QUICK)).is_ok());
    for command in &config.commands {
        let program = if has_quick && QUICK_COMMANDS.contains(&command.as_str()) { QUICK } else { "ssi" };
        symlink(program, bin.join(command))
            .map_err(|error| failed(format!("link the command {command}"), "", error))?;
    }
    Ok(())
}

/// Shared memory and message queues of the view alone: nodes of one machine share nothing.
fn make_ipc(root: &Path) -> Result<(), Error> {
    let shm = root.join("dev/shm");
    if shm.is_dir() {
        mount_tmpfs(&shm, "mode=1777", MountFlags::NOSUID | MountFlags::NODEV)?;
    }
    let queues = root.join("dev/mqueue");
    if queues.is_dir() {
        // Optional: a kernel without POSIX message queues has nothing to hide.
        let _ = rustix::mount::mount("mqueue", &queues, "mqueue", MountFlags::empty(), None);
    }
    Ok(())
}

/// A node of a local cluster has its own network, but the host's /sys lists the host's interfaces. UCX looks there,
/// and would find none that exists unless the host has an `eth0` too.
fn show_own_interfaces(root: &Path) -> io::Result<()> {
    let (own, shown) = (root.join("run/ssi/sysfs"), root.join("sys"));
    let names = |sysfs: &Path| -> io::Result<BTreeSet<_>> {
        fs::read_dir(sysfs.join("class/net"))?.map(|entry| Ok(entry?.file_name())).collect()
    };
    fs::create_dir(&own)?;
    let flags = MountFlags::NOSUID | MountFlags::NODEV | MountFlags::NOEXEC | MountFlags::RDONLY;
    let covered =
        rustix::mount::mount("sysfs", &own, "sysfs", flags, None).map_err(io::Error::from).and_then(|()| {
            if names(&own)? != names(&shown)? {
                for directory in ["devices/virtual/net", "class/net"] {
                    rustix::mount::mount_bind(own.join(directory), shown.join(directory))?;
                }
            }
            Ok(())
        });
    let _ = rustix::mount::unmount(&own, UnmountFlags::DETACH);
    fs::remove_dir(&own).and(covered)
}

fn mount_processes_and_files(config: &ViewConfig) -> Result<NodeView, Error> {
    let local = config.scaffold.join("run/ssi/localproc");
    let proc = config.scaffold.join("proc");
    make_directory(&proc, 0o555)?;
    let flags = MountFlags::NOSUID | MountFlags::NODEV | MountFlags::NOEXEC;
    done("mount the view's procfs", PROC_MASKED, mount_procfs(&local, flags))?;
    let directory = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
    let procfs = done("open it", "", rustix::fs::open(&local, directory, Mode::empty()))?;
    let fs_fuse = match &config.fs_mount {
        Some(point) => Some(mount_shared(config, point)?),
        None => None,
    };
    let options = fuse::MountOptions {
        allow_other: true,
        default_permissions: true,
        nosuid: true,
        nodev: true,
        noexec: true,
        ..fuse::MountOptions::default()
    };
    if !config.cluster_proc {
        done("bind /proc", "", rustix::mount::mount_bind(&local, &proc))?;
        return Ok(NodeView { procfs, proc_fuse: None, fs_fuse });
    }
    let proc_fuse = fuse::mount(&proc, "ssi-proc", options).map_err(fuse_failed)?;
    Ok(NodeView { procfs, proc_fuse: Some(proc_fuse), fs_fuse })
}

/// Mounts procfs with the host's `hidepid` options.
fn mount_procfs(point: &Path, flags: MountFlags) -> Result<(), Errno> {
    let hiding = HidePid::at(&read_text("/proc/self/mountinfo").unwrap_or_default(), "/proc");
    let mount = |hiding: HidePid| {
        let options = std::ffi::CString::new(hiding.options()).unwrap_or_default();
        rustix::mount::mount("proc", point, "proc", flags, Some(options.as_c_str()))
    };
    // The exempt group may be unmapped in a user namespace.
    mount(hiding).or_else(|_| mount(HidePid { group: None, ..hiding }))
}

fn mount_shared(config: &ViewConfig, point: &Path) -> Result<OwnedFd, Error> {
    let inside = config.scaffold.join(point.strip_prefix("/").unwrap_or(point));
    if is_top_level(point) {
        make_directory(&inside, 0o755)?;
    }
    symlink(point, config.scaffold.join(&crate::procfs::MOUNT_LINK[1..]))
        .map_err(|error| failed("link the shared filesystem", "", error))?;
    let options = fuse::MountOptions {
        allow_other: true,
        default_permissions: true,
        nosuid: true,
        nodev: true,
        ..fuse::MountOptions::default()
    };
    let mount = || fuse::mount(&inside, "ssi", options);
    device::with_common_number(&config.scaffold.join("run/ssi/empty"), mount).map_err(fuse_failed)
}

fn fuse_failed(error: fuse::Error) -> Error {
    failed("mount FUSE", FUSE_MISSING, io::Error::other(error))
}

fn switch_root(root: &Path) -> Result<(), Error> {
    done("enter the new root", "", rustix::process::chdir(root))?;
    done("make it the root", "", rustix::process::pivot_root(".", "."))?;
    done("leave the old root", "", rustix::mount::unmount(".", UnmountFlags::DETACH))?;
    done("enter /", "", rustix::process::chdir("/"))?;
    done("unshield the root", "", rustix::mount::mount_change("/", MountPropagationFlags::PRIVATE))?;
    // Later mounts, such as exports, must reach the copies of the view that `ssi view` and `localview` make.
    let shared = MountPropagationFlags::SHARED | MountPropagationFlags::REC;
    done("share the view's mounts", "", rustix::mount::mount_change("/", shared))?;
    let read_only = MountFlags::BIND | MountFlags::RDONLY;
    done("make the root read-only", "", rustix::mount::mount_remount("/", read_only, c""))
}

/// The stub gets a mount of its own, because /run ignores set-user-id.
fn make_stub(path: &Path, is_setuid: bool) -> Result<(), Error> {
    let directory = path.parent().unwrap_or(path);
    make_directory(directory, 0o755)?;
    let (flags, mode) = if is_setuid { (MountFlags::empty(), 0o4555) } else { (MountFlags::NOSUID, 0o555) };
    mount_tmpfs(directory, "mode=0755", MountFlags::NODEV | flags)?;
    let written = fs::write(path, crate::image::arch::stub_program())
        .and_then(|()| fs::set_permissions(path, fs::Permissions::from_mode(mode)));
    written.map_err(|error| failed("write the migration stub", "", error))
}
