//! The repository's Markdown files, and which of them form the book.
//!
//! Invariant: every path is relative to the repository's root, and has no `.` or `..`.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Component, Path, PathBuf};

use super::markdown::{Link, Page};
use crate::error::Error;

/// The directory all of whose pages belong in the book.
pub const DOCS: &str = "docs";
/// The book's table of contents, in mdBook's format.
pub const CONTENTS: &str = "docs/SUMMARY.md";

/// All Markdown files of a checkout.
#[derive(Debug)]
pub struct Manual {
    pub root: PathBuf,
    pub pages: BTreeMap<PathBuf, Page>,
}

impl Manual {
    /// Reads the pages below `root`, except those in hidden directories and in build output.
    pub fn read(root: &Path) -> Result<Self, Error> {
        let (mut pages, mut directories) = (BTreeMap::new(), vec![PathBuf::new()]);
        while let Some(directory) = directories.pop() {
            let failed = |path: &Path| Error::io(format!("read {}", root.join(path).display()));
            for entry in fs::read_dir(root.join(&directory)).map_err(failed(&directory))? {
                let entry = entry.map_err(failed(&directory))?;
                let (name, path) = (entry.file_name(), directory.join(entry.file_name()));
                if name.as_encoded_bytes().starts_with(b".") || name == "target" {
                    continue;
                }
                if entry.file_type().map_err(failed(&path))?.is_dir() {
                    directories.push(path);
                } else if path.extension().is_some_and(|extension| extension == "md") {
                    let text = fs::read_to_string(entry.path()).map_err(failed(&path))?;
                    pages.insert(path, Page::parse(text));
                }
            }
        }
        Ok(Self { root: root.to_owned(), pages })
    }

    /// The pages that the contents list.
    pub fn chapters(&self) -> BTreeSet<PathBuf> {
        let links = self.pages.get(Path::new(CONTENTS)).into_iter().flat_map(|contents| &contents.links);
        links.filter_map(|link| target(Path::new(CONTENTS), link)).collect()
    }
}

/// The file that a link on `page` names, or nothing if it is outside the repository.
pub fn target(page: &Path, link: &Link) -> Option<PathBuf> {
    if link.path.is_empty() {
        return Some(page.to_owned());
    }
    let mut path = page.parent()?.to_owned();
    for component in Path::new(&link.path).components() {
        match component {
            Component::Normal(name) => path.push(name),
            Component::CurDir => {}
            Component::ParentDir => path.pop().then_some(())?,
            Component::RootDir | Component::Prefix(_) => return None,
        }
    }
    Some(path)
}

/// A checkout with these files, and its manual.
#[cfg(test)]
pub fn example(files: &[(&str, &str)]) -> (tempfile::TempDir, Manual) {
    let root = tempfile::tempdir().unwrap();
    for (name, text) in files {
        let path = root.path().join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
    }
    let manual = Manual::read(root.path()).unwrap();
    (root, manual)
}
