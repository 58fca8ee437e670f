//! The workspace's packages and the dependencies between them.

use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::error::Error;
use crate::paths::{cargo, root};

/// Cargo may have to download the dependencies first.
const TIMEOUT: Duration = Duration::from_secs(900);

/// A member of the workspace.
#[derive(Debug, PartialEq, Eq)]
pub struct Package {
    pub name: String,
    /// The package's directory, relative to the repository.
    pub directory: PathBuf,
    /// The members that the package depends on directly.
    pub dependencies: Vec<String>,
}

/// Lists the members. `edges` selects the kinds of dependency, as in `cargo tree --edges`.
pub fn packages(edges: &str) -> Result<Vec<Package>, Error> {
    let tree = cargo("tree --workspace --depth 1 --prefix depth --no-dedupe --color never --edges");
    let tree = tree.args([edges]).timeout(TIMEOUT).checked()?.text();
    let packages = parse(&tree, &root());
    if packages.is_empty() { Err(Error::check("cargo tree lists no package", tree)) } else { Ok(packages) }
}

/// Parses lines such as `1base v0.1.0 (/repository/base)`, where the first digit is the depth.
pub fn parse(tree: &str, root: &Path) -> Vec<Package> {
    let mut packages: Vec<Package> = Vec::new();
    let prefix = format!(" ({}/", root.display());
    for (head, directory) in tree.lines().filter_map(|line| line.strip_suffix(')')?.split_once(&prefix)) {
        let name = head.split(' ').next().unwrap_or(head);
        if let Some(name) = name.strip_prefix('0') {
            packages.push(Package {
                name: name.into(),
                directory: directory.into(),
                dependencies: Vec::new(),
            });
        } else if let (Some(name), Some(package)) = (name.strip_prefix('1'), packages.last_mut()) {
            package.dependencies.push(name.into());
        }
    }
    packages
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_members_are_listed() {
        let tree = "0libssi v0.1.0 (/my (r)/capi/libssi)\n1libc v0.2.1\n1x v1.0.0 (proc-macro)\n1pm v0.1.0 (/my (r)/pm)\n";
        let libssi = Package {
            name: "libssi".into(),
            directory: "capi/libssi".into(),
            dependencies: vec!["pm".into()],
        };
        assert_eq!(parse(tree, Path::new("/my (r)")), [libssi]);
    }
}
