//! Lays the book's pages out for mdBook.
//!
//! mdBook takes only files below one directory. So that directory mirrors the repository, with the pages of the
//! contents and the files that they link to, and relative links work in it as they are.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use super::manual::{CONTENTS, DOCS, Manual, target};
use super::markdown::{Link, Page};
use crate::error::Error;

/// Replaces `directory` by the source of the book. The manual must have passed the link check.
pub fn write(manual: &Manual, directory: &Path) -> Result<(), Error> {
    if directory.exists() {
        fs::remove_dir_all(directory).map_err(Error::io(format!("remove {}", directory.display())))?;
    }
    put(&directory.join("book.toml"), include_str!("book.toml"))?;
    put(&directory.join("book.css"), include_str!("book.css"))?;
    put(&directory.join("theme/head.hbs"), include_str!("head.hbs"))?;
    let (mirror, chapters) = (directory.join("src"), manual.chapters());
    for (path, page) in manual.pages.iter().filter(|(path, _)| chapters.contains(*path)) {
        let linked_file = |link: &Link| target(path, link).filter(|to| !manual.pages.contains_key(to));
        for (link, file) in page.links.iter().filter_map(|link| Some((link, linked_file(link)?))) {
            let bytes =
                fs::read(manual.root.join(&file)).map_err(Error::io(format!("read {}", file.display())))?;
            put(&mirror.join(format!("{}{}", file.display(), suffix(link, &file))), bytes)?;
        }
        let renamed = |link: &Link| Some(format!("{}{}", link.path, suffix(link, &linked_file(link)?)));
        put(&mirror.join(path), with_paths(page, renamed))?;
        if path == Path::new(CONTENTS) {
            let from_root = |link: &Link| target(path, link).map(|to| to.display().to_string());
            put(&mirror.join("SUMMARY.md"), with_paths(page, from_root))?;
        }
    }
    Ok(())
}

/// What is added to the name of a linked file. A browser would download source code instead of showing it.
fn suffix(link: &Link, file: &Path) -> &'static str {
    if link.is_image || file.starts_with(DOCS) { "" } else { ".txt" }
}

/// The text of a page, in which the links have the paths that `new_path` gives them.
fn with_paths(page: &Page, new_path: impl Fn(&Link) -> Option<String>) -> String {
    // Several links can share one definition, and definitions can stand in any order.
    let by_offset: BTreeMap<usize, &Link> = page.links.iter().map(|link| (link.offset, link)).collect();
    let mut text = page.text.clone();
    for (offset, link) in by_offset.into_iter().rev() {
        if let Some(path) = new_path(link) {
            text.replace_range(offset..offset + link.path.len(), &path);
        }
    }
    text
}

fn put(file: &Path, contents: impl AsRef<[u8]>) -> Result<(), Error> {
    let written = file.parent().map_or(Ok(()), fs::create_dir_all).and_then(|()| fs::write(file, contents));
    written.map_err(Error::io(format!("write {}", file.display())))
}

#[cfg(test)]
mod tests {
    use super::super::manual::example;
    use super::*;

    #[test]
    fn links_that_leave_docs_find_their_files() {
        let (root, manual) = example(&[
            ("README.md", "![p](logo.png) [MIT][l] [again][l] [a](docs/a.md#a)\n\n[l]: LICENSE\n"),
            ("docs/SUMMARY.md", "[R](../README.md)\n[C](SUMMARY.md)\n- [A](a.md)"),
            ("docs/a.md", "# A\n[../pm/lib.rs](../pm/lib.rs) [tool](tool.lua)"),
            ("docs/tool.lua", "lua"),
            ("logo.png", "png"),
            ("LICENSE", "licence"),
            ("pm/lib.rs", "code"),
            ("pm/README.md", "not in the book"),
            ("target/source/src/removed.md", "from an earlier run"),
        ]);
        let directory = root.path().join("target/source");
        write(&manual, &directory).unwrap();
        let read = |name| fs::read_to_string(directory.join("src").join(name)).ok();
        for (name, text) in [
            ("SUMMARY.md", "[R](README.md)\n[C](docs/SUMMARY.md)\n- [A](docs/a.md)"),
            ("README.md", "![p](logo.png) [MIT][l] [again][l] [a](docs/a.md#a)\n\n[l]: LICENSE.txt\n"),
            ("docs/a.md", "# A\n[../pm/lib.rs](../pm/lib.rs.txt) [tool](tool.lua)"),
            ("docs/tool.lua", "lua"),
            ("logo.png", "png"),
            ("LICENSE.txt", "licence"),
            ("pm/lib.rs.txt", "code"),
        ] {
            assert_eq!(read(name).as_deref(), Some(text), "{name}");
        }
        assert_eq!((read("pm/README.md"), read("removed.md")), (None, None));
    }
}
