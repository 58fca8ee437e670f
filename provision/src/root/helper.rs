//! The process that mounts a tree in the node view, so that `ssid` never waits in the kernel for the cluster's filesystem.
//!
//! Invariant: it can be killed and run again at any point. Once the view has processes, it only changes what differs from the tree.

use super::layout::{self, HOSTS};
use super::record::{KEPT, MACHINE_ID};
use super::store::Store;
use super::{Placement, Refusal, Tree, chroot};
use crate::error::{Error, at, step};
use crate::system::{self, DetachedMount};
use forwarder::NodeView;
use pm::init::view::root::NAME;
use prost::Message;
use rustix::mount::{UnmountFlags, mount_bind, mount_bind_recursive};
use rustix::process::{Pid, Signal};
use std::collections::BTreeSet;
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
/// Has a file for each entry of `/` that comes from the tree, with the entry's inode number. Exports make other entries.
const SHOWN: &str = "/run/ssi/root-entries";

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
        let covered = self.cover(is_starting)?;
        // The view's top directory, writable and without the mounts on it.
        let scaffold = Store::stage(self.state).join("top");
        system::borrow_mount(self.view, "/".as_ref(), &scaffold)?;
        if is_starting {
            self.clear(&scaffold)?;
        }
        system::own_directory(&self.view.path(SHOWN), 0o700)?;
        let entries = system::entries(&self.top)?.into_iter().chain(system::entries(&self.view.path(SHOWN))?);
        let names: BTreeSet<_> = entries.map(|entry| entry.file_name()).collect();
        for name in names.iter().filter(|name| !self.is_kept(name)) {
            self.show(&scaffold, name).map_err(at(&Path::new("/").join(name)))?;
        }
        covered.iter().try_for_each(|path| self.bind(path).map_err(at(&Path::new("/").join(path))))?;
        if is_starting { Ok(()) } else { chroot::check(&self.top, std::env::consts::ARCH) }
    }

    /// Mounts what is not shared on the tree, in this process's namespace. A directory thus enters the view with all its mounts at once.
    /// Returns the mount points below the top.
    fn cover(&self, is_starting: bool) -> Result<Vec<&Path>, Error> {
        let mut points = Vec::from_iter(self.plan.tree.parents());
        for parent in points.iter().map(|parent| self.top.join(parent)) {
            mount_bind(&parent, &parent).map_err(at(&parent))?;
        }
        for path in self.plan.tree.paths.keys() {
            mount_bind_recursive(self.source(path, is_starting)?, self.top.join(&path[1..]))
                .map_err(at(path.as_ref()))?;
            points.push(path[1..].as_ref());
        }
        let hosts = self.state.join("run/hosts");
        let is_free =
            |point: &PathBuf| hosts.exists() && point.exists() && !self.plan.tree.paths.contains_key(HOSTS);
        if let Some(point) = layout::below(&self.top, HOSTS).ok().filter(is_free) {
            system::bind_read_only(&hosts, &point).map_err(at(HOSTS.as_ref()))?;
            points.push(HOSTS[1..].as_ref());
        }
        Ok(points)
    }

    /// Makes an entry of the view's `/` like the tree's, which may have been replaced or removed.
    fn show(&self, scaffold: &Path, name: &OsStr) -> io::Result<()> {
        let (source, point, note) =
            (self.top.join(name), scaffold.join(name), self.view.path(SHOWN).join(name));
        let inode = match source.symlink_metadata() {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                return remove_point(&point).and_then(|()| remove_point(&note));
            }
            found => found?.ino().to_string(),
        };
        if fs::read_to_string(&note).is_ok_and(|shown| shown != inode) {
            if source.is_symlink() && point.is_symlink() {
                let draft = scaffold.join(".draft");
                remove_point(&draft).and_then(|()| make_like(&source, &draft))?;
                fs::rename(draft, &point)?;
            } else {
                remove_point(&point)?;
            }
        }
        let draft = self.view.path(SHOWN).with_extension("new");
        fs::write(&draft, inode).and_then(|()| fs::rename(draft, note))?;
        if point.symlink_metadata().is_err() {
            make_like(&source, &point)?;
        }
        if source.is_symlink() || point.is_symlink() { Ok(()) } else { self.bind(name.as_ref()) }
    }

    fn is_kept(&self, name: &OsStr) -> bool {
        KEPT.iter().any(|kept| name == *kept) || self.mount.file_name() == Some(name)
    }

    /// Takes the host's files out of the view.
    fn clear(&self, scaffold: &Path) -> Result<(), Error> {
        system::write(&self.view.path(NAME), self.plan.name.as_bytes(), 0o644)?;
        for entry in system::entries(scaffold)?.iter().filter(|entry| !self.is_kept(&entry.file_name())) {
            let point = entry.path();
            remove_point(&point).map_err(at(&point))?;
        }
        // If the host runs nscd, it would answer with the host's accounts.
        let _ = system::in_view(self.view, || Ok(rustix::mount::unmount("/run/nscd", UnmountFlags::DETACH)?));
        Ok(())
    }

    /// Shows a path below the tree's top in the view, unless something is mounted there.
    fn bind(&self, path: &Path) -> io::Result<()> {
        let point = Path::new("/").join(path);
        if self.view.mounts()?.iter().any(|mount| mount.point == point) {
            return Ok(());
        }
        let mount = DetachedMount::recursive(&self.top.join(path))?;
        system::in_view(self.view, || mount.attach(&point))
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

/// Removes a mount point, if it exists. That detaches what other namespaces have mounted on it.
fn remove_point(point: &Path) -> io::Result<()> {
    match point.symlink_metadata() {
        Ok(found) if found.is_dir() => fs::remove_dir(point),
        Ok(_) => fs::remove_file(point),
        Err(_) => Ok(()),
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
