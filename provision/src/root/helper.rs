//! The process that mounts a tree in the node view, so that `ssid` never waits in the kernel for the cluster's filesystem.
//!
//! Invariant: it can be killed and run again at any point. Once the view has processes, it only adds what is missing.

use super::layout::{self, HOSTS};
use super::record::{KEPT, MACHINE_ID};
use super::store::Store;
use super::{Placement, Refusal, Tree, chroot};
use crate::error::{Error, at, step};
use crate::system::{self, DetachedMount};
use forwarder::NodeView;
use pm::init::view::root::NAME;
use prost::Message;
use rustix::mount::{MountFlags, UnmountFlags};
use rustix::process::{Pid, Signal};
use std::ffi::{OsStr, OsString};
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{MetadataExt, chown, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;

/// The first argument of `ssi` that selects [`main`].
pub const ARGUMENT: &str = "root-helper";
/// In the view, so that it lasts as long as the mounts.
pub(super) const PLAN: &str = "/run/ssi/root-plan";

/// What a view is to show.
#[derive(Clone, PartialEq, Message)]
pub(super) struct Plan {
    #[prost(string, tag = "1")]
    pub name: String,
    #[prost(message, required, tag = "2")]
    pub tree: Tree,
    #[prost(string, tag = "3")]
    pub machine_id: String,
}

impl Plan {
    pub fn of(view: NodeView) -> Result<Plan, Error> {
        Ok(Plan::decode(&*fs::read(view.path(PLAN)).map_err(at(PLAN.as_ref()))?)?)
    }
}

/// Acts as the helper. The arguments after [`ARGUMENT`] are the pid of `ssi-init`, the filesystem's mount point and the state directory.
pub fn main(arguments: &[OsString]) -> u8 {
    let run = || {
        let usage = || Error::Relayed(format!("{ARGUMENT}: only ssid starts this program"));
        let [init, mount, state] = arguments else { return Err(usage()) };
        let view =
            NodeView(init.to_str().and_then(|pid| Pid::from_raw(pid.parse().ok()?)).ok_or_else(usage)?);
        rustix::process::set_parent_process_death_signal(Some(Signal::KILL))
            .map_err(step("follow the daemon"))?;
        rustix::process::umask(0o022.into());
        let (plan, mount, state) = (Plan::of(view)?, mount.as_ref(), state.as_ref());
        let top = Store::borrow(view, mount, state)?.path(&plan.name.parse()?);
        Mounter { view, mount, state, plan, top }.run()
    };
    run().inspect_err(|error| eprintln!("{error}")).is_err().into()
}

struct Mounter<'a> {
    view: NodeView,
    mount: &'a Path,
    state: &'a Path,
    plan: Plan,
    top: PathBuf,
}

impl Mounter<'_> {
    fn run(&self) -> Result<(), Error> {
        let (is_starting, tree) = (!self.view.stage().has_root(), &self.plan.tree);
        fs::metadata(&self.top).map_err(step("find the tree"))?;
        layout::make_mount_points(&self.top, tree)?;
        if is_starting {
            chroot::check(&self.top, std::env::consts::ARCH)?;
        }
        let sources: Vec<_> =
            tree.paths.keys().map(|path| self.source(path, is_starting)).collect::<Result<_, _>>()?;
        // The view's top directory, writable and without the mounts on it.
        let scaffold = Store::stage(self.state).join("top");
        system::borrow_mount(self.view, "/".as_ref(), &scaffold)?;
        if is_starting {
            self.clear(&scaffold)?;
        }
        for entry in system::entries(&self.top)?.iter().filter(|entry| !self.is_kept(&entry.file_name())) {
            let (source, path) = (entry.path(), Path::new("/").join(entry.file_name()));
            let point = scaffold.join(entry.file_name());
            if point.symlink_metadata().is_err() {
                make_like(&source, &point).map_err(at(&path))?;
            }
            if !source.is_symlink()
                && !point.is_symlink()
                && !tree.paths.keys().any(|own| path == Path::new(own))
            {
                self.bind(&source, &path)?;
            }
        }
        for (path, source) in tree.paths.keys().zip(sources) {
            self.bind(&source, path.as_ref())?;
        }
        let hosts = self.state.join("run/hosts");
        if hosts.exists() && layout::below(&self.top, HOSTS).is_ok() && self.bind(&hosts, HOSTS.as_ref())? {
            let flags = MountFlags::BIND
                | MountFlags::RDONLY
                | MountFlags::NOSUID
                | MountFlags::NODEV
                | MountFlags::NOEXEC;
            system::in_view(self.view, || Ok(rustix::mount::mount_remount(HOSTS, flags, "")?))
                .map_err(at(HOSTS.as_ref()))?;
        }
        Ok(())
    }

    fn is_kept(&self, name: &OsStr) -> bool {
        KEPT.iter().any(|kept| name == *kept) || self.mount.file_name() == Some(name)
    }

    /// Takes the host's files out of the view. Removing a mount point detaches what other namespaces have mounted on it.
    fn clear(&self, scaffold: &Path) -> Result<(), Error> {
        system::write(&self.view.path(NAME), self.plan.name.as_bytes(), 0o644)?;
        for entry in system::entries(scaffold)?.iter().filter(|entry| !self.is_kept(&entry.file_name())) {
            let point = entry.path();
            fs::remove_file(&point).or_else(|_| fs::remove_dir(&point)).map_err(at(&point))?;
        }
        // If the host runs nscd, it would answer with the host's accounts.
        let _ = system::in_view(self.view, || Ok(rustix::mount::unmount("/run/nscd", UnmountFlags::DETACH)?));
        Ok(())
    }

    /// False if something is mounted at `path` already.
    fn bind(&self, source: &Path, path: &Path) -> Result<bool, Error> {
        if self.view.mounts().map_err(step("list the view's mounts"))?.iter().any(|mount| mount.point == path)
        {
            return Ok(false);
        }
        let mount = DetachedMount::recursive(source).map_err(at(source))?;
        system::in_view(self.view, || mount.attach(path)).map_err(at(path)).map(|()| true)
    }

    /// The file or directory to show at a path that is not shared.
    fn source(&self, path: &str, is_starting: bool) -> Result<PathBuf, Error> {
        let template = layout::below(&self.top, path)?;
        let source = match self.plan.tree.get_paths(path) {
            Some(Placement::FromHost) => path.into(),
            _ => self.per_node(path, &template, is_starting)?,
        };
        let found =
            source.metadata().map_err(|error| Error::File(format!("the host's {path}").into(), error))?;
        if found.is_dir() == template.is_dir() {
            Ok(source)
        } else {
            Err(Refusal::KindsDiffer(path.into()).into())
        }
    }

    fn per_node(&self, path: &str, template: &Path, is_starting: bool) -> Result<PathBuf, Error> {
        let all = self.state.join("per-node");
        system::own_directory(&all, 0o700)?;
        let (own, draft) = (layout::below(&all, path)?, all.join(".draft"));
        layout::make_parents(&own)?;
        if is_starting && path == "/tmp" {
            system::remove_all(&own)?;
        }
        if !own.exists() && path == MACHINE_ID {
            system::write(&own, format!("{}\n", self.plan.machine_id).as_bytes(), 0o444)?;
        } else if !own.exists() {
            system::remove_all(&draft)?;
            system::run(Command::new(system::program("cp")?).arg("-a").args([template, &draft]))?;
            fs::rename(&draft, &own).map_err(at(&own))?;
        } else if is_starting && own.is_dir() && template.is_dir() {
            add_directories(template, &own).map_err(at(&own))?;
        }
        Ok(own)
    }
}

/// Creates a copy of a link, or else a mount point for `source`.
fn make_like(source: &Path, point: &Path) -> io::Result<()> {
    match fs::read_link(source) {
        Ok(target) => symlink(target, point),
        Err(_) if source.is_dir() => fs::create_dir(point),
        Err(_) => File::create(point).map(drop),
    }
}

/// Creates the directories of `template` that `own` lacks, such as a new package's below /var/log.
fn add_directories(template: &Path, own: &Path) -> io::Result<()> {
    for entry in fs::read_dir(template)? {
        let entry = entry?;
        let (wanted, path) = (entry.metadata()?, own.join(entry.file_name()));
        if wanted.is_dir() && path.symlink_metadata().is_err() {
            fs::create_dir(&path)?;
            chown(&path, Some(wanted.uid()), Some(wanted.gid()))?;
            fs::set_permissions(&path, wanted.permissions())?;
        }
        if wanted.is_dir() && path.symlink_metadata()?.is_dir() {
            add_directories(&entry.path(), &path)?;
        }
    }
    Ok(())
}
