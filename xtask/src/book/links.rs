//! The link check: every link works in the repository, and those of the book's pages work in the book too.
//!
//! Links to other sites are not followed, so the check needs no network.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use super::manual::{CONTENTS, DOCS, Manual, target};
use super::markdown::Link;
use crate::error::Error;

/// Fails with a line for each fault.
pub fn check(manual: &Manual) -> Result<(), Error> {
    let found = faults(manual);
    if found.is_empty() { Ok(()) } else { Err(Error::check("the link check failed", found.join("\n"))) }
}

fn faults(manual: &Manual) -> Vec<String> {
    let (chapters, mut found) = (manual.chapters(), Vec::new());
    for (path, page) in &manual.pages {
        if path.starts_with(DOCS) && !chapters.contains(path) {
            found.push(format!("{} is missing from the contents; add it to {CONTENTS}", path.display()));
        }
        for link in &page.links {
            if let Some(fault) = fault(manual, &chapters, path, link) {
                found.push(format!("{}:{}: {fault}", path.display(), page.line(link)));
            }
        }
    }
    found
}

/// What is wrong with a link on the page `from`.
fn fault(manual: &Manual, chapters: &BTreeSet<PathBuf>, from: &Path, link: &Link) -> Option<String> {
    let Some(to) = target(from, link) else {
        return Some(format!("{} is outside the repository; use a relative path within it", link.path));
    };
    let (name, file, page) = (to.display(), manual.root.join(&to), manual.pages.get(&to));
    if !file.exists() {
        return Some(format!("{name} does not exist"));
    }
    if let Some(anchor) = &link.anchor
        && !page.is_some_and(|page| page.anchors.contains(anchor))
    {
        return Some(format!("{name} has no heading with the anchor #{anchor}"));
    }
    if !chapters.contains(from) {
        None
    } else if file.is_dir() {
        Some(format!("{name} is a directory, which the book cannot show; link to a file"))
    } else if page.is_some() && !chapters.contains(&to) {
        Some(format!("{name} is not in the book; add it to {CONTENTS}"))
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use super::super::manual::example;
    use super::*;

    /// The faults of a sound checkout, in which this file is added or replaced.
    fn faults_with(name: &str, text: &str) -> Vec<String> {
        let (_root, manual) = example(&[
            ("README.md", "# Top\n[a](docs/a.md#first-part)"),
            ("docs/SUMMARY.md", "[R](../README.md)\n[C](SUMMARY.md)\n- [A](a.md)\n- [B](design/b.md)"),
            ("docs/a.md", "## First part\n[up](#first-part) [code](../pm/lib.rs)"),
            ("docs/design/b.md", "[a](./../a.md) [top](../../README.md#top)"),
            ("pm/lib.rs", ""),
            ("pm/README.md", "[a](../docs/a.md) [all](../docs)"),
            ("target/old.md", "[dead](nothing.md)"),
            (name, text),
        ]);
        let found = faults(&manual);
        assert_eq!(check(&manual).is_ok(), found.is_empty());
        found
    }

    #[test]
    fn a_sound_checkout_passes() {
        assert_eq!(faults_with("docs/picture.png", ""), [""; 0]);
    }

    #[test]
    fn a_dead_file_fails() {
        assert_eq!(
            faults_with("docs/design/b.md", "[a](a.md)\n![b](../b.png)"),
            [
                "docs/design/b.md:1: docs/design/a.md does not exist",
                "docs/design/b.md:2: docs/b.png does not exist"
            ]
        );
    }

    #[test]
    fn a_dead_anchor_fails() {
        assert_eq!(
            faults_with("docs/a.md", "## Renamed\n[up](#first-part)"),
            [
                "README.md:2: docs/a.md has no heading with the anchor #first-part",
                "docs/a.md:2: docs/a.md has no heading with the anchor #first-part"
            ]
        );
    }

    #[test]
    fn pages_outside_the_book_are_checked_too() {
        assert_eq!(faults_with("pm/README.md", "[a](a.md)"), ["pm/README.md:1: pm/a.md does not exist"]);
    }

    #[test]
    fn a_page_that_is_missing_from_the_contents_fails() {
        assert_eq!(
            faults_with("docs/design/new.md", "# New"),
            ["docs/design/new.md is missing from the contents; add it to docs/SUMMARY.md"]
        );
    }

    #[test]
    fn a_link_that_would_be_dead_only_in_the_book_fails() {
        assert_eq!(
            faults_with("docs/design/b.md", "[a](../../pm/README.md)\n[b](../../pm)"),
            [
                "docs/design/b.md:1: pm/README.md is not in the book; add it to docs/SUMMARY.md",
                "docs/design/b.md:2: pm is a directory, which the book cannot show; link to a file"
            ]
        );
    }

    #[test]
    fn a_link_out_of_the_repository_fails() {
        assert_eq!(
            faults_with("pm/README.md", "[a](../..)\n[b](/etc)"),
            [
                "pm/README.md:1: ../.. is outside the repository; use a relative path within it",
                "pm/README.md:2: /etc is outside the repository; use a relative path within it"
            ]
        );
    }
}
