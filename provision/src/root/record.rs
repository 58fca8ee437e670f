//! The list of trees, and which node is to use which. Pure.

use super::Refusal;
use crate::client::{is_alive, property};
use admin::wire::{Node, View};
use prost::Message;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Component, Path, PathBuf};
use std::str::FromStr;

/// Stands for the host's own root wherever a tree could be named.
pub const HOST: &str = "host";
/// The node property with the root that the node has, a space and the node's incarnation. While any tree is chosen, every running node has it.
pub(crate) const PROPERTY: &str = "ssi.root";
/// The node property with the reason why a starting node cannot mount its root.
pub(crate) const ERROR_PROPERTY: &str = "ssi.root.error";
/// The node property that tells what is wrong with a root that the node keeps until it restarts.
pub(crate) const DAMAGE_PROPERTY: &str = "ssi.root.damage";
/// The top-level directories that a node view keeps, besides the cluster's filesystem.
pub(super) const KEPT: [&str; 5] = ["cluster", "dev", "proc", "run", "sys"];
pub(super) const MACHINE_ID: &str = "/etc/machine-id";
pub(super) const PER_NODE: [&str; 5] = [MACHINE_ID, "/mnt", "/tmp", "/var/log", "/var/tmp"];
const PATHS_MAX: usize = 64;

/// The name of a tree.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Name(pub(super) String);

impl FromStr for Name {
    type Err = Refusal;

    fn from_str(text: &str) -> Result<Name, Refusal> {
        let is_valid = text.len() <= 63
            && text != HOST
            && text.starts_with(|first: char| first.is_ascii_alphanumeric())
            && text.chars().all(|each| each.is_ascii_alphanumeric() || "._-".contains(each));
        if is_valid { Ok(Name(text.into())) } else { Err(Refusal::BadName) }
    }
}

impl std::fmt::Display for Name {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.0.fmt(formatter)
    }
}

/// A normalised absolute path below a tree's top.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TreePath(pub(super) String);

impl FromStr for TreePath {
    type Err = Refusal;

    fn from_str(text: &str) -> Result<TreePath, Refusal> {
        let path: PathBuf = Path::new(text).components().collect();
        let is_valid = path.is_absolute()
            && text.len() <= 255
            && !text.contains(char::is_control)
            && path.components().all(|part| part != Component::ParentDir)
            && path.iter().nth(1).is_some_and(|top| KEPT.iter().all(|kept| top != *kept));
        if is_valid { Ok(TreePath(path.to_string_lossy().into())) } else { Err(Refusal::BadPath) }
    }
}

/// Where the files of a path are.
#[derive(Clone, Copy, Debug, PartialEq, Eq, prost::Enumeration)]
pub enum Placement {
    /// In the tree.
    Shared = 0,
    /// In each node's state directory.
    PerNode = 1,
    /// At the same path of each node's host.
    FromHost = 2,
}

/// One system tree.
#[derive(Clone, PartialEq, Message)]
pub struct Tree {
    /// As `ssi nodes` prints it.
    #[prost(string, tag = "1")]
    pub arch: String,
    /// What it was copied from.
    #[prost(string, tag = "2")]
    pub source: String,
    /// False while it is being copied or removed.
    #[prost(bool, tag = "3")]
    pub is_complete: bool,
    /// The paths that are not shared.
    #[prost(btree_map = "string, enumeration(Placement)", tag = "4")]
    pub(super) paths: BTreeMap<String, i32>,
    /// Raised to make the nodes look for changed top-level entries.
    #[prost(uint64, tag = "5")]
    pub(super) generation: u64,
}

impl Tree {
    /// The paths that are placed so.
    pub fn placed(&self, placement: Placement) -> Vec<&str> {
        self.paths.iter().filter(|(_, own)| **own == placement as i32).map(|(path, _)| &**path).collect()
    }

    /// The directories above the paths that are not shared, relative to the top. Renaming one would take a mount away, so they are mount points too.
    pub(super) fn parents(&self) -> BTreeSet<&Path> {
        let parents = self.paths.keys().flat_map(|path| Path::new(&path[1..]).ancestors().skip(1));
        parents.filter(|parent| parent.parent().is_some()).collect()
    }

    /// `mount` is the mount point of the cluster's filesystem.
    pub(super) fn place(&mut self, changes: &[(TreePath, Placement)], mount: &Path) -> Result<(), Refusal> {
        self.paths.retain(|own, _| changes.iter().all(|(path, _)| path.0 != *own));
        for (TreePath(path), placement) in changes.iter().filter(|change| change.1 != Placement::Shared) {
            let mut others = self.paths.keys().map(Path::new).chain(Some(mount));
            if let Some(other) =
                others.find(|other| other.starts_with(path) || Path::new(path).starts_with(other))
            {
                return Err(Refusal::Overlap(path.clone(), other.display().to_string()));
            }
            self.paths.insert(path.clone(), *placement as i32);
        }
        if self.paths.len() > PATHS_MAX {
            Err(Refusal::TooMany(PATHS_MAX, "paths that are not shared"))
        } else {
            Ok(())
        }
    }
}

/// The cluster's trees, and the choice among them.
#[derive(Clone, PartialEq, Message)]
pub struct Roots {
    /// By name.
    #[prost(btree_map = "string, message", tag = "1")]
    pub trees: BTreeMap<String, Tree>,
    /// By architecture: the tree of the nodes that have no choice of their own.
    #[prost(btree_map = "string, string", tag = "2")]
    defaults: BTreeMap<String, String>,
    /// By node: a tree or [`HOST`].
    #[prost(btree_map = "uint32, string", tag = "3")]
    exceptions: BTreeMap<u32, String>,
}

impl crate::Setting for Roots {
    const KEY: &'static str = "roots";
}

/// False if no node has a shared root, or is to get one.
pub fn is_announced(view: &View) -> bool {
    view.nodes.iter().any(|node| property(node, PROPERTY).is_some())
}

/// A node's root.
#[derive(Debug)]
pub struct NodeRoot<'a> {
    /// The node's name.
    pub node: &'a str,
    /// The root that it has; `None` while it is DOWN, or has only just started.
    pub current: Option<&'a str>,
    /// The root from its next start.
    pub next: &'a str,
    /// Why it cannot use its root.
    pub error: Option<&'a str>,
    /// It has failed to mount a root, and so follows another choice without a restart.
    pub is_waiting: bool,
}

fn current_root(node: &Node) -> Option<&str> {
    let Some(value) = property(node, PROPERTY) else { return Some(HOST) };
    value.strip_suffix(&format!(" {}", node.incarnation))
}

impl Roots {
    pub(crate) fn chosen(&self, node: u32, arch: &str) -> &str {
        self.exceptions.get(&node).or(self.defaults.get(arch)).map_or(HOST, String::as_str)
    }

    pub(super) fn has_choice(&self) -> bool {
        self.defaults.values().chain(self.exceptions.values()).any(|name| name != HOST)
    }

    /// The root of each node.
    pub fn nodes<'a>(&'a self, view: &'a View) -> Vec<NodeRoot<'a>> {
        let of = |node: &'a Node| NodeRoot {
            node: &node.name,
            current: current_root(node).filter(|_| is_alive(node)),
            next: self.chosen(node.id, &node.arch),
            error: property(node, ERROR_PROPERTY)
                .or(property(node, DAMAGE_PROPERTY))
                .filter(|_| is_alive(node)),
            is_waiting: property(node, ERROR_PROPERTY).is_some(),
        };
        view.nodes.iter().map(of).collect()
    }

    pub(super) fn complete(&mut self, name: &Name) -> Result<&mut Tree, Refusal> {
        match self.trees.get_mut(&name.0) {
            Some(tree) if tree.is_complete => Ok(tree),
            Some(tree) => Err(Refusal::Unfinished(name.clone(), tree.source.clone())),
            None => Err(Refusal::Unknown(name.clone())),
        }
    }

    /// Chooses a tree, or the host's root, for `nodes`; without any, for all present and future nodes that can run it.
    pub(super) fn choose(
        &mut self,
        name: Option<&Name>,
        nodes: &[&Node],
        view: &View,
    ) -> Result<(), Refusal> {
        let arch = name.map(|name| self.complete(name).map(|tree| tree.arch.clone())).transpose()?;
        let (name, fits) = (name.map_or(HOST, |name| &name.0), |other: &String| {
            arch.as_ref().is_none_or(|own| own == other)
        });
        if let Some(node) = nodes.iter().find(|node| !fits(&node.arch)) {
            return Err(Refusal::Architecture(
                arch.unwrap_or_default(),
                format!("{} is {}", node.name, node.arch),
            ));
        }
        self.exceptions.extend(nodes.iter().map(|node| (node.id, name.into())));
        if nodes.is_empty() {
            self.exceptions.retain(|id, _| view.nodes.iter().any(|node| node.id == *id && !fits(&node.arch)));
            self.defaults.retain(|other, _| !fits(other));
            self.defaults.extend(arch.map(|arch| (arch, name.into())));
        }
        Ok(())
    }

    /// The nodes that have a tree or are to get it.
    pub(super) fn users<'a>(&'a self, name: &Name, view: &'a View) -> Vec<&'a str> {
        let nodes =
            self.nodes(view).into_iter().filter(|own| own.next == name.0 || own.current == Some(&name.0));
        let is_default = self.defaults.values().any(|own| *own == name.0);
        nodes.map(|own| own.node).chain(is_default.then_some("new nodes")).collect()
    }

    /// Marks a tree as incomplete, so that it can no longer be chosen.
    pub(super) fn retire(&mut self, name: &Name, view: &View) -> Result<(), Refusal> {
        let users = self.users(name, view);
        if !users.is_empty() {
            return Err(Refusal::InUse(name.clone(), users.join(", ")));
        }
        self.exceptions.retain(|_, own| *own != name.0);
        self.trees.get_mut(&name.0).ok_or_else(|| Refusal::Unknown(name.clone()))?.is_complete = false;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn each_architecture_has_its_own_tree() {
        let node = |(arch, id): (&str, u32)| Node { id, arch: arch.into(), ..Node::default() };
        let view =
            View { nodes: ["x", "x", "arm"].into_iter().zip(1..).map(node).collect(), ..View::default() };
        let tree =
            |arch: &str| (arch.into(), Tree { arch: arch.into(), is_complete: true, ..Tree::default() });
        let mut roots = Roots { trees: ["x", "arm"].map(tree).into(), ..Roots::default() };
        let mut choose = |name: &str, nodes: &[&Node]| {
            roots.choose(name.parse().ok().as_ref(), nodes, &view).ok()?;
            Some(
                [(1, "x"), (2, "x"), (3, "arm"), (4, "arm")]
                    .map(|(id, arch)| roots.chosen(id, arch))
                    .join(" "),
            )
        };
        assert_eq!(choose("x", &[]).unwrap(), "x x host host");
        assert_eq!(choose("host", &[&view.nodes[1]]).unwrap(), "x host host host");
        assert_eq!(choose("x", &[&view.nodes[2]]), None);
        assert_eq!(choose("arm", &[]).unwrap(), "x host arm arm");
        assert_eq!(choose("x", &[]).unwrap(), "x x arm arm");
        assert_eq!(choose("host", &[]).unwrap(), "host host host host");
    }

    #[test]
    fn the_root_of_an_earlier_incarnation_does_not_count() {
        let mut node = Node { incarnation: 11, info: vec![Default::default()], ..Node::default() };
        (node.info[0].key, node.info[0].value) = (PROPERTY.into(), "main 11".into());
        assert_eq!(current_root(&node), Some("main"));
        assert_eq!(current_root(&Node { incarnation: 12, ..node }), None);
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: prop::test_runner::RngSeed::Fixed(1), ..Default::default() })]
        #[test]
        fn names_and_paths_cannot_leave_the_tree(text in "(/|/a|\\.|\\.\\.|run|b){0,6}") {
            if let Ok(TreePath(path)) = text.parse() {
                prop_assert!(path[1..].split('/').all(|part| !["", ".", ".."].contains(&part)));
                prop_assert!(Path::new(&path) == Path::new(&text) && !Path::new(&path).starts_with("/run"));
            }
            prop_assert_eq!(text.parse::<Name>().is_ok(), text.starts_with(['r', 'b']) && !text.contains('/'));
        }
    }
}
