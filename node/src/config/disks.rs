//! The keys of `node.toml` that name the stores' directories.

use crate::error::Error;
use std::path::{Component, Path, PathBuf};

const DISKS_MAX: usize = 256;

pub fn check(ost_dir: Option<&Path>, ost_dirs: &[PathBuf], mdt_dir: Option<&Path>) -> Result<(), Error> {
    let wrong = |why: String| Err(Error::Config(why));
    if ost_dir.is_some() && ost_dir == mdt_dir {
        return wrong("ost_dir and mdt_dir are the same: each store needs a directory of its own".into());
    }
    if let Some(single) = ost_dir.filter(|_| !ost_dirs.is_empty()) {
        return wrong(format!(
            "ost_dir and ost_dirs are both set: add {single:?} to ost_dirs, and remove ost_dir"
        ));
    }
    if ost_dirs.len() > DISKS_MAX {
        return wrong(format!(
            "ost_dirs has {} entries: a node has at most {DISKS_MAX} disks",
            ost_dirs.len()
        ));
    }
    for (at, path) in ost_dirs.iter().enumerate() {
        let is_plain = path.is_absolute() && path.components().all(|part| part != Component::ParentDir);
        if !is_plain || path.to_string_lossy().contains(char::is_control) {
            return wrong(format!(
                "ost_dirs: {path:?} must be an absolute path without `..` or control characters"
            ));
        }
        let mut others = ost_dirs[..at].iter().map(PathBuf::as_path);
        let clash = others.find(|other| other.starts_with(path) || path.starts_with(other));
        if let Some(other) =
            clash.or(mdt_dir.filter(|metadata| path.starts_with(metadata) || metadata.starts_with(path)))
        {
            return wrong(format!(
                "ost_dirs: {path:?} overlaps {other:?}; each store needs a directory of its own"
            ));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_store_has_a_plain_directory_of_its_own() {
        let accepts = |single: Option<&str>, list: &[&str]| {
            let list: Vec<PathBuf> = list.iter().map(PathBuf::from).collect();
            check(single.map(Path::new), &list, Some(Path::new("/m/mdt"))).is_ok()
        };
        assert!(accepts(Some("/a"), &[]) && accepts(None, &["/a", "/ab", "/m/ost", "/with space/"]));
        let refused: [&[&str]; 8] =
            [&["a"], &[""], &["/a", "/a/"], &["/a/b", "/a"], &["/a/../b"], &["/a\n"], &["/m/mdt"], &["/m"]];
        refused.iter().for_each(|list| assert!(!accepts(None, list), "{list:?}"));
        assert!(!accepts(Some("/a"), &["/b"]) && !accepts(Some("/m/mdt"), &[]));
    }
}
