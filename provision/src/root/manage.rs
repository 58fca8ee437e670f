//! Creates, changes, chooses and removes trees.

use super::record::PER_NODE;
use super::source::{self, Survey};
use super::store::Store;
use super::{HOST, Name, Placement, Refusal, Roots, Source, Tree, TreePath, chroot, layout};
use crate::error::{Error, at, step};
use crate::system::catch_interrupt;
use crate::{Client, system};
use admin::wire::Node;
use forwarder::NodeView;
use std::ffi::OsString;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::sync::atomic::Ordering;
use std::time::Duration;

const TREES_MAX: usize = 64;
const ANNOUNCE_TIMEOUT: Duration = Duration::from_secs(15);

/// How a tree is made.
pub struct Creation<'a> {
    /// What to copy.
    pub source: Source,
    /// Paths of the source to leave out.
    pub excluded: Vec<TreePath>,
    /// The directories of this node's stores, which are left out too.
    pub stores: Vec<PathBuf>,
    /// Changes of the default placements.
    pub placements: Vec<(TreePath, Placement)>,
    /// The bytes of file data that the filesystem can still take.
    pub room: u64,
    /// What login shells must read.
    pub profile: String,
    /// The names of SSI's commands.
    pub commands: Vec<&'a str>,
    /// Makes the whole filesystem durable.
    pub sync: &'a dyn Fn() -> Result<(), Error>,
}

/// Root's access to the trees, from a node view or from its host.
pub struct Manager {
    client: Client,
    mount: PathBuf,
    store: Store,
}

impl Manager {
    /// On a host, the calling thread gets a mount namespace of its own.
    pub fn open(client: &Client) -> Result<Manager, Error> {
        system::require_root()?;
        rustix::process::umask(0o022.into());
        let mount = client.mount_point()?;
        let store = if client.0.in_view {
            Store::open(&mount)?
        } else {
            let state = client.0.run_dir.join("..").canonicalize().map_err(at(&client.0.run_dir))?;
            let socket = UnixStream::connect(state.join("init.sock")).map_err(step("find ssi-init"))?;
            let init = rustix::net::sockopt::socket_peercred(socket).map_err(step("find ssi-init"))?.pid;
            Store::borrow(NodeView(init), &mount, &state)?
        };
        Ok(Manager { client: client.clone(), mount, store })
    }

    /// Copies a system, or finishes an interrupted copy of it. Returns the other filesystems that were left out.
    pub fn create(&self, name: &Name, creation: &Creation) -> Result<Vec<PathBuf>, Error> {
        system::program("rsync")?;
        let mut roots = self.client.get::<Roots>()?;
        let (mut top, mut tree, _original) = match &creation.source {
            Source::Tree(original) => {
                let tree = Tree { source: format!("root {original}"), ..roots.complete(original)?.clone() };
                (
                    self.store.path(original),
                    Tree { is_complete: false, ..tree },
                    Some(self.store.lock(original, false)?),
                )
            }
            Source::Path(path) => {
                let top = path.canonicalize().map_err(at(path))?;
                let source = match top.parent() {
                    None if self.client.0.in_view => return Err(Refusal::HostInView.into()),
                    None => HOST.into(),
                    Some(_) => top.display().to_string(),
                };
                (top, Tree { source, ..Tree::default() }, None)
            }
        };
        self.check_name(&roots, name, &tree)?;
        let (_lock, target) = (self.store.lock(name, true)?, self.store.path(name));
        let is_interrupted = (!top.is_dir()).then(catch_interrupt).transpose()?;
        let unpacked = (!top.is_dir()).then(|| source::unpack(&top)).transpose()?;
        unpacked.iter().for_each(|scratch| top = scratch.path().join("tree"));
        let survey = self.plan(&top, &target, &mut tree, creation)?;
        if is_interrupted.is_some_and(|is_pressed| is_pressed.load(Ordering::Relaxed)) {
            return Err(step("copy")(std::io::ErrorKind::Interrupted));
        }
        let record = |tree: &Tree| {
            self.client.update(|roots: &mut Roots| {
                self.check_name(roots, name, tree)?;
                Ok(roots.trees.insert(name.0.clone(), tree.clone()))
            })
        };
        record(&tree)?;
        let unfinished = Refusal::Unfinished(name.clone(), tree.source.clone());
        survey.copy(&top, &target).map_err(|error| Error::Relayed(format!("{error}: {unfinished}")))?;
        match layout::adapt(&target, &tree, &creation.profile, &creation.commands)
            .and_then(|()| chroot::check(&target, &tree.arch))
        {
            Err(Error::Root(refusal)) => return self.delete(name).and(Err(refusal.into())),
            checked => checked?,
        }
        (creation.sync)()?;
        record(&Tree { is_complete: true, ..tree }).map(|_| survey.mounts)
    }

    /// Refuses a name unless it is free, or that of an unfinished copy of the same source.
    fn check_name(&self, roots: &Roots, name: &Name, tree: &Tree) -> Result<(), Refusal> {
        match roots.trees.get(&name.0) {
            Some(known) if known.is_complete => Err(Refusal::Exists(name.clone())),
            Some(known) if known.source != tree.source => {
                Err(Refusal::Unfinished(name.clone(), known.source.clone()))
            }
            None if self.store.path(name).symlink_metadata().is_ok() => Err(Refusal::Stray(name.clone())),
            None if roots.trees.len() >= TREES_MAX => Err(Refusal::TooMany(TREES_MAX, "roots")),
            _ => Ok(()),
        }
    }

    /// Completes `tree` from the system at `top`, and checks all that can be known before the copy.
    fn plan(&self, top: &Path, target: &Path, tree: &mut Tree, creation: &Creation) -> Result<Survey, Error> {
        tree.arch = layout::architecture(top)?;
        if self.client.view()?.nodes.iter().all(|node| node.arch != tree.arch) {
            return Err(
                Refusal::Architecture(tree.arch.clone(), "no node is; add such a node first".into()).into()
            );
        }
        let is_clone = matches!(creation.source, Source::Tree(_));
        let defaults = PER_NODE.into_iter().filter(|path| !is_clone && layout::below(top, path).is_ok());
        tree.paths.extend(defaults.map(|path| (path.into(), Placement::PerNode as i32)));
        tree.place(&creation.placements, &self.mount)?;
        tree.paths.keys().try_for_each(|path| layout::below(top, path).map(drop))?;
        creation.excluded.iter().try_for_each(|path| layout::check_excluded(top, &path.0))?;
        let hidden = tree.placed(Placement::FromHost).into_iter().filter(|_| !is_clone);
        let named =
            creation.excluded.iter().map(|path| &*path.0).chain(hidden).map(|path| top.join(&path[1..]));
        let stores = creation.stores.iter().filter_map(|store| store.canonicalize().ok());
        let survey = Survey::of(
            top,
            &named.chain(stores).chain([self.store.0.clone()]).collect::<Vec<_>>(),
            is_clone,
        )?;
        let needed = survey.bytes.saturating_sub(Survey::of(target, &[], true)?.bytes);
        if needed > creation.room {
            return Err(Refusal::NoSpace(needed.div_ceil(1 << 20), creation.room >> 20).into());
        }
        Ok(survey)
    }

    /// Changes where paths are, from each node's next start.
    pub fn place(&self, name: &Name, placements: &[(TreePath, Placement)]) -> Result<(), Error> {
        self.client.update(|roots: &mut Roots| {
            let tree = roots.complete(name)?;
            tree.place(placements, &self.mount)?;
            layout::make_mount_points(&self.store.path(name), tree)
        })
    }

    /// Runs a program in the tree alone. It cannot replace what nodes have mounted; they follow other changes of `/` afterwards.
    pub fn chroot(
        &self,
        name: &Name,
        program: &OsString,
        arguments: &[OsString],
    ) -> Result<ExitStatus, Error> {
        let arch = self.client.get::<Roots>()?.complete(name)?.arch.clone();
        if arch != std::env::consts::ARCH {
            return Err(Refusal::Architecture(arch, "this node is not".into()).into());
        }
        let (_lock, top) = (self.store.lock(name, false)?, self.store.path(name));
        layout::make_mount_points(&top, &Tree::default())?;
        let mut roots = self.client.get::<Roots>()?;
        let pinned = match roots.users(name, &self.client.view()?).is_empty() {
            true => Default::default(),
            false => layout::mounted_paths(&top, roots.complete(name)?)?,
        };
        catch_interrupt()?;
        let status =
            chroot::command(&top, program, pinned)?.args(arguments).status().map_err(at(program.as_ref()))?;
        self.client.update(|roots: &mut Roots| {
            roots.complete(name)?.generation += 1;
            Ok(status)
        })
    }

    /// Deletes a tree that no node uses or is to use.
    pub fn remove(&self, name: &Name) -> Result<(), Error> {
        let _lock = self.store.lock(name, true)?;
        self.client.update(|roots: &mut Roots| Ok(roots.retire(name, &self.client.view()?)?))?;
        self.delete(name)
    }

    fn delete(&self, name: &Name) -> Result<(), Error> {
        system::remove_all(&self.store.path(name))?;
        std::fs::File::open(&self.store.0).and_then(|store| store.sync_all()).map_err(at(&self.store.0))?;
        self.client.update(|roots: &mut Roots| Ok(roots.trees.remove(&name.0))).map(drop)
    }
}

/// Chooses a tree for the next start of `nodes`, or of all that can run it. `None` is the host's root, and needs no filesystem.
pub fn choose(client: &Client, name: Option<&Name>, nodes: &[&Node]) -> Result<(), Error> {
    let mut _lock = None;
    if let Some(name) = name {
        let mut roots = client.get::<Roots>()?;
        let (tree, store) = (roots.complete(name)?.clone(), Manager::open(client)?.store);
        // A chroot that began while the tree had no nodes could replace what they mount.
        _lock = Some(store.lock(name, roots.users(name, &client.view()?).is_empty())?);
        let top = store.path(name);
        layout::architecture(&top)?;
        layout::make_mount_points(&top, &tree)?;
        chroot::check(&top, &tree.arch)?;
    }
    client.update(|roots: &mut Roots| Ok(roots.choose(name, nodes, &client.view()?)?))?;
    // A starting node reads the choice only if some node has the property.
    let is_announced = || client.view().is_ok_and(|view| super::is_announced(&view));
    match name.is_none() || system::wait_until(ANNOUNCE_TIMEOUT, is_announced) {
        true => Ok(()),
        false => Err(step("announce the choice to the nodes")(std::io::ErrorKind::TimedOut)),
    }
}
