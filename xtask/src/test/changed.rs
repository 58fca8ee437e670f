//! `test --changed`: the packages that a change can affect.

use std::collections::BTreeSet;
use std::path::Path;

use crate::error::Error;
use crate::paths::root;
use crate::run::Cmd;
use crate::workspace::Package;

/// Files that a package's tests read or include without a Cargo dependency: path prefix and package.
const READERS: &[(&str, &str)] = &[
    ("README.md", "ssi-tests"),
    ("capi", "ssi-tests"),
    ("capi/libssi/man", "node"),
    ("docs/backup.md", "ssi-tests"),
    ("docs/commands.md", "ssi-tests"),
    ("docs/configuration.md", "ssi-tests"),
    ("docs/getting-started.md", "ssi-tests"),
    ("docs/guide", "ssi-tests"),
    ("docs/install.md", "ssi-tests"),
    ("docs/monitoring.md", "ssi-tests"),
    ("examples", "ssi-tests"),
    ("packaging", "xtask"),
];

/// The files that differ from `commit`, including uncommitted and untracked ones.
pub fn files(commit: &str) -> Result<Vec<String>, Error> {
    let git = |words: &str| Cmd::line(words).directory(root());
    let resolve =
        git("git rev-parse --verify --quiet --end-of-options").args([format!("{commit}^{{commit}}")]);
    let resolved = resolve.output()?;
    if !resolved.status.success() {
        return Err(Error::Usage(format!("--since: `{commit}` is not a commit of this repository")));
    }
    let diff = git("git diff --name-only --no-renames -z").args([resolved.text().trim(), "--"]);
    let names =
        diff.checked()?.text() + &git("git ls-files --others --exclude-standard -z").checked()?.text();
    Ok(names.split_terminator('\0').map(str::to_owned).collect())
}

/// The names of the packages to test. A file of unknown purpose, such as Cargo.lock, affects all.
pub fn affected(files: &[String], packages: &[Package]) -> BTreeSet<String> {
    let (mut rebuilt, mut retested) = (BTreeSet::new(), BTreeSet::new());
    let is_text =
        |file: &str| file.ends_with(".md") || file.starts_with("docs/") || file.starts_with("LICENSE");
    let is_read =
        |file: &str| READERS.iter().any(|(path, _)| is_text(path) && Path::new(file).starts_with(path));
    for file in files.iter().filter(|file| !is_text(file) || is_read(file)).map(Path::new) {
        let readers: Vec<_> = READERS.iter().filter(|(prefix, _)| file.starts_with(prefix)).collect();
        retested.extend(readers.iter().map(|(_, name)| (*name).to_owned()));
        let owners = packages.iter().filter(|package| file.starts_with(&package.directory));
        match owners.max_by_key(|package| package.directory.components().count()) {
            Some(owner) if file.starts_with(owner.directory.join("tests")) => {
                retested.extend([owner.name.clone()])
            }
            Some(owner) => rebuilt.extend([owner.name.clone()]),
            None if readers.is_empty() => rebuilt.extend(packages.iter().map(|package| package.name.clone())),
            None => {}
        }
    }
    while let Some(dependent) = packages.iter().find(|package| {
        !rebuilt.contains(&package.name) && package.dependencies.iter().any(|name| rebuilt.contains(name))
    }) {
        rebuilt.insert(dependent.name.clone());
    }
    &rebuilt | &retested
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_change_affects_its_package_and_the_users_of_it() {
        let tree = "0dlm (/r/dlm)\n0ssi-tests (/r/tests)\n1node (/r/node)\n0node (/r/node)\n1dlm (/r/dlm)\n0ssi-sim (/r/tests/sim)";
        let packages = crate::workspace::parse(tree, "/r".as_ref());
        for (file, expected) in [
            ("dlm/src/lib.rs", "dlm node ssi-tests"),
            ("node/Cargo.toml", "node ssi-tests"),
            ("dlm/tests/table.rs", "dlm"),
            ("dlm/tests/sim/world.rs", "dlm"),
            ("tests/sim/src/lib.rs", "ssi-sim"),
            ("examples/heat/heat.c", "ssi-tests"),
            ("Cargo.lock", "dlm node ssi-sim ssi-tests"),
            ("dlm/README.md", ""),
            ("capi/README.md", ""),
            ("docs/guide/batch.md", "ssi-tests"),
            ("docs/install.md", "ssi-tests"),
        ] {
            assert_eq!(Vec::from_iter(affected(&[file.into()], &packages)).join(" "), expected, "{file}");
        }
    }
}
